"""A long cable between two TAP devices, for kernels without netem.

As a program: `delay.py SECONDS NAMESPACE/DEVICE NAMESPACE/DEVICE`; the delay is of one way.
"""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import os
import struct
import sys
from contextlib import suppress
from pathlib import Path

_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_TAP_WITHOUT_HEADER = 0x1002


def attach(place: str) -> int:
    namespace, device = place.split("/")
    with Path("/run/netns", namespace).open("rb") as network:
        if ctypes.CDLL(None).setns(network.fileno(), _CLONE_NEWNET) != 0:
            raise OSError(f"cannot enter {namespace}")
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", device.encode(), _TAP_WITHOUT_HEADER))
    return tap


def deliver(tap: int, frame: bytes) -> None:
    with suppress(OSError):  # the device is down
        os.write(tap, frame)


async def main(seconds: float, one: int, other: int) -> None:
    loop = asyncio.get_running_loop()

    def carry(source: int, target: int) -> None:
        loop.call_later(seconds, deliver, target, os.read(source, 1 << 16))

    loop.add_reader(one, carry, one, other)
    loop.add_reader(other, carry, other, one)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(float(sys.argv[1]), *map(attach, sys.argv[2:])))
