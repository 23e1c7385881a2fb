"""A restore binds its own training, at a running node too, and what it replaces is kept."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.cli.models import describe_provenance
from p2pfl.config import NodeConfig
from p2pfl.core.generations import age_of, generation_of, steps_of
from p2pfl.core.weights import Cause
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import AGE_MAX
from p2pfl.errors import ConfigError, LearnerError
from p2pfl.fleet.member_commands import deny
from p2pfl.fleet.restore_command import restore
from p2pfl.fleet.restore_rules import restored_provenance
from p2pfl.sim.world import World
from tests.absence.test_absences import MODEL, X, Y, learner_of
from tests.absence.test_absences import play as play_with_classes

pytestmark = pytest.mark.slow


def play(story, wrong="", **keys):
    """Four hosts that are off; those named in `wrong` shift their labels."""

    def learner(place, _):
        return learner_of(lambda: MODEL, (X, (Y + ("abcd"[place] in wrong)) % 3))

    train = {"cycle_min_s": 0.5, "steps_max": 5, "evaluate_every_s": 1.0}
    quiet = SimpleNamespace(
        record=lambda *_: None, on_down=lambda _: None, on_resume=lambda _: None
    )
    config = NodeConfig(train=train, **{"status": {"enabled": False}, "seal": True} | keys)
    world = World(
        seed=1, names="abcd", config=config, learner=learner, step_s=[0.01] * 4, recorder=quiet
    )
    world.play(lambda: story(world, *world.hosts))
    assert not world.deaths


async def run(world, *hosts, seconds, stop=False):
    for host in hosts:
        world.start(host)
    await asyncio.sleep(seconds)
    for host in hosts if stop else ():
        await world.stop(host)


async def restore_at(host, choice, *, is_study=False):
    return await restore(host.node, choice, is_study=is_study)


def restore_stopped(host, choice, now):
    disk = host.disk
    chosen = disk.choose(choice).saved
    provenance = restored_provenance(
        chosen.provenance, disk.load().provenance, disk.listing(), node=disk.node, now=now
    )
    disk.save(replace(chosen, age=provenance.age, provenance=provenance), disk.newest_layout)


def set_age(host, age):
    saved = host.disk.load()
    saved = replace(saved, age=age, provenance=replace(saved.provenance, age=age))
    host.disk.save(saved, host.disk.newest_layout)


def state_no_origin(host):
    rpc = host.node.rpc
    rpc.weights_riders.remove(host.node.restoring.origins)
    rpc.shuns = rpc.puts_off = lambda _: False
    rpc.announced &= ~Capability.ORIGINS.value


def steps(host):
    return steps_of(host.node.state.age)


def generations(*hosts):
    return [generation_of(host.node.state.age) for host in hosts]


def accuracy(weights):
    return (MODEL.outputs(MODEL.layout.views(weights), X).argmax(1) == Y).mean()


def replaced(host):
    return [one for one in host.disk.listing().models if one.reason == "replaced"]


@pytest.mark.extended
@pytest.mark.parametrize("is_old", [False, True])
def test_forgotten_devices_of_a_restored_swarm_do_not_replace_a_new_one(is_old, caplog):
    async def story(world, a, b, c, d):
        await run(world, c, d, seconds=2)
        await restore_at(c, "latest")
        await world.stop(c)
        await restore_at(d, "latest")
        await asyncio.sleep(1)
        await world.stop(d)
        await run(world, a, b, seconds=30)
        caplog.clear()
        # by the time d comes, c is a trainer of both models, and only an origin tells them apart
        for forgotten in (c,) if is_old else (c, d):
            before = steps(a)
            world.start(forgotten)
            if is_old:
                state_no_origin(forgotten)
            await asyncio.sleep(4)
            assert min(steps(a), steps(b), steps(forgotten)) > before
        assert accuracy(a.node.keeper.present()) > 0.85
        assert replaced(a) == replaced(b) == []
        assert "a member has restored" not in caplog.text

    play(story)


@pytest.mark.extended
def test_a_swarm_begins_anew_and_a_device_that_was_off_follows_and_keeps_its_model(caplog):
    async def story(world, a, b, c, d):
        await run(world, a, b, c, seconds=15)
        await world.stop(c)
        ids, before = [a.node.id, b.node.id], steps(a)
        answer = await restore_at(a, "initial")
        assert (answer["told"], answer["pending"]) == (["b"], [])
        await run(world, c, seconds=4)
        assert max(steps(a), steps(b), steps(c)) < before
        assert [a.node.id, b.node.id] == ids
        for host in (a, b, c):
            (kept,) = replaced(host)
            command = f"p2pfl restore {host.name} {kept.id}"
            assert host.node.restoring.replaced()["command"] == command
            assert command in caplog.text
            assert generation_of(host.node.keeper.best.provenance.age) == 1
        await world.stop(c)
        await run(world, c, seconds=2)
        await restore_at(c, c.node.restoring.replaced()["model"])
        assert min(steps(a), steps(b)) > 0.9 * before

    play(story)


@pytest.mark.extended
def test_each_restore_takes_one_generation_and_the_first_victim_stays():
    async def story(world, a, b, c, d):
        a.kept_models_bytes = 2000
        await run(world, a, b, seconds=8)
        first = (await restore_at(a, "initial"))["replaced"]
        for host in 8 * [b, a]:
            await restore_at(host, "initial")
        assert generations(a, b) == [17, 17]
        assert len(replaced(a)) < 17
        assert first in [one.id for one in replaced(a)]

    play(story, seal=False)


@pytest.mark.extended
def test_the_later_restore_holds_though_its_node_has_missed_earlier_ones():
    async def story(world, a, b, c, d):
        await run(world, a, b, c, seconds=3)
        await world.stop(c)
        for _ in range(2):
            await restore_at(a, "mean")
        await asyncio.sleep(12)
        before = steps(a)
        restore_stopped(c, "latest", a.node.today())
        await run(world, c, seconds=3)
        assert generations(a, b, c) == [3, 3, 3]
        assert max(steps(a), steps(b)) < before

    play(story)


def test_a_restore_at_a_node_without_origins_binds_the_swarm_that_it_has_trained_with():
    async def story(world, a, b, c, d):
        await run(world, a, b, c, seconds=10)
        await world.stop(c)
        before = steps(a)
        set_age(c, age_of(1, 1))
        world.start(c)
        state_no_origin(c)
        await asyncio.sleep(3)
        assert generations(a, b, c) == [1, 1, 1]
        assert max(steps(a), steps(b)) < before

    play(story)


@pytest.mark.extended
def test_a_stranger_with_far_more_steps_wins_and_the_command_brings_the_model_back():
    async def story(world, a, b, c, d):
        await run(world, d, seconds=5, stop=True)
        set_age(d, 100_000)
        await run(world, a, b, seconds=11)
        await run(world, d, seconds=3, stop=True)
        assert steps(a) > 100_000
        await restore_at(a, a.node.restoring.replaced()["model"])
        assert max(steps(a), steps(b)) < 1000
        assert accuracy(b.node.state.x) > 0.85
        await run(world, d, seconds=3)
        assert steps(d) < 1000

    play(story, wrong="d")


def test_a_stranger_whose_counter_is_used_up_is_kept_apart(caplog):
    async def story(world, a, b, c, d):
        await run(world, d, seconds=2, stop=True)
        set_age(d, AGE_MAX)
        await run(world, a, seconds=11)
        await run(world, d, seconds=4)
        assert generations(a) == [0]
        assert caplog.text.count("whose count of restores is used up") == 1
        with pytest.raises(ConfigError, match="count of restores is used up"):
            await restore_at(d, "latest")

    play(story, seal=False)


@pytest.mark.parametrize(
    ("keys", "choice", "reason"),
    [
        ({}, "abc", "has no model 'abc'"),
        ({}, "study", "no running site of a study"),
        ({}, "full", "could not be kept"),
        ({}, "lost", "their initial weights are lost"),
        ({"fault_model": "byzantine"}, "latest", "stop them all, and restore on each"),
    ],
)
def test_a_refusal_changes_nothing(keys, choice, reason):
    async def story(world, a, b, c, d):
        await run(world, a, seconds=2)
        a.disk.is_full = choice == "full"
        a.node.learner.has_lost_initial = choice == "lost"
        asked = "initial" if choice in ("study", "full", "lost") else choice
        with pytest.raises(ConfigError, match=reason):
            await restore_at(a, asked, is_study=choice == "study")
        assert (generations(a), a.node.state.lineage, replaced(a)) == ([0], 0, [])

    play(story, **keys)


def test_a_download_does_not_undo_a_restore_that_has_come_since():
    async def story(world, a, b, c, d):
        await run(world, a, b, seconds=3)
        state, download = a.node.state, a.node.puller.download
        state.catching_up.fall_behind()
        b.node.state.weights.age += 1000
        pulling = asyncio.ensure_future(download.run(b.node.id, b.node.state.age))  # noqa: TID251
        await asyncio.sleep(0)
        state.weights.replace(np.zeros_like(state.x), age_of(1, 1), Cause.RESTORE)
        await pulling
        assert generations(a) == [1]

    play(story)


def test_a_node_that_restores_while_the_others_are_off_serves_that_model_until_they_return():
    async def story(world, a, b, c, d):
        await run(world, a, b, seconds=6)
        await world.stop(b)
        await asyncio.sleep(1)
        await a.node.prepare_export()
        weights = a.disk.choose("shared").saved.weights
        await restore_at(a, "shared")
        await asyncio.sleep(4)
        assert a.node.result().name == "shared"
        assert a.node.keeper.latest().steps_apart < 100
        await world.stop(a)
        assert np.array_equal(a.disk.choose().saved.weights, weights)

    play(story)


def test_a_member_without_origins_that_has_followed_a_stranger_does_not_take_the_swarm_along():
    async def story(world, a, b, c, d):
        await run(world, d, seconds=1, stop=True)
        set_age(d, age_of(1, 5))
        world.start(b)
        state_no_origin(b)
        await run(world, a, seconds=12)
        world.pause(a)
        before = steps(a)
        await run(world, d, seconds=2, stop=True)
        assert generations(b) == [1]
        world.resume(a)
        await asyncio.sleep(2)
        assert (generations(a, b), replaced(a)) == ([1, 1], [])
        assert steps(b) > before

    play(story)


def test_failing_steps_do_not_roll_back_to_the_model_that_a_restore_has_replaced():
    def fail(*_):
        raise LearnerError("the loss is not finite")

    async def story(world, a, b, c, d):
        await run(world, a, seconds=3)
        a.node.trainer._take_steps = fail
        await asyncio.sleep(0.6)
        await restore_at(a, "initial")
        await asyncio.sleep(5)
        assert a.node.recorder.counters.faults["training"] > 3
        assert np.array_equal(a.node.state.x, a.node.learner.initial())

    play(story)


@pytest.mark.extended
def test_a_power_cut_after_a_follower_has_taken_a_restore_over_brings_nothing_back():
    async def story(world, a, b, c, d):
        await run(world, a, b, seconds=12)
        await restore_at(a, "initial")
        for host in (a, b):
            world.kill(host)
        saved = b.disk.load()
        assert generation_of(saved.age) == 1
        assert saved.provenance.steps_apart <= steps_of(saved.age)
        assert len(replaced(b)) == 1
        assert saved.provenance.score is a.disk.load().provenance.score is None
        for host in (a, b):
            await run(world, host, seconds=3)
            assert generation_of(host.node.keeper.best.provenance.age) == 1
            assert not host.node.keeper.best.warnings
            await world.stop(host)

    play(story, seal=False)


@pytest.mark.extended
def test_a_restart_after_a_restore_does_not_learn_from_the_teacher_of_the_discarded_model():
    async def story(world, a, b, c, d):
        world.kill(c)
        await asyncio.sleep(6)
        await a.node.prepare_export()
        discarded = a.disk.load().provenance.node_state.teacher
        assert discarded
        await restore_at(a, "initial")
        assert discarded not in [one.disk.load().provenance.node_state.teacher for one in (a, b)]

    play_with_classes(story, seal=False)


@pytest.mark.parametrize(("seal", "when"), [(True, "earlier"), (False, "perhaps")])
def test_a_model_from_after_a_denial_names_the_denied_member_also_once_restored(seal, when):
    def described(host, name):
        return describe_provenance(name, host.disk.choose(name).saved.provenance)

    async def story(world, a, b, c, d):
        await run(world, a, b, seconds=3)
        clean = (await restore_at(a, "mean"))["replaced"]
        await run(world, c, seconds=3)
        await deny(a.node, "c", is_study=False)
        await asyncio.sleep(3)
        a.node.keeper.best.begin_anew()  # so that the best is from after the denial
        await asyncio.sleep(3)
        await restore_at(a, "best")
        named = f"trained by a, b; {when} also by c (denied)"
        assert named in described(a, "best")
        assert list(a.disk.choose("best").saved.provenance.denied_trainers) == [c.node.id]
        await asyncio.sleep(2)
        await a.node.prepare_export()
        assert named in described(a, "mean")
        await restore_at(a, clean)
        await asyncio.sleep(2)
        for host in (a, b):
            await host.node.prepare_export()
            assert ("(denied)" in described(host, "mean")) == (not seal)

    play(story, seal=seal)
