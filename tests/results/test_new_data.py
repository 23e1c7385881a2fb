"""Which model is the result when data arrive while a member is away; in virtual time."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.results.provenance import Provenance, Score, choose
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import build_learner
from p2pfl.learning.task.task_loader import task_in_memory
from p2pfl.node.status import describe
from tests.node.swarm import virtual
from tests.results.test_keeper import PACE, start

X, Y = digits().train
OLD, NINES = np.flatnonzero(Y < 9), np.flatnonzero(Y == 9)
ALL = {"a": "a", "b": "b"}


def learner(rows):
    task = SimpleNamespace(
        model=MLP(64, 10),
        train_data=lambda: (X[rows], Y[rows]),
        test_data=(X[OLD[:50]], Y[OLD[:50]]),
        reload_every_s=1,
    )
    return build_learner(task_in_memory(task), swarm="default", seed=0)


def recall(node):
    weights = node.layout.views(node.result().weights)
    return np.mean(MLP(64, 10).outputs(weights, X[NINES]).argmax(1) == 9)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["arrive", "arrive while off", "expire"])
@virtual
async def test_only_new_data_end_the_wait_for_an_absent_member(swarm, tmp_path, change):
    rows = {name: list(OLD[at::3]) for at, name in enumerate(["a1", "b2", "c3"])}
    _, peer, _ = (start(swarm, tmp_path, name, learner(rows[name]), seal=True) for name in rows)
    await asyncio.sleep(10)
    await swarm.stop("c3")
    await asyncio.sleep(2)
    assert peer.result(sealed=False).name == "shared"
    if change == "arrive while off":
        await swarm.stop("a1")
        start(swarm, tmp_path, "a1", learner([*rows["a1"], *NINES]), incarnation=2, seal=True)
    else:
        rows["a1"][-9:] = NINES if change == "arrive" else []
    await asyncio.sleep(10)
    if change == "expire":
        assert peer.result(sealed=False).name == "shared"
        return
    assert recall(peer) > 0.7
    await swarm.stop("b2")
    assert recall(start(swarm, tmp_path, "b2", learner(rows["b2"]), incarnation=2)) > 0.7


@pytest.mark.slow
@virtual
async def test_an_empty_member_holds_up_no_seal_and_signs_once_it_has_samples(swarm, tmp_path):
    rows = {"a1": [], "b2": OLD[::2], "c3": OLD[1::2]}
    empty, peer, _ = (start(swarm, tmp_path, name, learner(rows[name]), seal=True) for name in rows)
    await asyncio.sleep(12)
    assert describe(empty)["state"] == "no data"
    assert signers(peer) == {"b2", "c3"}
    rows["a1"] += [*NINES, *OLD[:99]]
    await asyncio.sleep(15)
    assert signers(peer) == set(rows)
    assert recall(peer) > 0.7


def signers(node):
    return {site.name for site in node.keeper.sealed.provenance.sealed.seal.candidate.sites}


@pytest.mark.slow
@virtual
async def test_new_data_wake_a_resting_swarm(swarm, monkeypatch):
    monkeypatch.setattr("p2pfl.core.update.rest.QUIET_S", 4.0)
    rows = list(OLD)
    nodes = swarm.start("a1", learner(rows), train=PACE), swarm.start("b2", learner([]))
    await asyncio.sleep(1)
    nodes[0].rest.is_learning = False
    await asyncio.sleep(20)
    assert describe(nodes[0])["state"] == "resting"
    rows += list(NINES)
    await asyncio.sleep(2)
    assert describe(nodes[0])["state"] == "training"
    await asyncio.sleep(8)
    assert recall(nodes[1]) > 0.7


@pytest.mark.parametrize(
    ("data_age", "accuracy", "has_all_classes", "name"),
    [
        (6000, 0.9, True, "mean"),
        (4900, 0.9, True, "mean"),
        (1000, 0.9, True, "shared"),
        (6000, 0.7, True, "shared"),
        (6000, 0.7, False, "mean"),
    ],
)
def test_a_kept_model_stays_if_it_knows_the_data_or_is_proven_better(
    data_age, accuracy, has_all_classes, name
):
    kept, now = (Score(one, 1.0, 500, has_all_classes=has_all_classes) for one in (0.9, accuracy))
    latest = Provenance(2.0, 7000, ALL, 2000, now, has_mean=True, new_data_age=data_age)
    assert choose(latest, Provenance(1.0, 5000, ALL, 0, kept), None, None).name == name
