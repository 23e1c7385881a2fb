"""The status JSON and status gossip between whole nodes."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

from p2pfl.core.exchange.mixing import consensus_distance
from p2pfl.core.parameters import Entry, Layout, Vector
from p2pfl.core.wire.messages import Probe, Rumour, Status
from p2pfl.node import Node
from p2pfl.ports import Evaluation, Learner, Update
from tests.node.swarm import TARGET, Quadratic, Swarm, virtual

INVENTED = "f" * 8


def members_of(node: Node) -> dict[str, Any]:
    return {one["node"]: one for one in node.responder.status()["members"]}


@pytest.mark.extended
@virtual
async def test_the_status_distinguishes_verified_from_unverified_members(swarm: Swarm) -> None:
    node = swarm.start("1", Quadratic(TARGET))
    other = swarm.start("2", Quadratic(TARGET))
    await asyncio.sleep(5)
    rumour = Rumour(INVENTED, ("10.9.9.9:1",), Status.ALIVE, 1)
    node.recorder.members(node.members.on_rumours((rumour,), other.id, node.clock()))
    await asyncio.sleep(1)
    members = members_of(node)
    assert set(members) == {other.id, INVENTED}
    assert members[other.id]["is_met"]
    assert not members[INVENTED]["is_met"]
    # being declared dead does not verify it
    await asyncio.sleep(60)
    members = members_of(node)
    assert members[INVENTED]["status"] == "dead"
    assert not members[INVENTED]["is_met"]


@virtual
async def test_a_member_that_left_is_distinguished_from_one_that_fell_silent(swarm: Swarm) -> None:
    node = swarm.start("1", Quadratic(TARGET))
    stopped, killed = (swarm.start(name, Quadratic(TARGET)) for name in "23")
    await asyncio.sleep(5)
    members = members_of(node)
    assert not any(one["left"] for one in members.values())
    await swarm.stop("2")
    await crash(swarm, "3")
    await asyncio.sleep(60)
    members = members_of(node)
    assert {one["status"] for one in members.values()} == {"dead"}
    assert members[stopped.id]["left"]
    assert not members[killed.id]["left"]


CHEAP: dict[str, Any] = {"train": {"cycle_min_s": 0.5, "steps_max": 1}}


@dataclass
class FixedScore(Learner):
    """A model that never changes, and is as good as the test says."""

    accuracy: float | None
    loss: float = 1.0

    @property
    def layout(self) -> Layout:
        return Layout((Entry("w", (40,)),))

    def initial(self) -> Vector:
        return np.zeros(40, np.float32)

    def step(self, weights: Vector, steps: int, drift: Vector | None) -> Update:
        return Update(np.zeros_like(weights), steps, self.loss, 0.1)

    def evaluate(self, weights: Vector) -> Evaluation:
        return Evaluation(self.loss, self.accuracy, 1)


def status(swarm: Swarm, name: str) -> dict[str, Any]:
    found = swarm.nodes[name].responder.status()
    json.dumps(found, allow_nan=False)
    return found


def summary_error(swarm: Swarm, learners: dict[str, FixedScore]) -> str:
    """Describe the first wrong swarm summary; empty if all nodes have the correct one."""
    accuracy = np.sort([learner.accuracy for learner in learners.values()])
    shares = np.histogram(accuracy, 20, (0, 1))[0] / len(accuracy)
    expected = {
        "count": len(learners),
        "reporting": 1.0,
        "mean_accuracy": accuracy.mean(),
        "worst_tenth_accuracy": accuracy[: max(1, round(len(accuracy) / 10))].mean(),
        "mean_loss": np.mean([learner.loss for learner in learners.values()]),
    }
    for name in learners:
        found = status(swarm, name)["overall"]
        wrong = [key for key, value in expected.items() if found[key] != pytest.approx(value)]
        if wrong or found["histogram"]["share"] != pytest.approx(shares):
            return f"{name}: {wrong}, {found}, expected {expected}"
    return ""


async def crash(swarm: Swarm, name: str) -> None:
    """It is gone at once: what it sends during shutdown is lost."""
    swarm.nodes[name].transport.is_unplugged = True
    await swarm.stop(name)


async def until_summaries_correct(
    swarm: Swarm, learners: dict[str, FixedScore], within_s: float
) -> None:
    """Wait until everybody's estimates are right, and stay so."""
    began, streak = asyncio.get_running_loop().time(), 0
    while streak < 10:
        await asyncio.sleep(1)
        wrong = summary_error(swarm, learners)
        streak = 0 if wrong else streak + 1
        assert asyncio.get_running_loop().time() - began < within_s, wrong


