"""A scenario with real nodes: faults take effect, and the simulator predicts the result.

The run and its progress are measured in cycles, so a slow machine only takes longer.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfl.scenario.checks import figures, passed
from p2pfl.scenario.process_engine.stage import run_processes
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.trace import Floats, Presence, Progress, Trace
from p2pfl.storage.identity import IDENTITY, JOURNAL
from p2pfl.storage.journal import read
from tests.integration.nodes import PATIENCE_S

UP, PAUSED, DOWN = Presence.UP, Presence.PAUSED, Presence.DOWN
APART = 1.0, 4.0
SIDES = "n1, n2 | n3, n4"

SCENARIO = Scenario.model_validate(
    {
        "name": "test",
        "nodes": 4,
        "task": {"name": "digits-numpy", "partition": "iid"},
        "topology": "full",
        "duration": {"cycles": 100},  # of 0.1 s at least, so all events happen
        # every cycle has `steps_max` steps, however long they take
        "node": {"checkpoint_every_s": 0.5, "train": {"cycle_target_s": 1.0}},
        "measure": {"samples": 1000},
        # last, because a restart takes as long as the machine needs; the run waits for it
        "churn": {
            "events": [
                {"at": 8.0, "kill": ["n2", "n4"]},
                {"at": 9.0, "start": ["n2"]},
                {"at": 9.0, "start": ["n4"], "lost_state": True},
            ]
        },
        "faults": {
            "events": [
                {"at": 5.0, "until": 7.0, "pause": ["n3"]},
                {"at": APART[0], "until": APART[1], "partition": [["n1-n2"]]},
            ]
        },
        "expect": {"mean_accuracy": ">= 0.5", "deaths": "<= 0", "stall_s": "<= 8"},
    }
)


UNDER_WAY = SCENARIO.nodes * SCENARIO.node.gossip.max_in_flight


def identity(state_dir: Path) -> str:
    node: str = json.loads((state_dir / IDENTITY).read_text())["node"]
    return node


def never_falls(values: Floats) -> bool:
    """Whether what is known of each node only grows."""
    return all((np.diff(of_node[np.isfinite(of_node)]) >= 0).all() for of_node in values.T)


def test_faults_reach_real_nodes_and_appear_in_the_trace(tmp_path: Path) -> None:
    shown: list[Progress] = []
    seconds: dict[str, float] = {}
    zeros: list[float] = []

    def show(progress: Progress) -> None:
        shown.append(progress)
        if progress.has_begun:
            seconds[progress.message] = progress.seconds
            zeros.append(time.time() - progress.seconds)

    trace = asyncio.run(run_processes(SCENARIO, tmp_path, show))
    zero = min(zeros)

    def between(begin: float, end: float) -> Any:
        return (trace.times > begin) & (trace.times < end)

    # presence
    away = between(seconds["n2, n4 killed"], seconds["n2 started"] + 0.5)
    asleep = between(seconds["n3 frozen"], 7.0)
    assert away.any()
    assert asleep.any()
    assert (trace.presence[away][:, [1, 3]] == DOWN).all()
    assert (trace.presence[asleep][:, 2] == PAUSED).all()
    assert (trace.presence[:, 0] == UP).all()
    assert (trace.presence[-1] == UP).all()
    assert np.isnan(trace.accuracy[trace.presence != UP]).all()
    # measurements
    assert never_falls(trace.cycles)
    assert never_falls(trace.sent)
    assert (trace.cycles[0] <= 2).all(), "counted from time zero"
    assert (trace.cycles[-1] > 0).all()
    frozen = zero + seconds["n3 frozen"], zero + 7.0
    assert cycles_between(tmp_path / "n3", *frozen) <= 1 < cycles_between(tmp_path / "n1", *frozen)
    assert trace.outcomes["flow"] > 20
    assert trace.staleness.sum() > 20
    assert trace.stalls[2] < trace.stalls[0] + 1.5, "a pause that was done to it is no stall"
    assert np.isfinite(trace.distance[-1])
    assert sorted(trace.planned_links) == [(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3)]
    assert {end for link in trace.links for end in link} == {0, 1, 2, 3}
    assert [(mark.at, mark.kind, mark.nodes) for mark in trace.marks] == [
        (APART[0], "partition", ()),
        (5.0, "pause", (2,)),
        (8.0, "kill", (1, 3)),
        (9.0, "start", (1,)),
        (9.0, "start", (3,)),
    ]
    assert passed(trace), figures(trace)
    # state after the restarts
    assert [row["resumed"] for row in read(tmp_path / "n2" / JOURNAL, "started")] == [False, True]
    assert [row["resumed"] for row in read(tmp_path / "n4" / JOURNAL, "started")] == [False]
    assert identity(tmp_path / "n4") != identity(tmp_path / "n4.lost-1")
    # progress messages
    output = [one.message for one in shown if one.message]
    assert output[0] == "4 nodes start and look for each other"
    assert output.index("n3 frozen") < output.index("over: n3 frozen")
    assert any(one.startswith("n2 is back from its checkpoint") for one in output), output
    assert any(one.startswith("n4 began with an empty model") for one in output), output
    assert shown[-1].page.startswith("http://127.0.0.1:")
    assert shown[-1].done > 0.95
    cut, healed = (zero + at for text, at in seconds.items() if SIDES in text)
    nothing_crossed_while_they_were_apart(tmp_path, cut, zero + APART[1], healed)
    as_simulated(trace, simulate(SCENARIO))


def test_both_sides_of_a_partition_go_on_mixing(tmp_path: Path) -> None:
    """The partition lasts until they have, since at first their calls go to the other side too."""

    class HaveMixedError(Exception):
        pass

    cut = math.inf

    def show(progress: Progress) -> None:
        nonlocal cut
        if SIDES in progress.message:
            cut = time.time()
        elif cut < (now := time.time()):
            found = flows(tmp_path, *SCENARIO.names)
            across, *sides = (answered_between(rows, cut, now) for rows in found)
            assert across <= UNDER_WAY
            if (
                min(sides) > UNDER_WAY
                and sum(sides) > cycles_between(tmp_path / "n1", cut, now) / 3
            ):
                raise HaveMixedError

    apart = SCENARIO.model_dump(include={"name", "nodes", "task", "topology"}, exclude_unset=True)
    apart |= {"duration": {"seconds": PATIENCE_S}, "measure": {"samples": 200}}
    apart["faults"] = {"events": [{"at": APART[0], "partition": [["n1-n2"]]}]}
    with pytest.raises(HaveMixedError):
        asyncio.run(run_processes(Scenario.model_validate(apart), tmp_path, show))


def cycles_between(state_dir: Path, begin: float, end: float) -> int:
    return sum(begin < row["wall"] < end for row in read(state_dir / JOURNAL, "cycle"))


def flows(folder: Path, *names: str) -> tuple[list[Any], list[Any], list[Any]]:
    """The exchanges that took effect across the partition, and within each of its sides."""
    by_id = {identity(folder / name): name for name in names}
    across, left, right = [], [], []
    for name in names:
        for row in read(folder / name / JOURNAL, "exchanged"):
            if row["outcome"] == "flow" and row["peer"] in by_id:
                is_same = (by_id[row["peer"]] < "n3") == (name < "n3")
                ((left if name < "n3" else right) if is_same else across).append(row)
    return across, left, right


def answered_between(rows: list[Any], begin: float, end: float) -> int:
    return sum(row["role"] == "responder" and begin < row["wall"] < end for row in rows)


def nothing_crossed_while_they_were_apart(
    folder: Path, cut: float, due: float, healed: float
) -> None:
    """The partition was in force from `cut` until it was `due` to end, and gone when `healed`."""
    across, *_ = flows(folder, *SCENARIO.names, "n4.lost-1")
    assert answered_between(across, cut, due) <= UNDER_WAY
    asked = [row for row in across if row["role"] == "initiator" and row["wall"] < due]
    assert all(row["wall"] - row["seconds"] < cut + 0.5 for row in asked)
    joined = min(row["wall"] for row in across if row["wall"] > due)
    assert cycles_between(folder / "n1", healed, joined) <= 20


def as_simulated(real: Trace, virtual: Trace) -> None:
    """At equal cycles both learn as much, and an exchange costs as many bytes."""
    done = [np.nanmean(trace.cycles, axis=1) for trace in (real, virtual)]
    both = min(done[0][-1], done[1][-1])
    assert both >= 100
    late = [(cycles <= both) & (cycles >= 0.8 * both) for cycles in done]
    # without n4, which may still show its empty model; the caller checks that it catches up
    found = [
        np.nanmean(trace.accuracy[when][:, :3])
        for trace, when in zip((real, virtual), late, strict=True)
    ]
    assert found[0] == pytest.approx(found[1], abs=0.04)
    sent = [np.nansum(trace.sent[-1]) / trace.outcomes["flow"] for trace in (real, virtual)]
    assert sent[1] == pytest.approx(sent[0], rel=0.25), "bytes of an exchange, predicted and real"
