"""The examples in docs/extending.md work as written."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from p2pfl.core import aggregation, topology
from p2pfl.core.codecs import codecs
from p2pfl.core.exchange import staleness_rules, weighting
from p2pfl.core.replication.kinds import KINDS
from p2pfl.core.topology_analysis import adjacency, diameter, ids
from p2pfl.node.exchange import partners
from p2pfl.scenario.spec import FAULTS, Scenario
from p2pfl.sim import attacks
from tests.docs.playing import Session
from tests.docs.reading import ROOT, Cell, blocks, steps
from tests.node.swarm import Quadratic, Swarm, virtual
from tests.sim.sites import Sites, until
from tests.sim.test_attacks import ran

PAGE = "docs/extending.md"
REGISTRIES: tuple[dict[str, Any], ...] = (
    aggregation.RULES,
    topology.RULES,
    weighting.RULES,
    staleness_rules.RULES,
    partners.RULES,
    codecs.CODECS,
    attacks.ATTACKS,
    FAULTS,
    KINDS,
)


@pytest.fixture(autouse=True)
def examples() -> Iterator[dict[str, Any]]:
    """Run the examples, give the names that they define, and forget them afterwards."""
    defined: dict[str, Any] = {}
    text = (ROOT / PAGE).read_text(encoding="utf-8")
    before = [set(registry) for registry in REGISTRIES]
    for block in blocks(text):
        if block.language == "python" and not block.content.startswith("#"):
            exec(compile(block.content, PAGE, "exec"), names := {})
            defined |= names
    yield defined
    for registry, known in zip(REGISTRIES, before, strict=True):
        for name in registry.keys() - known:
            del registry[name]


def test_the_aggregation_rule_stays_with_the_honest_majority() -> None:
    models = np.float32([[1, 1], [2, 2], [3.5, 3.5], [1e9, 2], [2, -1e9]])
    mean = aggregation.aggregate("mean-around-median", models[0], models[1:], f=2)
    assert mean == pytest.approx([5 / 3, 5 / 3])
    with pytest.raises(ValueError, match="needs at least 5"):
        aggregation.aggregate("mean-around-median", models[0], models[2:], f=2)


@pytest.mark.parametrize("n", [1, 2, 7, 40])
def test_the_topology_rule_is_symmetric_and_connected(n: int) -> None:
    for text in ("tree", "tree-3"):
        links = adjacency(topology.parse_rule(text), ids(n))
        assert np.array_equal(links, links.T)
        assert np.isfinite(diameter(links))


@pytest.mark.extended
def test_the_example_fault_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Session(PAGE, tmp_path, monkeypatch) as session:
        for step in steps(PAGE):
            if not isinstance(step, Cell):
                session.play(step)
    assert FAULTS["update"].until == "must"


def test_the_codec_keeps_two_digits_at_any_magnitude_and_detects_infinity() -> None:
    rng = np.random.default_rng(0)
    x = np.float32(10.0) ** np.linspace(-37, 38, 300, dtype=np.float32)
    sent = codecs.encode("bfloat16", x, rng)
    assert sent.nbytes == x.nbytes // 2
    np.testing.assert_allclose(sent.values(), x, rtol=1 / 128)
    finite = codecs.CODECS["bfloat16"].finite
    assert finite(sent.data)
    x[7] = np.inf
    assert not finite(codecs.encode("bfloat16", x, rng).data)


def test_a_document_of_the_new_kind_arrives_signed_and_an_invalid_one_is_skipped(
    examples: dict[str, Any], tmp_path: Path
) -> None:
    sites = Sites(tmp_path)
    east, west, north = hosts = [sites.add(name) for name in ("east", "west", "north")]

    async def script() -> None:
        sites.start()
        await until(lambda: all(host.node for host in hosts))
        examples["publish_contact"](east.node, "data@east.example")
        examples["publish_contact"](west.node, "x" * 101)
        store = north.node.documents.store
        await until(lambda: len(store.named(examples["CONTACT"])) == 2)
        assert examples["contacts"](north.node) == {east.node.id: "data@east.example"}
        assert store.named(examples["CONTACT"])[east.node.id].proof

    sites.play(script)


@pytest.mark.extended
def test_a_scenario_can_name_the_attack_and_it_pulls_honest_models_towards_zero() -> None:
    norms = [
        np.linalg.norm(np.mean([node.state.x for node in run.honest], axis=0))
        for run in (ran(attack, duration={"seconds": 4.0}) for attack in ("none", "nothing-learnt"))
    ]
    assert norms[1] < 0.8 * norms[0]


@pytest.mark.extended
def test_gradient_tracking_reaches_the_common_optimum_at_a_constant_rate(
    examples: dict[str, Any],
) -> None:
    rng = np.random.default_rng(0)
    data = rng.standard_normal((60, 3), np.float32), rng.standard_normal(60, np.float32)
    task = SimpleNamespace(
        model=dict, train_data=data, test_data=data, learner=examples["Tracking"]
    )
    scenario = Scenario(nodes=3, task=task, node={"preset": "ad-psgd"}, duration={"seconds": 1.2})
    trace = scenario.run().trace
    assert trace.distance[-1] < 1e-3
    assert trace.models["n1"]["w"] == pytest.approx(np.linalg.lstsq(*data, rcond=None)[0], abs=1e-3)


@virtual
async def test_registering_the_codec_and_the_mixing_rule_is_enough_to_use_them(
    swarm: Swarm,
) -> None:
    gossip = {"codec": "bfloat16", "mixing_rule": "by-degree", "staleness_rule": "halving"}
    gossip["partner_rule"] = "in-turn"
    for name in ("a1", "b2"):
        node = swarm.start(name, Quadratic(np.ones(9, np.float32)), gossip=gossip)
    await asyncio.sleep(5)
    assert node.recorder.counters.initiator["flow"] > 0
