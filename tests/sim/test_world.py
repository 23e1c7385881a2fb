"""Host operations of the simulator, and its determinism."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.events import Event, Exchanged, Fault, MemberChanged, Started, Stopped
from p2pfl.core.wire.messages import Exchange, Packet
from p2pfl.learning.simulated.quadratic import Quadratic
from p2pfl.ports import Learner
from p2pfl.scenario.load import dump
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.scenario.spec import Scenario
from p2pfl.sim.faults import Conditions
from p2pfl.sim.host import Presence
from p2pfl.sim.loop import Escape
from p2pfl.sim.world import World
from tests.node.swarm import TransportProxy, targets


class ListRecorder:
    """A recorder that keeps everything."""

    def __init__(self) -> None:
        self.events: list[tuple[int, Event]] = []
        self.away: list[int] = []

    def record(self, place: int, event: Event) -> None:
        self.events.append((place, event))

    def on_down(self, place: int) -> None:
        self.away.append(place)

    def on_resume(self, place: int) -> None:
        self.away.append(~place)

    def of(self, kind: type, place: int = 0) -> list[Any]:
        return [event for at, event in self.events if at == place and type(event) is kind]


def make_world(
    n: int = 3, seed: int = 1, learner: Any = None, **config: Any
) -> tuple[World, ListRecorder]:
    recorder, b = ListRecorder(), targets(n, 5)

    def make_learner(place: int, starts: int) -> Learner:
        return learner or Quadratic(b[place], np.zeros(5, np.float32), 0.02)

    config = {"checkpoint_every_s": 1.0, **config}
    world = World(
        seed=seed,
        names=[f"n{place + 1}" for place in range(n)],
        config=NodeConfig.model_validate(config),
        learner=make_learner,
        step_s=[0.005] * n,
        conditions=Conditions(),
        recorder=recorder,
    )
    return world, recorder


def play(world: World, script: Callable[[], Awaitable[None]]) -> None:
    """Start all hosts, run the script, and check that no node died."""

    async def whole() -> None:
        for host in world.hosts:
            world.start(host)
        await script()

    world.play(whole)
    assert world.deaths == {}


@pytest.mark.extended
@pytest.mark.parametrize("n", [2, 3, 6, pytest.param(20, marks=pytest.mark.extended)])
def test_a_killed_process_is_dead_to_all_others_within_five_seconds(n: int) -> None:
    world, recorder = make_world(n, gossip={"exchanges_per_cycle": 2})

    async def script() -> None:
        await asyncio.sleep(2.3)
        world.kill(world.hosts[0])
        await asyncio.sleep(5.0)

    play(world, script)
    victim = world.hosts[0].disk.node
    dead = {
        place
        for place, event in recorder.events
        if isinstance(event, MemberChanged) and (event.peer, event.status) == (victim, "dead")
    }
    assert dead == set(range(1, n))


def running(hosts: int) -> Callable[[Any], Callable[[], None]]:
    """Run a coroutine test in a new world whose hosts have just started."""

    def decorate(test: Any) -> Callable[[], None]:
        def run() -> None:
            world, recorder = make_world(hosts)
            play(world, lambda: test(world, recorder))

        return run

    return decorate


def age(world: World, place: int = 0) -> int:
    node = world.hosts[place].node
    assert node is not None
    return node.state.age


# --- what can be done to a host ------------------------------------------------------------------


@running(hosts=1)
async def test_a_crash_loses_memory_and_keeps_the_disk(world, recorder) -> None:
    host = world.hosts[0]
    await asyncio.sleep(3.5)
    before, identity = age(world), host.disk.node
    world.kill(host)
    assert (host.presence, host.process, host.node) == (Presence.DOWN, None, None)
    await asyncio.sleep(1.0)
    assert recorder.of(Stopped) == [], "no graceful shutdown"
    world.start(host)
    assert host.disk.newest is not None
    assert 0 < age(world) == host.disk.newest.age < before
    await asyncio.sleep(0.5)
    first, second = recorder.of(Started)
    assert (first.resumed, second.resumed) == (False, True)
    assert (first.incarnation, second.incarnation) == (1, 2)
    assert first.node == second.node == identity


@running(hosts=2)
async def test_a_killed_process_has_no_further_effects(world, recorder) -> None:
    await asyncio.sleep(3.0)
    host = world.hosts[0]
    saved, events, sent = host.disk.newest, len(recorder.events), world.network.messages
    world.kill(host)
    await asyncio.sleep(0.001)
    assert host.disk.newest is saved
    assert len([1 for place, _ in recorder.events[events:] if place == 0]) == 0
    assert world.network.messages - sent <= 2
    world.kill(host)


@running(hosts=1)
async def test_a_wiped_host_restarts_untrained_with_a_new_id(world, recorder) -> None:
    host = world.hosts[0]
    await asyncio.sleep(3.0)
    world.kill(host)
    world.wipe(host)
    world.start(host)
    await asyncio.sleep(0.01)
    first, second = recorder.of(Started)
    assert first.node != second.node
    assert (second.incarnation, second.resumed, second.age) == (1, False, 0)


@running(hosts=1)
async def test_a_power_cut_during_a_checkpoint_loses_only_that_checkpoint(world, _) -> None:
    host = world.hosts[0]
    await asyncio.sleep(3.5)
    whole = host.disk.newest
    assert whole is not None
    host.disk.is_torn = True
    await asyncio.sleep(1.0)
    assert host.presence is Presence.DOWN
    assert (host.disk.torn, host.disk.newest) == (1, None)
    world.start(host)
    assert age(world) == whole.age


@running(hosts=1)
async def test_a_full_disk_is_survived_and_reported(world, recorder) -> None:
    host = world.hosts[0]
    await asyncio.sleep(1.5)
    saved, host.disk.is_full = host.disk.newest, True
    await asyncio.sleep(3.0)
    assert host.disk.newest is saved
    assert "No space left" in recorder.of(Fault)[0].detail
    host.disk.is_full = False
    await asyncio.sleep(1.5)
    assert host.disk.newest is not saved


@pytest.mark.extended
@running(hosts=3)
async def test_a_stopped_host_shuts_down_gracefully(world, recorder) -> None:
    host = world.hosts[0]
    await asyncio.sleep(5.2)
    before = age(world)
    await world.stop(host)
    assert host.presence is Presence.DOWN
    assert [event.reason for event in recorder.of(Stopped)] == ["cancelled"]
    assert host.disk.newest is not None
    assert host.disk.newest.age >= before
    await asyncio.sleep(1.0)
    other = world.hosts[1].node
    assert other is not None
    assert host.disk.node not in other.members.live()
    await world.stop(host)


@running(hosts=2)
async def test_a_paused_host_does_nothing_until_it_resumes(world, recorder) -> None:
    host = world.hosts[0]
    await asyncio.sleep(3.0)
    world.pause(host)
    cycles = host.node.progress.cycles  # type: ignore[union-attr]
    await asyncio.sleep(4.0)
    assert host.presence is Presence.PAUSED
    assert host.node.progress.cycles == cycles  # type: ignore[union-attr]
    world.start(host)
    world.resume(host)
    await asyncio.sleep(1.0)
    assert host.presence is Presence.UP
    assert host.node.progress.cycles > cycles + 5  # type: ignore[union-attr]
    assert recorder.away == [0, ~0]
    assert host.starts == 1


@pytest.mark.extended
@running(hosts=3)
async def test_a_clock_jump_affects_one_host_and_disturbs_no_exchange(world, recorder) -> None:
    await asyncio.sleep(5.0)
    before = world.hosts[0].node.clock()  # type: ignore[union-attr]
    world.hosts[0].clock_ahead_s += 100.0
    assert world.hosts[0].node.clock() == before + 100.0  # type: ignore[union-attr]
    assert world.hosts[1].node.clock() == 5.0  # type: ignore[union-attr]
    await asyncio.sleep(30.0)
    for host in world.hosts:
        assert host.node is not None
        assert len(host.node.members.alive()) == 3
    late = [e for e in recorder.of(Exchanged) if e.at > 110 and e.outcome == "flow"]
    assert len(late) > 50


# --- errors --------------------------------------------------------------------------------------


class Broken(Quadratic):
    def __init__(self, error: BaseException) -> None:
        zero = np.zeros(5, np.float32)
        super().__init__(zero, zero, 0.1)
        self.error = error

    def step(self, *_: Any) -> Any:
        raise self.error


def test_an_error_in_a_node_ends_that_node_only_and_is_reported() -> None:
    world, _ = make_world(1, learner=Broken(ValueError("shapes differ")))

    async def script() -> None:
        world.start(world.hosts[0])
        await asyncio.sleep(3.0)
        assert world.hosts[0].presence is Presence.DOWN

    world.play(script)
    assert world.deaths == {"n1": "ValueError: shapes differ"}


def test_a_host_stopped_before_its_first_step_can_restart() -> None:
    world, _ = make_world(1)
    host = world.hosts[0]

    async def script() -> None:
        world.start(host)
        await world.stop(host)
        assert (host.presence, host.process) == (Presence.DOWN, None)
        world.start(host)
        await asyncio.sleep(1.0)
        assert age(world) > 0

    world.play(script)


def test_a_bug_that_a_node_survives_fails_the_simulation_with_its_traceback() -> None:
    world, recorder = make_world(3)

    class Buggy(TransportProxy):
        """A transport that raises after three seconds."""

        async def request(self, address: str, packet: Packet, *args: Any) -> Packet:
            if isinstance(packet.body, Exchange) and world.loop.time() > 3.0:
                raise KeyError("of nobody")
            return await self.inner.request(address, packet, *args)

    world.wrap_transport = lambda host, inner: Buggy(inner) if host.place == 1 else inner

    with pytest.raises(KeyError, match="of nobody") as caught:
        play(world, lambda: asyncio.sleep(10.0))
    assert caught.traceback[-1].name == "request"
    assert 3.0 < world.loop.time() < 3.5
    assert not [event for event in recorder.of(Fault, 1) if event.kind == "bug"]


class ClockReader(Quadratic):
    def step(self, *args: Any) -> Any:
        try:
            time.monotonic()
        except Exception:
            return super().step(*args)


def test_a_learner_that_reads_a_clock_fails_the_simulation_even_if_swallowed() -> None:
    world, _ = make_world(1, learner=ClockReader(*targets(2, 5), 0.1))
    with pytest.raises(Escape, match=r"time\.monotonic"):
        play(world, lambda: asyncio.sleep(1e4))
    assert time.monotonic() > 0


def test_the_interpreter_is_as_it_was_afterwards() -> None:
    before, frozen, clock = gc.get_threshold(), gc.get_freeze_count(), time.time
    world, _ = make_world(1)
    play(world, lambda: asyncio.sleep(1.0))
    assert gc.get_threshold() == before
    assert gc.get_freeze_count() <= frozen
    assert time.time is clock


# --- determinism ---------------------------------------------------------------------------------


EVERYTHING = Scenario.model_validate(
    {
        "name": "everything",
        "nodes": 5,
        "seed": 11,
        "topology": "random-2",
        "task": {"name": "digits-numpy", "partition": "dirichlet:0.5"},
        "duration": {"seconds": 12.0},
        "node": {
            "train": {"cycle_min_s": 0.3, "steps_max": 2},
            "gossip": {"codec": "int8"},
            "checkpoint_every_s": 1.0,
        },
        "compute": {"distribution": "lognormal", "step_s": 0.02},
        "network": {
            "latency_sigma": 0.5,
            "loss_probability": 0.1,
            "up_bytes_per_s": 5e4,
            "sees": 2,
            "nodes": [{"who": 0.3, "latency_s": 0.05}],
        },
        "churn": {
            "mode": "on-off",
            "session_s": 3.0,
            "amnesia": 0.3,
            "absent": 1,
            "events": [{"at": 4.0, "stop": 1}, {"at": 5.0, "start": 2}],
        },
        "faults": {
            "duplicate_probability": 0.1,
            "reorder_probability": 0.1,
            "corrupt_probability": 0.02,
            "events": [
                {"at": 2.0, "until": 4.0, "partition": 0.5},
                {"at": 3.0, "until": 5.0, "one_way": [1, 2]},
                {"at": 5.0, "until": 6.0, "hold": [2, 2]},
                {"at": 6.0, "until": 7.0, "pause": 0.4},
                {"at": 1.0, "until": 9.0, "disk_full": 1},
                {"at": 6.5, "torn": 2},
                {"at": 7.0, "clock_jump": 1, "by_s": 30.0},
            ],
        },
        "measure": {"samples": 10},
    }
)


@pytest.mark.slow
def test_events_depend_on_the_seed_and_not_on_pythonhashseed() -> None:
    code = (
        "import sys, json; from p2pfl.scenario.spec import Scenario;"
        "from p2pfl.scenario.sim_engine.stage_sim import simulate;"
        "print(simulate(Scenario.model_validate(json.loads(sys.argv[1]))).event_hash)"
    )
    command = [sys.executable, "-c", code, json.dumps(dump(EVERYTHING))]
    env = {**os.environ, "PYTHONHASHSEED": str(hash("n1") % 1000 + 1)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=env) as process:
        event_hash = simulate(EVERYTHING).event_hash
        assert simulate(EVERYTHING.model_copy(update={"seed": 12})).event_hash != event_hash
        assert process.communicate(timeout=120)[0].decode().strip() == event_hash
    assert len(event_hash) == 32


@pytest.mark.extended
@running(3)
async def test_the_shared_model_and_the_documents_survive_a_kill(world, recorder):
    first, second, third = world.hosts
    await asyncio.sleep(1)
    third.node.documents.store.publish("note", b"kept", third.node.clock())
    await asyncio.sleep(5)
    world.kill(third)
    world.kill(second)
    await asyncio.sleep(20)
    world.kill(first)
    result = first.disk.choose().saved
    assert sorted(result.provenance.contributors.values()) == ["n1", "n2", "n3"]
    assert result.age < first.disk.newest.age
    world.start(first)
    assert first.node.result().name == "shared"
    assert first.node.documents.store.named("note")[third.disk.node].data == b"kept"


@pytest.mark.extended
@running(2)
async def test_kept_models_are_thinned_out_and_a_full_disk_keeps_them(world, recorder):
    host = world.hosts[0]
    await world.stop(host)
    host.kept_models_bytes = 4 * 5 * 4
    world.start(host)
    await asyncio.sleep(30)
    assert len(host.disk.models) == 4
    host.disk.is_full = True
    before = list(host.disk.models)
    await asyncio.sleep(30)
    assert list(host.disk.models) == before
