"""A restore that reaches a node while a new spec replaces it."""

import asyncio
from types import SimpleNamespace

import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.generations import generation_of
from p2pfl.fleet.restore_command import restore
from p2pfl.sim.program import Program
from p2pfl.sim.world import World
from tests.absence.test_absences import MODEL, X, Y, learner_of


@pytest.mark.parametrize(("turns_later", "generation"), [(-1, 1), (0, 0), (1, 0), (3, 0)])
def test_it_comes_first_and_lasts_or_is_left_to_the_next_node(turns_later, generation):
    specs = asyncio.Queue()
    follower = SimpleNamespace(next_learner=lambda _: specs.get(), convert=lambda *_, **__: None)
    world = World(
        seed=1,
        names="a",
        config=NodeConfig(train={"cycle_min_s": 0.5, "steps_max": 5}),
        learner=lambda *_: Program(learner_of(lambda: MODEL, (X, Y)), follower=follower),
        step_s=[0.01],
        recorder=SimpleNamespace(record=lambda *_: None, on_down=lambda _: None),
    )

    async def story():
        (host,) = world.hosts
        world.start(host)
        await asyncio.sleep(2)
        old = host.node

        async def ask():
            for _ in range(turns_later):
                await asyncio.sleep(0)
            await restore(old, "latest", is_study=False)

        async with asyncio.TaskGroup() as tasks:
            if turns_later < 0:
                asking = tasks.create_task(ask())
            specs.put_nowait(old.learner)
            if turns_later >= 0:
                asking = tasks.create_task(ask())
            await asyncio.sleep(3)
            assert host.node is not old
            is_confirmed = not asking.cancel()
        return is_confirmed, generation_of(old.state.age), generation_of(host.node.state.age)

    assert world.play(story) == (bool(generation), generation, generation)
