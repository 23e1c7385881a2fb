"""One line for all processes of a benchmark: the loopback of a network namespace; Linux only.

Both directions wait in one queue, as the stations of a Wi-Fi do. Nothing else uses that line, so
the kernel's count of its bytes is the benchmark's, with all headers.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import socket
import struct
import subprocess
import sys
from pathlib import Path

_CLONE_NEWNET = 0x40000000
_FREE_MTU, _LIMITED_MTU = 65536, 16000
"""Smaller packets let the two directions take turns."""
_BURST_BYTES, _QUEUE_S = 128 << 10, 0.1

# from rtnetlink(7) and <linux/pkt_sched.h>
_NEW_LINK, _NEW_QDISC, _REQUEST_WITH_ACK, _CREATE_OR_REPLACE = 16, 36, 0x5, 0x500
_UP, _MTU, _KIND, _OPTIONS, _TBF_PARAMETERS, _TBF_BURST = 1, 4, 1, 2, 1, 6
_ROOT, _ETHERNET = 0xFFFFFFFF, 1


def enter_own_network() -> None:
    """Move this thread, and so the processes that it starts, into a new network namespace."""
    if sys.platform != "linux":
        sys.exit("real processes need Linux, for a network namespace")
    if ctypes.CDLL(None).unshare(_CLONE_NEWNET) != 0:  # it needs root, so start again as one
        as_root = ["unshare", "--map-root-user"]
        if not shutil.which("unshare"):
            sys.exit("a network namespace needs root, or `unshare` of util-linux on the PATH")
        if subprocess.run([*as_root, "--net", "true"], capture_output=True).returncode:
            sys.exit("this system allows no network namespace; run it as root, outside a container")
        os.execvp("unshare", [*as_root, sys.executable, *sys.argv])  # noqa: S606
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    _set_up(_FREE_MTU)


def limit(mbit: float) -> None:
    """Set the line's rate in Mbit/s, or free it with 0. Call `enter_own_network` first."""
    _set_up(_LIMITED_MTU if mbit else _FREE_MTU)
    queue = _attribute(_KIND, b"tbf\0" if mbit else b"noqueue\0")
    if rate := round(mbit * 1e6 / 8):
        queue_bytes = round(rate * _QUEUE_S) + _BURST_BYTES
        parameters = struct.pack("=xB6xI12xI8x", _ETHERNET, rate, queue_bytes)
        burst = _attribute(_TBF_BURST, struct.pack("=I", _BURST_BYTES))
        queue += _attribute(_OPTIONS, _attribute(_TBF_PARAMETERS, parameters) + burst)
    place = struct.pack("=4xiIII", socket.if_nametoindex("lo"), 0, _ROOT, 0)
    try:
        _request(_NEW_QDISC, _CREATE_OR_REPLACE, place + queue)
    except OSError as error:
        sys.exit(f"the line's rate cannot be set, which needs the kernel's sch_tbf: {error}")


def _set_up(mtu: int) -> None:
    link = struct.pack("=4xiII", socket.if_nametoindex("lo"), _UP, _UP)
    _request(_NEW_LINK, 0, link + _attribute(_MTU, struct.pack("=I", mtu)))


def _attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def _request(kind: int, flags: int, body: bytes) -> None:
    """Ask the kernel as `ip` and `tc` do, since the images of GPU machines often lack them."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.send(struct.pack("=IHH8x", 16 + len(body), kind, _REQUEST_WITH_ACK | flags) + body)
        (code,) = struct.unpack_from("=i", kernel.recv(4096), 16)
    if code:
        raise OSError(-code, os.strerror(-code))


def carried_bytes() -> int:
    """Return what the line has carried so far."""
    lines = Path("/proc/thread-self/net/dev").read_text().splitlines()
    counts = dict(line.strip().split(":") for line in lines[2:])
    return int(counts["lo"].split()[0])
