"""Which model is the result when data arrive while a member is away; in virtual time."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.build.serving import Serving
from p2pfl.core.durations import CostPause
from p2pfl.core.results.provenance import Provenance, choose
from p2pfl.core.results.score import Score
from p2pfl.learning.datasets import digits
from p2pfl.learning.no_data import NoData, opaque_layout
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import build_learner
from p2pfl.learning.task.task_loader import task_in_memory
from p2pfl.node.status import describe
from tests.node.swarm import virtual
from tests.results.test_keeper import PACE, start

X, Y = digits().train
OLD, NINES = np.flatnonzero(Y < 9), np.flatnonzero(Y == 9)
UNKEPT = {"keep_classes": False}
ALL = {"a": "a", "b": "b"}


def learner(rows, **names):
    task = SimpleNamespace(
        model=MLP(64, 10),
        train_data=lambda: (X[rows], Y[rows]),
        test_data=(X[OLD[:50]], Y[OLD[:50]]),
        reload_every_s=1,
        **names,
    )
    return build_learner(replace(task_in_memory(task), is_embedded=True), swarm="default", seed=0)


def recall(node):
    weights = node.layout.views(node.result().weights)
    return np.mean(MLP(64, 10).outputs(weights, X[NINES]).argmax(1) == 9)


@pytest.mark.extended
@pytest.mark.parametrize("change", ["arrive", "arrive while off", "expire"])
@virtual
async def test_only_new_data_end_the_wait_for_an_absent_member(swarm, tmp_path, change):
    rows = {name: list(OLD[at::3]) for at, name in enumerate(["a1", "b2", "c3"])}
    options = {"seal": True, "train": PACE | UNKEPT}
    _, peer, _ = (start(swarm, tmp_path, name, learner(rows[name]), **options) for name in rows)
    await asyncio.sleep(10)
    await swarm.stop("c3")
    await asyncio.sleep(2)
    assert peer.result(sealed=False).name == "shared"
    if change == "arrive while off":
        await swarm.stop("a1")
        start(swarm, tmp_path, "a1", learner([*rows["a1"], *NINES]), incarnation=2, **options)
    else:
        rows["a1"][-9:] = NINES if change == "arrive" else []
    await asyncio.sleep(10)
    if change == "expire":
        assert peer.result(sealed=False).name == "shared"
        return
    assert recall(peer) > 0.7
    await swarm.stop("b2")
    assert recall(start(swarm, tmp_path, "b2", learner(rows["b2"]), incarnation=2)) > 0.7


@pytest.mark.extended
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


@pytest.mark.extended
@pytest.mark.parametrize(
    ("members", "has_relay"), [pytest.param(12, False, marks=pytest.mark.extended), (4, True)]
)
@virtual
async def test_all_members_come_to_serve_new_data(swarm, tmp_path, members, has_relay):
    def behind_nat(transport):
        transport.site = transport.address
        return transport

    options = {"train": {"cycle_min_s": 0.5, "evaluate_every_s": 100.0} | UNKEPT}
    if has_relay:
        layout = learner(OLD).layout
        swarm.start("ff", NoData(opaque_layout(layout.digest, layout.size)))
        options["around"] = behind_nat
    rows = {f"a{at:x}": list(OLD[at::members]) for at in range(members)}
    _, _, *others = (start(swarm, tmp_path, name, learner(rows[name]), **options) for name in rows)
    await asyncio.sleep(10)
    for name in ("a0", "a1"):  # the swarm would not wait for one of twelve
        await swarm.stop(name)
    await asyncio.sleep(6)
    assert {node.result().name for node in others} == {"shared"}
    rows["a2"] += list(NINES)
    await asyncio.sleep(12)
    assert {node.result().name for node in others} == {"mean"}
    await asyncio.sleep(4)  # one member's class needs more exchanges to reach them all
    assert min(map(recall, others)) > 0.7


@pytest.mark.slow
@virtual
async def test_a_paused_member_of_a_run_by_epochs_serves_each_update(swarm, tmp_path):
    rows = {"a1": OLD[:200], "b2": OLD[200:]}
    options = {"seal": True, "stop": {"members": 2}}
    paused, peer = (
        start(swarm, tmp_path, name, learner(rows[name], epochs=10), **options) for name in rows
    )
    serving = Serving(paused)
    serving._pause = CostPause(0)
    paused.throttle.is_held = True
    async with asyncio.timeout(100):
        while len(swarm.ended) < 2:
            await asyncio.sleep(0.05)
            served = serving.model("latest", has_stopped=False)
            expected = MLP(64, 10).outputs(paused.layout.views(paused.state.x), X[:3])
            np.testing.assert_array_equal(served.predict(X[:3]), expected)
    assert paused.state.own_steps == 0 < served.age
    np.testing.assert_array_equal(paused.result().weights, peer.result().weights)


@pytest.mark.slow
@virtual
async def test_a_run_by_epochs_says_that_its_plan_ignores_new_rows(swarm, tmp_path, caplog):
    rows = list(OLD)
    node = start(swarm, tmp_path, "a1", learner(rows, epochs=1000), seal=True)
    for more in (NINES[:50], NINES[50:]):
        rows += list(more)
        await asyncio.sleep(2)
    assert describe(node)["rows"] == len(Y)
    assert caplog.text.count("keeps the length of an epoch") == 1
