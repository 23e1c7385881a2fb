"""Sampling of the device's local time, battery, CPU load and energy use.

    time      in the device's time zone
    battery   psutil; a device without battery information counts as on AC
    load      psutil: CPU use since the previous sample, excluding this process
    energy    Linux RAPL counters, if readable, and never estimated: the platform counter
              ("psys") if present, else all CPU packages plus DRAM

Unreadable values are reported as unknown. psutil is needed only for battery and load.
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
from p2pfl.support import system
from p2pfl.support.units import DAY_MIN

POWERCAP = Path("/sys/class/powercap")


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
        powercap: the directory of Linux's energy counters.
        local_time: returns the local time.

    Raises:
        ConfigError: psutil is needed and not installed.
    """

    def __init__(
        self,
        config: ThrottleConfig,
        *,
        powercap: Path = POWERCAP,
        local_time: Callable[[], time.struct_time] = system.local_time,
    ) -> None:
        self._config = config
        self._local_time = local_time
        self._energy = Energy(powercap)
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
            energy_j=self._energy.joules(),
        )


class Energy:
    """Measures the machine's energy use since construction.

    Args:
        powercap: the directory of Linux's energy counters.
    """

    def __init__(self, powercap: Path) -> None:
        self._total_uj = 0
        found: dict[str, list[Path]] = {}
        for zone in sorted(powercap.glob("intel-rapl:*")):
            with suppress(OSError):
                name = (zone / "name").read_text().strip().partition("-")[0]
                found.setdefault(name, []).append(zone)
        # avoid double counting: the platform includes packages, which include their cores
        packages = found.get("package", [])
        zones = found.get("psys") or packages + (found.get("dram", []) if packages else [])
        self._last_uj = dict.fromkeys(zones, -1)
        self.joules()

    def joules(self) -> float | None:
        """The total energy used, or None if the counters are unavailable."""
        try:
            for zone, last_uj in self._last_uj.items():
                now_uj = int((zone / "energy_uj").read_text())
                if now_uj < last_uj:
                    # the counter wrapped around
                    last_uj -= int((zone / "max_energy_range_uj").read_text())
                self._total_uj += now_uj - last_uj if last_uj != -1 else 0
                self._last_uj[zone] = now_uj
        except (OSError, ValueError):
            self._last_uj = {}
        return self._total_uj / 1e6 if self._last_uj else None