async def check_summaries_under_churn(swarm: Swarm, count: int) -> None:
    names = [f"{place:02x}" for place in range(1, count + 1)]
    rng = np.random.default_rng(3)
    accuracy = [0.11, 0.22, *rng.uniform(0.3, 0.99, count - 2)]
    learners = {
        name: FixedScore(float(one), float(rng.uniform(0.1, 3)))
        for name, one in zip(names, accuracy, strict=True)
    }
    for name in names:
        swarm.start(name, learners[name], **CHEAP)
    await until_summaries_correct(swarm, learners, 45)
    # they crash: no leave is announced; the smallest id and the worst are among them
    for name in names[:2] + names[10:13]:
        await crash(swarm, name)
        del learners[name]
    for place in range(3):
        learners[f"0{place}aa"] = FixedScore(0.06 + 0.15 * place, 5.0)
        swarm.start(f"0{place}aa", learners[f"0{place}aa"], **CHEAP)
    await until_summaries_correct(swarm, learners, 60)


@pytest.mark.extended
@virtual(loss_probability=0.2, duplicate_probability=0.1)
async def test_all_summaries_become_correct_under_loss_duplicates_and_churn(swarm: Swarm) -> None:
    await check_summaries_under_churn(swarm, 13)


@pytest.mark.extended
@virtual
async def test_the_consensus_distance_is_estimated_from_sketches(swarm: Swarm) -> None:
    rng = np.random.default_rng(8)
    learners = [
        Quadratic(target) for target in rng.normal(size=(12, 400), scale=2).astype(np.float32)
    ]
    for place, learner in enumerate(learners):
        swarm.start(f"{place:02x}", learner, train={"cycle_min_s": 0.5, "momentum": 0.0})
    await asyncio.sleep(15.999 - asyncio.get_running_loop().time())
    exact: list[float] = []
    ratios = []
    for moment in range(10):
        # all sketch every four seconds, and then compare the sketches of the time before
        exact.append(consensus_distance(np.stack(swarm.vectors())))
        await asyncio.sleep(4)
        found = [status(swarm, name)["overall"]["consensus_distance"] for name in ("00", "05")]
        if moment:
            ratios.append(np.array(found) / exact[-2])
    assert 0.85 < np.mean(ratios) < 1.15, "sketches of one swarm share their error"
    assert np.std(ratios) < 0.1


# --- node statuses -------------------------------------------------------------------------------


@pytest.mark.extended
@virtual
async def test_every_status_reaches_every_node_with_its_age(swarm: Swarm) -> None:
    learners = {f"{place:02x}": FixedScore(place / 20, 1.0 + place) for place in range(14)}
    for name, learner in learners.items():
        # a ring: most never exchange a model with most others
        swarm.start(name, learner, topology="ring", **CHEAP)
    await asyncio.sleep(30)
    swarm.nodes["03"].throttle.throttled.append("training paused until 07:00")
    await asyncio.sleep(12)
    for name, node in swarm.nodes.items():
        reports = {report["name"]: report for report in node.responder.status()["reports"]}
        assert set(reports) == set(learners) - {name}
        for other, report in reports.items():
            theirs = swarm.nodes[other]
            assert report["node"] == theirs.id
            assert report["accuracy"] == learners[other].accuracy
            assert report["loss"] == learners[other].loss
            assert report["state"] == ("throttled" if other == "03" else "training")
            assert report["throttled"] == "; ".join(theirs.throttle.throttled)
            assert 0 <= report["told_ago_s"] < 8
            # the values match the stated age of the status
            own_steps_ago = theirs.state.own_steps - report["own_steps"]
            assert abs(own_steps_ago - report["told_ago_s"] / 0.5) <= 3
            assert theirs.progress.cycles - report["cycles"] == own_steps_ago
            assert 1 <= len(report["recent"]) <= 3
            for recent in report["recent"]:
                assert abs(int(recent["peer"], 16) - int(other, 16)) in (1, 13)
                assert recent["ago_s"] >= report["told_ago_s"]


@pytest.mark.extended
@virtual
async def test_a_restart_replaces_a_status_and_a_crash_keeps_it(swarm: Swarm) -> None:
    for name in ("0a", "0b", "0c"):
        swarm.start(name, FixedScore(0.5), **CHEAP)
    await asyncio.sleep(20)
    await crash(swarm, "0c")
    await asyncio.sleep(1)
    swarm.start("0c", FixedScore(0.75), incarnation=2, **CHEAP)
    await asyncio.sleep(8)
    for name in ("0a", "0b"):
        (report,) = [r for r in status(swarm, name)["reports"] if r["name"] == "0c"]
        assert (report["incarnation"], report["accuracy"]) == (2, 0.75)
        assert report["number"] < 12
    await crash(swarm, "0c")
    await asyncio.sleep(60)
    for name in ("0a", "0b"):
        (report,) = [r for r in status(swarm, name)["reports"] if r["name"] == "0c"]
        assert report["told_ago_s"] > 50, "the status of a dead node keeps ageing"
        assert status(swarm, name)["overall"]["count"] == 2


