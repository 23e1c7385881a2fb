"""Sampling of the device's local time, battery, CPU load and memory.

    time      in the device's time zone
    battery   psutil; a device without battery information counts as on AC
    load      psutil: CPU use since the previous sample, excluding this process

Unreadable values are reported as unknown. Linux needs psutil only for battery and load.
"""

from __future__ import annotations

import importlib
import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.config import ThrottleConfig
from p2pfl.errors import ConfigError
from p2pfl.ports import DeviceState
from p2pfl.support import system
from p2pfl.support.units import DAY_MIN


def psutil_for(config: ThrottleConfig) -> Any:
    """Import psutil if the configuration needs it; otherwise return None.

    Raises:
        ConfigError: it is needed and not installed.
    """
    if not config.only_on_ac and config.only_when_load_below is None:
        return None
    try:
        return importlib.import_module("psutil")
    except ModuleNotFoundError:
        needed_by = "only_on_ac" if config.only_on_ac else "only_when_load_below"
        raise ConfigError(
            f"throttle.{needed_by} needs the package psutil: pip install psutil"
        ) from None


class Device:
    """The `DeviceMonitor` of a real device.

    Args:
        config: selects what is sampled.
        local_time: returns the local time.

    Raises:
        ConfigError: psutil is needed and not installed.
    """

    def __init__(
        self,
        config: ThrottleConfig,
        *,
        local_time: Callable[[], time.struct_time] = system.local_time,
    ) -> None:
        self._config = config
        self._local_time = local_time
        self._psutil = psutil_for(config)
        self._process = self._psutil and self._psutil.Process()
        self.sample()  # load is measured between two samples

    def sample(self) -> DeviceState:
        """Measure the current state of the device."""
        at, load, battery = self._local_time(), None, None
        if self._config.only_when_load_below is not None:
            own = self._process.cpu_percent(interval=None) / (self._psutil.cpu_count() or 1)
            others = self._psutil.cpu_percent(interval=None) - own
            load = float(min(max(others, 0.0), 100.0)) / 100
        if self._config.only_on_ac:
            # psutil lacks this function on some platforms
            battery = getattr(self._psutil, "sensors_battery", lambda: None)()
        return DeviceState(
            minute=at.tm_wday * DAY_MIN + 60 * at.tm_hour + at.tm_min + at.tm_sec / 60,
            is_on_battery=battery is not None and battery.power_plugged is False,
            load=load,
        )


_UNTOUCHED_BYTES = 64 << 20
"""The stacks of a node's threads, and its reserve for the last checkpoint: only `ulimit` counts
them. A loop's data segment was measured to grow by 53 to 57 MB more than its resident memory."""


class Memory(NamedTuple):
    """What this process has, and what the tightest limit leaves it; swap counts as free."""

    resident_bytes: int
    free_bytes: float
    limit: str


def memory(root: Path = Path("/")) -> Memory | None:
    """Measure this process's memory; None where neither Linux's files nor psutil tell."""
    own, machine = _sizes(root / "proc/self/status"), _sizes(root / "proc/meminfo")
    if "VmRSS" not in own or "MemAvailable" not in machine:
        with suppress(ImportError, OSError):
            psutil = importlib.import_module("psutil")
            # macOS and Windows let their swap grow, so only the whole memory is a limit
            resident = psutil.Process().memory_info().rss
            return Memory(resident, psutil.virtual_memory().total - resident, "this device")
        return None
    swap = machine.get("SwapFree", 0)
    rooms = [(machine["MemAvailable"] + swap, "this device")]
    rooms += [(room, "its cgroup's limit") for room in _cgroup_rooms(root, swap)]
    limits = _text(root / "proc/self/limits")
    for name, used, flag in (("data size", "VmData", "-d"), ("address space", "VmSize", "-v")):
        if found := re.search(rf"Max {name} +(\d+)", limits):
            room = int(found[1]) - own.get(used, 0) - _UNTOUCHED_BYTES
            rooms.append((room, f"its limit (ulimit {flag})"))
    free, limit = min(rooms)
    return Memory(own["VmRSS"], max(free, 0), limit)


