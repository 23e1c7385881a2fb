"""One line for all processes of a benchmark: the loopback of a network namespace; Linux only.

Both directions wait in one queue, as the stations of a Wi-Fi do. Nothing else uses that line, so
the kernel's count of its bytes is the benchmark's, with all headers.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
from pathlib import Path

_CLONE_NEWNET = 0x40000000
_FREE_MTU, _LIMITED_MTU = 65536, 16000
"""Smaller packets let the two directions take turns."""


def enter_own_network() -> None:
    """Move this thread, and so the processes that it starts, into a new network namespace."""
    if missing := [tool for tool in ("unshare", "ip", "tc") if not shutil.which(tool)]:
        sys.exit(
            f"{missing[0]} is not on the PATH; real processes need Linux with util-linux and "
            "iproute2, whose tc may be in /usr/sbin"
        )
    if ctypes.CDLL(None).unshare(_CLONE_NEWNET) != 0:  # it needs root, so start again as one
        as_root = ["unshare", "--map-root-user"]
        if subprocess.run([*as_root, "--net", "true"], capture_output=True).returncode:
            sys.exit("this system allows no network namespace; run it as root, outside a container")
        os.execvp("unshare", [*as_root, sys.executable, *sys.argv])  # noqa: S606
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def limit(mbit: float) -> None:
    """Set the line's rate in Mbit/s, or free it with 0. Call `enter_own_network` first."""
    queue = f"tbf rate {mbit:f}mbit burst 128k latency 100ms" if mbit else "noqueue"
    mtu = _LIMITED_MTU if mbit else _FREE_MTU
    for command in f"ip link set lo mtu {mtu}", f"tc qdisc replace dev lo root {queue}":
        done = subprocess.run(command.split(), capture_output=True, text=True)
        if done.returncode:
            sys.exit(f"`{command}` failed, which needs the kernel's sch_tbf: {done.stderr.strip()}")


def carried_bytes() -> int:
    """Return what the line has carried so far."""
    lines = Path("/proc/thread-self/net/dev").read_text().splitlines()
    counts = dict(line.strip().split(":") for line in lines[2:])
    return int(counts["lo"].split()[0])
