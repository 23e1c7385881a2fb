"""Rate limits, quiet hours, battery and load, in virtual time."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest

from p2pfl.config import ThrottleConfig
from p2pfl.core.events import Cycle, Exchanged, Fault, MemberChanged, Notice
from p2pfl.errors import ConfigError
from p2pfl.ports import Checkpoint, DeviceState, Traffic
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.throttle import SAMPLE_EVERY_S, THROTTLED, Throttle
from p2pfl.support.units import DAY_MIN
from tests.node.swarm import FAST, Memory, Quadratic, Swarm, virtual
from tests.tiers import extended_case

EVENING = 22 * 60 - 1
"""Monday, a minute before it is quiet."""
QUIET = {"quiet_hours": ["22:00-22:03"]}
TARGET = np.random.default_rng(3).standard_normal(10).astype(np.float32)
RATE, SIZE, SECONDS = 1e6, 50_000, 40


@dataclass
class FakeDevice:
    """A device whose clock is virtual time, and whose battery and load are as the test says."""

    minute: float = 0.0
    is_on_battery: bool = False
    load: float = 0.0
    energy_j: float | None = None
    began: float = field(default_factory=lambda: asyncio.get_running_loop().time())

    def sample(self) -> DeviceState:
        passed = asyncio.get_running_loop().time() - self.began
        return DeviceState(self.minute + passed / 60, self.is_on_battery, self.load, self.energy_j)


def outcomes(swarm: Swarm, name: str, role: str) -> set[str]:
    return {event.outcome for event in swarm.memories[name].of(Exchanged) if event.role == role}


def start_with_one_limited(swarm: Swarm, names: str, rate: float) -> np.ndarray:
    """Start nodes that do not learn, "a" with a rate limit; return the sum of their models."""
    models = np.random.default_rng(3).standard_normal((len(names), SIZE)).astype(np.float32)
    for name, model in zip(names, models, strict=True):
        saved = Checkpoint(model.copy(), None, None, 1000, 1000, 10)
        throttle = {"rate_bytes_per_s": rate} if name == "a" else {}
        swarm.start(name, Quadratic(model * 0, 0.0), saved=saved, throttle=throttle, train=FAST)
    return models.sum(axis=0, dtype=np.float64)


# --- the LAN -------------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.parametrize("seconds", [12, extended_case(SECONDS)])
@virtual
async def test_a_rate_limited_node_uses_its_rate_and_loses_no_exchange(
    swarm: Swarm, seconds: int
) -> None:
    total = start_with_one_limited(swarm, "abcd", RATE)
    await asyncio.sleep(2)
    traffic = swarm.nodes["a"].transport.traffic
    before = traffic.bytes_in + traffic.bytes_out
    await asyncio.sleep(seconds)
    moved = traffic.bytes_in + traffic.bytes_out - before
    assert moved == pytest.approx(RATE * seconds, rel=0.1)
    assert swarm.nodes["a"].throttle.throttled[0].startswith("exchanges ")
    assert "MB/s" in swarm.nodes["a"].throttle.throttled[0]
    # it only does the same more slowly
    assert swarm.nodes["a"].throttle.is_only_rate_limited
    assert swarm.nodes["a"].responder.status()["state"] == "training"
    await swarm.stop_all()
    assert outcomes(swarm, "a", "initiator") <= {"flow", "busy"}
    assert set().union(*(outcomes(swarm, name, "initiator") for name in "bcd")) == {"flow", "busy"}
    assert len([e for e in swarm.memories["a"].of(Exchanged) if e.outcome == "flow"]) > 60
    for name in "abcd":
        faults = [event.kind for event in swarm.memories[name].of(Fault | Notice)]
        assert set(faults) <= {THROTTLED}
        assert all(change.status != "suspect" for change in swarm.memories[name].of(MemberChanged))
    # each reason is reported once, however often something waits for it
    assert len(swarm.details("a", THROTTLED, Notice)) == 1
    # what all models add up to has not changed
    assert np.abs(swarm.vectors().sum(axis=0, dtype=np.float64) - total).max() < 1e-4
    assert np.linalg.norm(swarm.vectors() - swarm.vectors().mean(axis=0)) < 1


@pytest.mark.extended
@virtual(loss_probability=0.05)
async def test_a_rate_limit_on_a_slow_lossy_link_loses_no_exchange(swarm: Swarm) -> None:
    """Timeouts adapt to the link, and QueryOutcome resolves the exchanges that still time out."""
    total = start_with_one_limited(swarm, "abc", 200_000)
    for node in swarm.nodes.values():
        node.transport.up_bytes_per_s = 200_000  # type: ignore[attr-defined]
    await asyncio.sleep(SECONDS)
    # nothing new begins, and what is open ends
    for node in swarm.nodes.values():
        node.initiator.partners.pick = lambda *_: None
    for _ in range(100):
        await asyncio.sleep(1)
        if not any(len(node.state.open_exchanges) for node in swarm.nodes.values()):
            break
    assert all(len(node.state.open_exchanges) == 0 for node in swarm.nodes.values())
    assert np.abs(swarm.vectors().sum(axis=0, dtype=np.float64) - total).max() < 1e-4
    await swarm.stop_all()
    # peers that were unreachable at first were reached later, and no exchange was given up
    faults = {event.kind for name in "abc" for event in swarm.memories[name].of(Fault | Notice)}
    assert faults <= {THROTTLED, "incompatible"}


@virtual
async def test_a_rate_too_low_for_one_exchange_is_an_error(swarm: Swarm) -> None:
    with pytest.raises(ConfigError, match="one exchange of this model takes 122 s"):
        swarm.start(
            "a",
            Quadratic(np.zeros(1_000_000, np.float32)),
            gossip={"codec": "float32"},
            throttle={"rate_bytes_per_s": 65_536},
        )


# --- quiet hours ---------------------------------------------------------------------------------


@pytest.mark.extended
@virtual
async def test_in_quiet_hours_a_node_pauses_and_stays_a_member(swarm: Swarm) -> None:
    node = swarm.start("1", Quadratic(TARGET), monitor=FakeDevice(EVENING), throttle=QUIET)
    other = swarm.start("2", Quadratic(TARGET))
    await asyncio.sleep(59)
    assert node.progress.cycles > 100
    assert node.throttle.throttled == []
    await asyncio.sleep(SAMPLE_EVERY_S + 2)
    assert node.throttle.throttled == [
        "training and exchanges paused until 22:03: quiet hours 22:00-22:03"
    ]
    assert not node.throttle.is_only_rate_limited
    assert node.responder.status()["state"] == "throttled"
    memory, cycles = swarm.memories["1"], node.progress.cycles
    # what was trained is on the disk
    assert memory.saved[-1].cycles == cycles
    since, moved = asyncio.get_running_loop().time(), node.transport.traffic.bytes_in
    await asyncio.sleep(100)
    assert node.progress.cycles == cycles
    assert {e.outcome for e in memory.of(Exchanged) if e.at > since} <= {"busy"}
    requests = [e for e in swarm.memories["2"].of(Exchanged) if e.at > since]
    assert {e.outcome for e in requests} == {"busy"}
    # Busy carries the duration, so peers do not keep retrying
    assert len(requests) <= 3
    assert node.transport.traffic.bytes_in - moved < 100 * 2000
    assert other.members.alive() == ("00000001", "00000002")
    await asyncio.sleep(80)
    assert node.throttle.throttled == []
    assert node.progress.cycles > cycles
    # the pause does not count as cycle time
    assert node.state.cycle_s < 1
    late = [e for e in memory.of(Exchanged) if e.at > since + 176]
    assert "flow" in {e.outcome for e in late}
    assert swarm.details("1", THROTTLED, Notice) == [
        "training and exchanges paused until 22:03: quiet hours 22:00-22:03",
        "quiet hours are over",
    ]
    for name in "12":
        assert all(change.status != "suspect" for change in swarm.memories[name].of(MemberChanged))


@virtual
async def test_in_quiet_hours_a_newcomer_is_still_given_the_model(swarm: Swarm) -> None:
    node = swarm.start("1", Quadratic(TARGET), monitor=FakeDevice(EVENING), throttle=QUIET)
    await asyncio.sleep(70)
    assert node.throttle.throttled
    late = swarm.start("2", Quadratic(TARGET, 0.0))
    await asyncio.sleep(1)
    assert late.state.age >= node.state.age > 100
    assert np.allclose(late.state.x, node.state.x, atol=1e-6)


@virtual
async def test_a_node_that_is_started_in_quiet_hours_does_not_train(swarm: Swarm) -> None:
    node = swarm.start("1", Quadratic(TARGET), monitor=FakeDevice(EVENING + 2), throttle=QUIET)
    await asyncio.sleep(60)
    assert node.progress.cycles == 0
    assert swarm.memories["1"].of(Cycle) == []


# --- the device ----------------------------------------------------------------------------------


@pytest.mark.slow
@virtual
async def test_on_battery_training_pauses_and_others_are_answered(swarm: Swarm) -> None:
    device = FakeDevice()
    node = swarm.start("1", Quadratic(TARGET), monitor=device, throttle={"only_on_ac": True})
    swarm.start("2", Quadratic(TARGET))
    await asyncio.sleep(10)
    cycles = node.progress.cycles
    assert cycles > 10
    device.is_on_battery = True
    await asyncio.sleep(SAMPLE_EVERY_S + 1)
    assert node.throttle.throttled == ["training paused: on battery (only_on_ac)"]
    since, cycles = asyncio.get_running_loop().time(), node.progress.cycles
    await asyncio.sleep(20)
    assert node.progress.cycles == cycles
    answered = [
        event.outcome
        for event in swarm.memories["1"].of(Exchanged)
        if event.at > since and event.role == "responder"
    ]
    assert answered.count("flow") > 10
    device.is_on_battery = False
    await asyncio.sleep(SAMPLE_EVERY_S + 1)
    assert node.progress.cycles > cycles
    assert swarm.details("1", THROTTLED, Notice) == [
        "training paused: on battery (only_on_ac)",
        "not on battery any more",
    ]


def throttled(**config: Any) -> Throttle:
    recorder = Recorder(Memory(), lambda: 0.0, 10)
    return Throttle(ThrottleConfig(**config), Traffic(), recorder, lambda: 0.0)


def reasons(throttle: Throttle) -> list[str]:
    throttle.report()
    return throttle.throttled


def test_the_load_limit_has_hysteresis() -> None:
    throttle = throttled(only_when_load_below=0.5)

    def is_paused(*loads: float) -> list[bool]:
        found = []
        for load in loads:
            throttle.on_sample(DeviceState(0.0, load=load))
            found.append(throttle.is_paused)
        return found

    assert throttle.is_paused  # until it has looked
    assert is_paused(0.1, 0.9, 0.1, 0.9, 0.9, 0.1) == [False] * 6
    assert is_paused(0.6, 0.7, 0.9) == [False, False, True]
    assert reasons(throttle) == [
        "training paused: other programs take 90 % of the processor (only_when_load_below = 0.5)"
    ]
    assert is_paused(0.45, 0.3, 0.3, 0.4, 0.3, 0.3) == [True] * 6
    assert is_paused(0.3) == [False]


def test_a_busy_device_is_left_alone_from_the_first_sample() -> None:
    throttle = throttled(only_when_load_below=0.5)
    throttle.on_sample(DeviceState(0.0, load=0.8))
    assert throttle.is_paused


def test_hours_that_follow_each_other_are_reported_as_one() -> None:
    throttle = throttled(quiet_hours=("Fri 22:00-24:00", "Sat 00:00-24:00", "Sun 00:00-08:00"))
    throttle.on_sample(DeviceState(4 * DAY_MIN + 23 * 60))
    assert reasons(throttle) == [
        "training and exchanges paused until Sun 08:00: "
        "quiet hours Fri 22:00-24:00, Sat 00:00-24:00, Sun 00:00-08:00"
    ]
    assert throttle.busy_s(1000) == 33 * 3600


def test_hours_that_never_end_are_reported_as_such() -> None:
    throttle = throttled(quiet_hours=("00:00-24:00",))
    throttle.on_sample(DeviceState(700.0))
    assert reasons(throttle) == [
        "training and exchanges paused indefinitely: quiet hours 00:00-24:00"
    ]


@virtual
async def test_energy_is_in_the_status_if_the_device_reports_it(swarm: Swarm) -> None:
    device = FakeDevice(energy_j=0.0)
    node = swarm.start("1", Quadratic(TARGET), monitor=device)
    silent = swarm.start("2", Quadratic(TARGET), monitor=FakeDevice())
    await asyncio.sleep(1)
    device.energy_j = 41.5
    await asyncio.sleep(SAMPLE_EVERY_S)
    assert node.responder.status()["energy_j"] == 41.5
    assert silent.responder.status()["energy_j"] is None


@pytest.mark.parametrize("throttle", [QUIET, {"only_on_ac": True}, {"only_when_load_below": 0.5}])
@virtual
async def test_device_conditions_without_a_monitor_are_an_error(
    swarm: Swarm, throttle: dict[str, Any]
) -> None:
    with pytest.raises(ConfigError, match="need a real device"):
        swarm.start("a", Quadratic(np.zeros(4, np.float32)), throttle=throttle)
