"""Sampling of the device's clock, battery and load."""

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
from p2pfl.machine.device import Device, is_on_sd_card, psutil_for
from tests.platforms import needs_posix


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
    seen = Device(ThrottleConfig(), local_time=lambda: sunday).sample()
    assert seen.minute == 6 * 1440 + 22 * 60 + 30.5, "a week begins on Monday"
    assert (seen.is_on_battery, seen.load) == (False, None)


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