@pytest.mark.extended
@virtual
async def test_the_status_has_the_summary_and_staleness_histogram_as_plain_json(
    swarm: Swarm,
) -> None:
    for place, name in enumerate(("0a", "0b", "0c")):
        swarm.start(name, FixedScore(0.32 + 0.3 * place), **CHEAP)
    await asyncio.sleep(30)
    found = status(swarm, "0b")
    assert found["overall"]["count"] == pytest.approx(3)
    assert found["overall"]["reporting"] == pytest.approx(1)
    assert found["overall"]["mean_accuracy"] == pytest.approx(0.62)
    assert found["overall"]["worst_tenth_accuracy"] == pytest.approx(0.32)
    assert found["overall"]["consensus_distance"] == pytest.approx(0, abs=1e-4)
    histogram = found["overall"]["histogram"]
    assert histogram["edges"] == [place / 20 for place in range(21)]
    assert histogram["share"][6] == pytest.approx(1 / 3)
    assert len(histogram["share"]) == 20
    staleness = found["staleness_histogram"]
    assert staleness["edges"] == [0.0, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, None]
    assert len(staleness["counts"]) == 9
    assert sum(staleness["counts"]) > 20
    assert found["throttled"] == []


# --- disabled ------------------------------------------------------------------------------------


@pytest.mark.extended
@virtual
async def test_disabled_status_is_neither_sent_nor_stored(swarm: Swarm) -> None:
    off = {**CHEAP, "status": {"enabled": False}}
    quiet = swarm.start("0b", FixedScore(0.5), **off)
    swarm.start("0a", FixedScore(0.3), **CHEAP)
    swarm.start("0c", FixedScore(0.7), **CHEAP)
    await asyncio.sleep(20)
    packet = quiet.rpc.packet(Probe(), to="0000000a")
    assert packet.statuses == ()
    found = status(swarm, "0b")
    assert (found["reports"], found["overall"]) == ([], None)
    # the others do without it
    for name in ("0a", "0c"):
        assert status(swarm, name)["overall"]["count"] == 2
        assert status(swarm, name)["overall"]["mean_accuracy"] == pytest.approx(0.5)
        (report,) = status(swarm, name)["reports"]
        assert report["name"] != "0b"


@virtual
async def test_a_node_whose_exchanges_all_fail_says_that_it_is_not_mixing(swarm, monkeypatch):
    nodes = [swarm.start(name, Quadratic(TARGET)) for name in "12"]
    await asyncio.sleep(2)
    for node in nodes:
        monkeypatch.setattr(node.state, "max_reply_weight", lambda: 0.0)
    await asyncio.sleep(35)
    assert nodes[0].responder.status()["state"] == "not mixing"
    monkeypatch.undo()
    await asyncio.sleep(2)
    assert nodes[0].responder.status()["state"] == "training"


@pytest.mark.parametrize(
    ("count", "name"),
    [(1000, "recall"), (20_000, "鳥" * 9), (2, "x" * 10**6)],
    ids=["all", "many", "long"],
)
@virtual
async def test_the_status_is_bounded_and_says_how_many_metrics_it_leaves_out(swarm, count, name):
    metrics = {f"{name} {number}": -1 / 3e100 for number in range(count)}
    learner = Quadratic(TARGET)
    learner.evaluate = lambda weights: Evaluation(1.0, 0.5, 10, metrics)
    node = swarm.start("1", learner)
    await asyncio.sleep(1)
    node.progress.warnings += [f"{number} {'w' * 5000}" for number in range(120)]
    status = node.responder.status()
    assert json.dumps(status).startswith('{"name":'), "clients know a large status by this"
    assert len(json.dumps(status)) < 2**20
    assert list(status["metrics"]) == list(metrics)[: count - status["metrics_left_out"]]
    assert (status["metrics_left_out"] == 0) == (count == 1000)
    assert status["warnings"][-1].endswith("more warnings are left out")
    if count != 1000:
        assert f"leaves out {status['metrics_left_out']:,}" in status["warnings"][0]
    assert status["test"].endswith(f"and {count - 20:,} more") == (count > 20)
