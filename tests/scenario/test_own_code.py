"""Code of the user's neither fails nor is ignored in silence."""

import asyncio
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pfl.core import aggregation, topology
from p2pfl.core.codecs import CODECS
from p2pfl.core.exchange import staleness_rules, weighting
from p2pfl.errors import RuleError
from p2pfl.node.exchange import partners
from p2pfl.node.status import describe
from p2pfl.scenario.engine.injectors import INJECTORS, fault
from p2pfl.scenario.spec import FAULTS, FaultKind
from p2pfl.sim.attacks import ATTACKS, Attack
from tests.core.world import gossip_state
from tests.node.swarm import Quadratic, virtual
from tests.scenario.test_research import ROOT, small


@pytest.fixture(autouse=True)
def forgotten():
    yield
    modules = aggregation, topology, staleness_rules, weighting, partners
    for registry in (*(module.RULES for module in modules), CODECS, ATTACKS, FAULTS, INJECTORS):
        registry.pop("own", None)


def gossip(key, **more):
    return {"node": {"gossip": {key: "own", **more}}}


def codec(name):
    return lambda function: CODECS.add("own", replace(CODECS["float16"], **{name: function}))


KINDS = {
    "mixing rule": (weighting.rule("own"), gossip("mixing_rule")),
    "staleness rule": (staleness_rules.rule("own"), gossip("staleness_rule")),
    "partner rule": (partners.rule("own"), gossip("partner_rule")),
    "topology": (topology.rule("own"), {"topology": "own"}),
    "aggregation rule": (
        aggregation.rule("own", min_models=lambda f: 2),
        {"node": {"fault_model": "byzantine", "robust": {"rule": "own"}}},
    ),
    "codec/decode": (codec("decode"), gossip("codec")),
    "codec/finite": (codec("finite"), gossip("codec")),
    "codec/encode": (codec("encode"), gossip("codec")),
    "attack": (
        lambda function: ATTACKS.update(own=Attack(forge=function)),
        {"adversary": {"attack": "own"}},
    ),
    "fault": (
        lambda function: fault("own", FaultKind("fails", "{0} fail"))(function),
        {"faults": {"events": [{"at": 0.1, "own": "n1"}]}},
    ),
}


def failure(kind, function):
    register, keys = KINDS[kind]
    register(function)
    try:
        return " ".join(small(**keys).run().trace.deaths.values())
    except RuleError as error:
        return str(error)


@pytest.mark.parametrize("kind", KINDS)
def test_a_function_that_raises_is_named_with_its_line(kind, caplog):
    named = f"your {kind.partition('/')[0]} 'own' raised ZeroDivisionError in {Path(__file__).name}"
    assert named in failure(kind, lambda *_: 1 / 0)
    assert "p2pfl bug" not in caplog.text


@pytest.mark.parametrize("kind", list(KINDS)[:7])
def test_an_unusable_result_is_named(kind):
    result = None if kind == "codec/finite" else -2.0
    assert f"your {kind.partition('/')[0]} 'own'" in failure(kind, lambda *_: result)


def test_a_rule_in_a_file_that_p2pfl_runs_is_the_users(tmp_path):
    (code := tmp_path / "rules.py").write_text(
        "from p2pfl.core.exchange.weighting import rule\nrule('own')(lambda meeting: {}[1])"
    )
    with pytest.raises(RuleError, match=r"KeyError in rules\.py, line 2"):
        small(code=str(code), **gossip("mixing_rule")).run()


@pytest.mark.parametrize("has_mixed", [False, True])
@virtual
async def test_a_failing_mixing_rule_shows_and_stops_no_node(swarm, has_mixed):
    """The simulated network ends a run at any exception, so the failures are recorded here."""
    for name in ("a1", "b2")[: 1 + has_mixed]:
        node = swarm.start(name, Quadratic(np.ones(9, np.float32)))
    await asyncio.sleep(1)
    weighting.rule("own")(lambda meeting: 1 / 0)
    with pytest.raises(RuleError) as raised:
        gossip_state(np.ones(9, np.float32), mixing_rule="own")._mixing_rule(None)
    for _ in range(3):
        node.recorder.bug("a reply", raised.value)
    status = describe(node)
    assert (status["faults"], status["warnings"]) == ({"rule": 3}, [str(raised.value)])
    assert node.recorder.rule_error is None
    assert node.recorder.blocking_failure == (None if has_mixed else str(raised.value))


@pytest.mark.parametrize("decode", [lambda *_: 1 / 0, lambda *_: 0.0])
def test_a_codec_that_fails_its_first_trial_would_stop_no_real_node(decode):
    codec("decode")(decode)
    with pytest.raises(RuleError) as raised:
        small(**gossip("codec")).run()
    assert not raised.value.is_fatal


@pytest.mark.parametrize("part", [1, 0.5])
@pytest.mark.parametrize("dropped", [0, 0.9])
def test_only_a_codec_that_loses_much_is_warned_of(dropped, part):
    def top_k(values, rng, out):
        out.view("<f2")[:] = values * (abs(values) >= np.quantile(abs(values), dropped))

    codec("encode")(top_k)
    scenario = small(task={"name": "quadratic", "size": 5000}, **gossip("codec", part=part))
    warnings = scenario.run().trace.warnings
    assert ["gossip.part" in text for text in warnings] == [True] * bool(dropped)


@pytest.mark.parametrize(
    ("line", "keys", "lost"),
    [
        ("learning_rate = 0.2; RATE = learning_rate", {}, []),
        ("learning_rate = 0.2; RATE = learning_rate", {"learning_rate": 1}, ["learning_rate"]),
        ("clip_norm = 1", {"batch_size": 16}, ["batch_size, clip_norm"]),
    ],
)
def test_settings_that_an_own_learner_never_receives_are_named(tmp_path, line, keys, lost):
    (task := tmp_path / "mine.py").write_text((ROOT / "examples/own_learner.py").read_text() + line)
    notes = small(task={"name": task, **keys}, duration={"seconds": 0.1}).run().trace.notes
    assert [note.partition("never receives ")[2].partition(";")[0] for note in notes] == lost