def is_in_memory(folder: Path) -> bool:
    """Whether Linux keeps this folder's files in memory, as it often does those of /tmp."""
    found = None
    if sys.platform == "linux":
        number = folder.stat().st_dev
        mount = rf" {os.major(number)}:{os.minor(number)} .* - (tmpfs|ramfs) "
        found = re.search(mount, _text(Path("/proc/self/mountinfo")))
    return found is not None


def is_on_sd_card(folder: Path, root: Path = Path("/")) -> bool:
    """Whether Linux says that this folder, which need not exist yet, is on an SD card."""
    disks: tuple[Path, ...] = ()
    if sys.platform == "linux":
        number = next(filter(Path.exists, (folder, *folder.absolute().parents))).stat().st_dev
        block = root / f"sys/dev/block/{os.major(number)}:{os.minor(number)}"
        disks = block, block / ".."  # a partition's folder lies in that of its disk
    return any(_text(disk / "device/type").strip() == "SD" for disk in disks)


def unwritten_bytes() -> int:
    """How much this process has deleted of files before Linux wrote them; 0 if it is not known."""
    return _sizes(Path("/proc/self/io")).get("cancelled_write_bytes", 0)


def _cgroup_rooms(root: Path, swap: int) -> Iterator[int]:
    """Yield what this process's cgroup and each one above it leave, in version 1 or 2."""
    for controllers, path in re.findall(
        r"(?m)^\d+:([^:]*):/(.*)", _text(root / "proc/self/cgroup")
    ):
        own = Path(path)
        if ".." in own.parts:
            continue  # it is outside its namespace, so the limits in sight are those of others
        levels = [root / "sys/fs/cgroup" / controllers / level for level in (own, *own.parents)]
        if not controllers:
            yield from _rooms_v2(levels, swap)
        elif "memory" in controllers.split(","):
            yield from _rooms_v1(levels, swap)


def _rooms_v2(levels: list[Path], swap: int) -> Iterator[int]:
    """See Linux's Documentation/admin-guide/cgroup-v2.rst."""
    # a limit on swap binds all levels, and may have been lowered below what is in use
    swap = max(min(swap, *(_left(level, "swap.max", "swap.current") for level in levels)), 0)
    for level in levels:
        stat = _sizes(level / "memory.stat")
        cache = sum(
            stat.get(key, 0) for key in ("active_file", "inactive_file", "slab_reclaimable")
        )
        # beyond `high` nothing is killed, but a process that can free nothing stays throttled
        yield min(_left(level, "max", "current"), _left(level, "high", "current")) + swap + cache


def _rooms_v1(levels: list[Path], swap: int) -> Iterator[int]:
    for level in levels:
        if _text(level / "memory.swappiness").strip() == "0":
            swap = 0  # unlike the machine's setting, a cgroup's forbids swapping
        stat = _sizes(level / "memory.stat")
        cache = stat.get("total_active_file", 0) + stat.get("total_inactive_file", 0)
        # Version 1 does not say how much of the kernel's memory is cached inodes. In doubt, start.
        with suppress(ValueError):
            cache += int(_text(level / "memory.kmem.usage_in_bytes"))
        room = _left(level, "limit_in_bytes", "usage_in_bytes") + swap
        yield min(room, _left(level, "memsw.limit_in_bytes", "memsw.usage_in_bytes")) + cache


def _left(cgroup: Path, limit: str, used: str) -> int:
    try:
        return int(_text(cgroup / f"memory.{limit}")) - int(_text(cgroup / f"memory.{used}"))
    except ValueError:
        return 1 << 63


def _sizes(path: Path) -> dict[str, int]:
    """Read lines of a name and a size, in bytes."""
    lines = re.findall(r"^(\w+):?\s+(\d+)( kB)?$", _text(path), re.MULTILINE)
    return {name: int(size) * (1024 if unit else 1) for name, size, unit in lines}


def _text(path: Path) -> str:
    try:
        return path.read_text("utf-8", "replace")
    except OSError:
        return ""
