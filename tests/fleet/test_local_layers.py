"""After a roll-back, each member has local layers that fit the model, or says that it has none."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.learning.task import Task, build_learner
from p2pfl.node.status import describe
from p2pfl.sim.world import World
from tests.fleet.test_restoring import restore_at, run

nn = pytest.importorskip("torch", reason="torch is missing").nn

USERS = np.arange(6).repeat(4)


def learner_of(labels):
    task = Task(
        name="shop",
        model=lambda: nn.Sequential(nn.Embedding(6, 4), nn.Linear(4, 6)),
        train_data=lambda: (USERS, labels.copy()),
        test_data=lambda: (USERS, USERS),
        shared=lambda name: name.startswith("1."),
        learning_rate=0.5,
    )
    return build_learner(task, swarm="shop", seed=0)


def accuracy(host):
    return host.node.learner.evaluate(host.node.state.weights.copy()).accuracy


def warnings_of(host):
    return [text for text in describe(host.node)["warnings"] if "local layers" in text]


def play(story):
    """Let a and b learn, then all three learn wrong labels; the story gets a good model's id."""
    labels = USERS.copy()
    train = {"cycle_min_s": 1.0, "steps_max": 5, "evaluate_every_s": 4.0}
    world = World(
        seed=1,
        names="abc",
        config=NodeConfig(train=train, checkpoint_every_s=4, status={"enabled": False}, seal=False),
        learner=lambda *_: learner_of(labels),
        step_s=[0.01] * 3,
        recorder=SimpleNamespace(
            record=lambda *_: None, on_down=lambda _: None, on_resume=lambda _: None
        ),
    )

    async def script():
        a, b, c = world.hosts
        await run(world, a, b, seconds=14)
        good = next(one.id for one in a.disk.listing().models if one.reason == "history")
        labels[:] = (USERS + 1) % 6
        for host in (a, b):
            host.node.learner.use((USERS, labels))
        await asyncio.sleep(6)
        await run(world, c, seconds=10)
        for host in (a, b, c):
            host.node.throttle.is_held = True
        await asyncio.sleep(2)
        assert max(map(accuracy, (a, b, c))) < 0.2
        await story(world, good, a, b, c)

    world.play(script)
    assert not world.deaths


def test_a_peer_takes_its_earlier_layers_and_one_that_came_later_says_that_it_has_none():
    async def story(world, good, a, b, c):
        await restore_at(a, good)
        await asyncio.sleep(12)
        assert accuracy(a) == accuracy(b) == 1
        assert [len(warnings_of(host)) for host in (a, b, c)] == [0, 0, 1]
        saved = b.disk.load().learner["model:0.weight"]
        np.testing.assert_array_equal(saved, b.node.learner.state()["model:0.weight"])

    play(story)


@pytest.mark.slow
def test_a_swarm_that_begins_anew_keeps_its_local_layers():
    async def story(world, good, a, b, c):
        before = b.node.learner.state()["model:0.weight"]
        await restore_at(a, "initial")
        await asyncio.sleep(12)
        np.testing.assert_array_equal(b.node.learner.state()["model:0.weight"], before)
        assert not warnings_of(a) + warnings_of(b)

    play(story)
