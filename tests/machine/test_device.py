"""Sampling of the device's clock, battery, load and energy."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from p2pfl.config import ThrottleConfig
from p2pfl.errors import ConfigError
from p2pfl.machine.device import Device, Energy, is_on_sd_card, psutil_for
from tests.platforms import needs_posix

RANGE_UJ = 262_143_328_850


@needs_posix
def test_quiet_hours_follow_a_device_that_travels_to_another_zone(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    device = Device(ThrottleConfig())
    try:
        monkeypatch.setenv("TZ", "UTC0")
        in_greenwich = device.sample().minute
        monkeypatch.setenv("TZ", "JST-9")
        in_tokyo = device.sample().minute
    finally:
        monkeypatch.undo()
        time.tzset()
    assert (in_tokyo - in_greenwich) % (7 * 24 * 60) == pytest.approx(9 * 60, abs=5)
    sunday = time.strptime("2026-11-29 22:30:30", "%Y-%m-%d %H:%M:%S")
    seen = Device(ThrottleConfig(), powercap=tmp_path, local_time=lambda: sunday).sample()
    assert seen.minute == 6 * 1440 + 22 * 60 + 30.5, "a week begins on Monday"
    assert (seen.is_on_battery, seen.load, seen.energy_j) == (False, None, None)


def counter(tree: Path, zone: str, name: str, energy_uj: int) -> Path:
    folder = tree / zone
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "name").write_text(f"{name}\n")
    (folder / "max_energy_range_uj").write_text(f"{RANGE_UJ}\n")
    (folder / "energy_uj").write_text(f"{energy_uj}\n")
    return folder / "energy_uj"


def test_energy_is_what_all_packages_and_their_memory_took_or_else_the_platform(
    tmp_path: Path,
) -> None:
    package = counter(tmp_path, "intel-rapl:0", "package-0", 5_000_000)
    other = counter(tmp_path, "intel-rapl:1", "package-1", RANGE_UJ - 1_000_000)
    memory = counter(tmp_path, "intel-rapl:0:1", "dram", 1_000_000)
    cores = counter(tmp_path, "intel-rapl:0:0", "core", 2_000_000)
    energy = Energy(tmp_path)
    assert energy.joules() == 0
    package.write_text("8500000\n")
    other.write_text("500000\n")
    memory.write_text("1250000\n")
    cores.write_text("999000000\n")
    assert energy.joules() == pytest.approx(3.5 + 1.5 + 0.25), "one has begun again at 0"
    platform = counter(tmp_path, "intel-rapl:2", "psys", 0)
    energy = Energy(tmp_path)
    platform.write_text("3000000")
    package.write_text("9500000")
    assert energy.joules() == 3


def test_energy_is_unknown_without_readable_counters(tmp_path: Path) -> None:
    assert Energy(tmp_path / "nowhere").joules() is None
    path = counter(tmp_path, "intel-rapl:0", "package-0", 0)
    energy = Energy(tmp_path)
    path.unlink()
    assert energy.joules() is None
    path.mkdir()  # as root everything can be read but this
    assert Energy(tmp_path).joules() is None


@pytest.mark.parametrize(
    ("battery", "is_on_battery"),
    [
        (None, False),
        (SimpleNamespace(power_plugged=None), False),
        (SimpleNamespace(power_plugged=False), True),
    ],
)
def test_only_an_unplugged_device_is_on_battery(
    battery: object, is_on_battery: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "sensors_battery", lambda: battery, raising=False)
    device = Device(ThrottleConfig(only_on_ac=True))
    assert device.sample().is_on_battery == is_on_battery
    monkeypatch.delattr(psutil, "sensors_battery")
    assert not device.sample().is_on_battery, "a system without batteries is on AC"


def test_load_excludes_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    device = Device(ThrottleConfig(only_when_load_below=0.5))
    load = device.sample().load
    assert load is not None
    assert 0 <= load <= 1
    monkeypatch.setattr(psutil, "cpu_count", lambda: 4)
    monkeypatch.setattr(psutil, "cpu_percent", lambda interval: 70.0)
    monkeypatch.setattr(psutil.Process, "cpu_percent", lambda self, interval: 160.0)
    assert device.sample().load == pytest.approx(0.3)


@pytest.mark.parametrize("asked", [{"only_on_ac": True}, {"only_when_load_below": 0.5}])
def test_psutil_is_named_where_it_is_missing_and_needed(
    asked: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "psutil", None)
    assert Device(ThrottleConfig(quiet_hours=("22:00-07:00",))).sample().minute >= 0
    with pytest.raises(ConfigError, match=f"{next(iter(asked))} needs .* pip install psutil"):
        psutil_for(ThrottleConfig.model_validate(asked))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the kind of a disk")
@pytest.mark.parametrize(("kind", "is_card"), [("SD", True), ("MMC", False), (None, False)])
def test_a_folder_is_on_an_sd_card_only_if_linux_says_so(tmp_path, kind, is_card):
    number, disk = tmp_path.stat().st_dev, tmp_path / "sys/block/mmcblk0"
    for folder in disk / "mmcblk0p2", disk / "device", tmp_path / "sys/dev/block":
        folder.mkdir(parents=True)
    link = tmp_path / f"sys/dev/block/{os.major(number)}:{os.minor(number)}"
    link.symlink_to(disk / "mmcblk0p2")
    if kind:
        (disk / "device/type").write_text(f"{kind}\n")
    assert is_on_sd_card(tmp_path / "not/made/yet", root=tmp_path) is is_card
