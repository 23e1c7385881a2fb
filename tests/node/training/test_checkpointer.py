"""What goes into a checkpoint, when a node writes one, and what a restart takes from it."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.events import Started
from p2pfl.ports import Checkpoint
from tests.node.quiet import quiet_nodes
from tests.node.swarm import TARGET, Quadratic, targets, virtual

RARELY = {"checkpoint_bytes_per_day": 1000}
"""Even the ten weights of these tests may then be written only once an hour."""


class WithMoments(Quadratic):
    """A learner whose state is whatever it was restored with."""

    def restore(self, state):
        self._state = state

    def state(self):
        return self._state

    def state_without_moments(self):
        return {"count": self._state["count"]}


def checkpoint(*, moments=3, is_last=True):
    """Each of its fields has a value of its own."""
    weights, momentum, previous, correction = targets(4)
    learner = {"count": np.array([7]), "moments": np.ones(moments, np.float32)}
    peers = {"000000f6": "10.0.0.6:1"}
    terms = {"correction": correction, "rates": (0.1, 0.2)}
    return Checkpoint(weights, momentum, previous, 900, 400, 30, peers, is_last, learner, **terms)


def resume(swarm, saved, **config):
    config.setdefault("train", {"drift_correction": True})
    node = swarm.start("a1", WithMoments(TARGET), saved=saved, **config)
    node.mode.train = asyncio.Event().wait  # its learner hangs, so its state stays as it is
    return node, swarm.memories["a1"].saved


@virtual
async def test_a_node_that_has_not_trained_saves_all_that_it_resumed_from(swarm):
    _, written = resume(swarm, checkpoint())
    await asyncio.sleep(1)
    await swarm.stop("a1")
    vectors = "weights", "momentum", "previous", "correction"
    for name in (*vectors, "age", "own_steps", "cycles", "peers", "learner", "rates"):
        np.testing.assert_equal(getattr(written[-1], name), getattr(checkpoint(), name), name)
    assert [(one.age, one.resumed) for one in swarm.memories["a1"].of(Started)] == [(900, True)]


@virtual
async def test_checkpoints_come_at_their_interval_and_only_the_last_says_so(swarm):
    a1, b2 = await quiet_nodes(swarm, checkpoint_every_s=3)
    await asyncio.sleep(2)
    await a1.initiator.exchange(b2.id)
    await asyncio.sleep(3)
    await swarm.stop("a1")
    written = swarm.memories["a1"].saved
    assert [(one.weights[0], one.is_last) for one in written] == [
        (0, False),
        (0.5, False),
        (0.5, True),
    ]
    assert written[-1].peers == {b2.id: b2.transport.address}


@virtual
async def test_one_checkpoint_is_written_at_a_time_and_none_early(swarm):
    node, written = resume(swarm, checkpoint(), checkpoint_every_s=3, step_s=1.0)
    await node.checkpointer.save_if_due()
    assert written == []
    await asyncio.sleep(3.5)
    await node.checkpointer.save_if_due()
    assert len(written) == 1


@virtual
async def test_an_export_gets_a_checkpoint_of_its_own_but_never_replaces_the_last(swarm):
    node, written = resume(swarm, checkpoint())
    await node.prepare_export()
    await swarm.stop("a1")
    await node.prepare_export()
    assert [one.is_last for one in written] == [False, True]


@pytest.mark.parametrize(("moments", "has_room"), [(3, True), (10_000, False)])
@virtual
async def test_large_moments_are_left_to_the_last_checkpoint(swarm, moments, has_room):
    node, written = resume(swarm, checkpoint(moments=moments), checkpoint_bytes_per_day=1e6)
    sizes = [await node.checkpointer.save(is_last=is_last) for is_last in (False, False, True)]
    assert ["moments" in one.learner for one in written] == [has_room, has_room, True]
    assert sizes[-1] == 8 + 4 * moments


@virtual
async def test_the_terms_of_a_large_model_are_left_to_the_last_checkpoint(swarm, caplog):
    node, written = resume(swarm, checkpoint(), **RARELY)
    await node.checkpointer.save()
    await swarm.stop("a1")
    kept = [[term is not None for term in (one.momentum, one.correction)] for one in written]
    assert kept == [[False, False], [True, True]]
    assert "a crash may cost 58 minutes" in caplog.text


@pytest.mark.parametrize(
    ("is_last", "config", "is_behind"),
    [(False, RARELY, True), (True, RARELY, False), (False, {}, False)],
)
@virtual
async def test_only_a_crash_between_rare_checkpoints_leaves_a_node_behind(
    swarm, is_last, config, is_behind
):
    node, _ = resume(swarm, checkpoint(is_last=is_last), **config)
    assert node.state.catching_up.is_behind == is_behind


@virtual
async def test_a_node_waits_for_an_older_model_only_until_its_next_checkpoint(swarm):
    node, _ = resume(swarm, checkpoint(), checkpoint_every_s=1)
    node.state.catching_up.fall_behind()
    await asyncio.sleep(1.5)
    assert node.state.can_initiate()
