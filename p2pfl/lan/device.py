"""What a device is like: the time of day, its battery, the load of others, its energy.

    time      of the device's own zone, as its clock on the wall shows it
    battery   psutil; where there is none, or it does not tell, the device is on AC
    load      psutil: all that the processor cores did since the last look, less our own part
    energy    Linux's power capping (RAPL): what the machine's own counters say, where they may be
              read; estimated nowhere. The platform's counter ("psys") where there is one, else all
              processor packages and the memory beside them.

Rule of the file: reading only, of files that others write; what cannot be read is not known. psutil
is needed only by who asks for what it tells.
"""

from __future__ import annotations

import importlib
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pfl.config import ThrottleConfig
from p2pfl.errors import ConfigError
from p2pfl.ports import DeviceState
from p2pfl.units import DAY_MIN

POWERCAP = Path("/sys/class/powercap")


def psutil_for(config: ThrottleConfig) -> Any:
    """The package psutil, where something is asked for that it tells; else None.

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


def _local_time() -> time.struct_time:
    """As the clock on the wall shows it, also after the device has travelled to another zone."""
    time.tzset()
    return time.localtime()


class Device:
    """The `DeviceMonitor` of a real device.

    Args:
        config: what will be asked.
        powercap: where Linux shows its energy counters.
        local_time: of the device's zone.

    Raises:
        ConfigError: psutil is needed and not installed.
    """

    def __init__(
        self,
        config: ThrottleConfig,
        *,
        powercap: Path = POWERCAP,
        local_time: Callable[[], time.struct_time] = _local_time,
    ) -> None:
        self._config = config
        self._local_time = local_time
        self._energy = Energy(powercap)
        self._psutil = psutil_for(config)
        self._own = self._psutil and self._psutil.Process()
        self.sample()  # loads are between two looks

    def sample(self) -> DeviceState:
        """What it is like now."""
        at, load, battery = self._local_time(), None, None
        if self._config.only_when_load_below is not None:
            own = self._own.cpu_percent(interval=None) / (self._psutil.cpu_count() or 1)
            others = self._psutil.cpu_percent(interval=None) - own
            load = float(min(max(others, 0.0), 100.0)) / 100
        if self._config.only_on_ac:
            # psutil leaves it out where the system has nothing of the kind
            battery = getattr(self._psutil, "sensors_battery", lambda: None)()
        return DeviceState(
            minute=at.tm_wday * DAY_MIN + 60 * at.tm_hour + at.tm_min + at.tm_sec / 60,
            is_on_battery=battery is not None and battery.power_plugged is False,
            load=load,
            energy_j=self._energy.joules(),
        )


class Energy:
    """What the machine took since this was made, by its own counters.

    Args:
        powercap: the folder that Linux shows them in.
    """

    def __init__(self, powercap: Path) -> None:
        self._taken_uj = 0
        found: dict[str, list[Path]] = {}
        for zone in sorted(powercap.glob("intel-rapl:*")):
            with suppress(OSError):
                name = (zone / "name").read_text().strip().partition("-")[0]
                found.setdefault(name, []).append(zone)
        # cores and uncore are parts of their package, and it of the platform
        packages = found.get("package", [])
        zones = found.get("psys") or packages + (found.get("dram", []) if packages else [])
        self._last_uj = dict.fromkeys(zones, -1)
        self.joules()

    def joules(self) -> float | None:
        """The sum, or None if the machine does not tell."""
        try:
            for zone, last_uj in self._last_uj.items():
                now_uj = int((zone / "energy_uj").read_text())
                if now_uj < last_uj:
                    # it begins again at 0 beyond its range
                    last_uj -= int((zone / "max_energy_range_uj").read_text())
                self._taken_uj += now_uj - last_uj if last_uj != -1 else 0
                self._last_uj[zone] = now_uj
        except (OSError, ValueError):
            self._last_uj = {}
        return self._taken_uj / 1e6 if self._last_uj else None
