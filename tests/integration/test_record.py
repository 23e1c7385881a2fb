"""Three real nodes, one of them killed and started again: the scenario says what happened."""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from p2pfl.cli.record import record
from p2pfl.core.events import Cycle, Exchanged, Started
from p2pfl.scenario.engine.churn import step_times
from p2pfl.scenario.load import load
from p2pfl.scenario.record.estimation import TOGETHER_S
from p2pfl.storage.identity import JOURNAL
from p2pfl.storage.journal import read
from tests.integration.nodes import Nodes, mixed, until_all

STEP_S = 0.01
LIVE_S, AWAY_S = 3.0, 1.5


async def test_a_recorded_scenario_matches_the_real_run(nodes: Nodes, tmp_path: Path) -> None:
    options = ("--partition", "dirichlet:0.1", "--set", "checkpoint_every_s=1")
    options += ("--set", f"step_s={STEP_S}", "--set", "train.steps_max=8", "--codec", "float16")
    three = [
        nodes.start(name, "--shard", f"{at}/3", *options)
        for at, name in enumerate(("anna", "boris", "chloe"), start=1)
    ]
    boris = three[1]
    await until_all(three, lambda now: mixed(now) > 5)
    running_at = time.time()
    await boris.until(lambda _: (boris.state_dir / JOURNAL).exists())
    for _ in range(2):  # what is written first may have happened before
        known = len(boris.events(Cycle))
        await boris.until(lambda _, known=known: len(boris.events(Cycle)) > known)
    await boris.kill()
    killed = time.time()
    await asyncio.sleep(AWAY_S)
    boris.start()
    await boris.until(lambda now: mixed(now) > 5)
    await asyncio.sleep(LIVE_S)

    # nobody has ended: journals are read while they are written
    arguments = [str(node.state_dir) for node in three]
    written = max(read(node.state_dir / JOURNAL, "cycle")[-1]["wall"] for node in three)
    before = [len(node.events(Cycle)) for node in three]
    arguments += ["--out", str(tmp_path), "--name", "again", "--partition", "dirichlet:0.1"]
    result = CliRunner().invoke(record, [*arguments, "--json"])
    assert result.exception is None, result.output
    summary = json.loads(result.output)
    scenario = load(str(tmp_path / "again.toml"))
    starts = [event.resumed for event in boris.events(Started)]
    assert starts == [False, True]

    zero = summary["zero"]
    assert scenario.nodes == 3
    assert scenario.task.name == "digits-numpy"
    assert written - zero - 0.01 < (scenario.duration.seconds or 0.0) <= time.time() - zero
    # on a busy machine a node may come up late, and the scenario must say that too
    began = [read(node.state_dir / JOURNAL, "started")[0]["wall"] - zero for node in three]
    assert min(began) == 0
    late = {f"n{n}": round(at, 3) for n, at in enumerate(began, start=1) if at >= TOGETHER_S}
    *joins, death, birth = scenario.churn.events
    assert sorted((e.start, e.at) for e in joins) == [((name,), at) for name, at in late.items()]
    assert list(scenario.churn.absent or ()) == list(late)
    assert (death.kill, birth.start) == (("n2",), ("n2",))
    assert running_at - zero < death.at <= killed - zero
    assert birth.at > killed + AWAY_S - zero
    assert scenario.faults.events == ()

    # a busy machine is slower than it was told to be, and the scenario must say so
    cycles = [node.events(Cycle) for node in three]
    measured = [np.median([c.seconds / c.steps for c in of]) for of in cycles]
    steps = step_times(scenario.compute, scenario.names, np.random.default_rng(0))
    assert steps == pytest.approx(measured, rel=0.3)
    assert min(steps) > 0.99 * STEP_S
    assert scenario.node.train.steps_max == max(c.steps for of in cycles for c in of) <= 8
    assert scenario.node.train.cycle_min_s > 0.09
    assert scenario.node.gossip.codec == "float16"
    initiated = [e for node in three for e in node.events(Exchanged) if e.role == "initiator"]
    trips = [e.seconds for e in initiated if e.outcome == "flow"]
    assert 0 < scenario.network.latency_s < np.median(trips) / 2
    for node, seen, least in zip(three, summary["nodes"], before, strict=True):
        assert seen["node"] == [node.id]
        assert least <= seen["cycles"] <= len(node.events(Cycle))
        outcomes = Counter(e.outcome for e in node.events(Exchanged) if e.role == "initiator")
        assert 5 < seen["exchanges"] <= outcomes.total()
        assert seen["losses"] <= outcomes["timeout"]
    assert [away["how"] for away in summary["nodes"][1]["absences"]] == ["crashed"]
