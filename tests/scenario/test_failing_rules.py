"""A rule of the user's that never works fails a run; a real node survives a rare failure."""

import asyncio
from itertools import count

import numpy as np
import pytest

from p2pfl.core import aggregation
from p2pfl.errors import RuleError
from p2pfl.node.status import describe
from p2pfl.scenario.play import play
from tests.node.swarm import Quadratic, virtual
from tests.scenario.test_own_code import failure, gossip
from tests.scenario.test_own_code import forgotten as forgotten
from tests.scenario.test_research import small

NOT_FINITE = "your aggregation rule 'own' returned NaN or infinity, expected finite values"


@pytest.mark.parametrize(("value", "good_calls"), [(np.nan, 0), (np.inf, 0), (np.nan, 5)])
def test_an_aggregate_that_is_not_finite_fails_a_simulation(value, good_calls):
    calls = count()

    def rule(values, f, clip):
        return values.mean(axis=0) + (value if next(calls) >= good_calls else 0)

    assert NOT_FINITE in failure("aggregation rule", rule)


@virtual
async def test_a_node_drops_one_aggregate_that_is_not_finite(swarm):
    shifts = []

    @aggregation.rule("own", min_models=lambda f: 2)
    def rule(values, f, clip):
        return values.mean(axis=0) + (shifts.pop() if shifts else 0)

    keys = {"fault_model": "byzantine", "robust": {"rule": "own"}}
    nodes = [swarm.start(name, Quadratic(np.ones(9, np.float32)), **keys) for name in ("a1", "b2")]
    await asyncio.sleep(2)
    shifts.append(np.nan)
    await asyncio.sleep(2)
    (status,) = (status for status in map(describe, nodes) if status["faults"])
    assert (status["state"], status["faults"]) == ("training", {"rule": 1})
    assert NOT_FINITE in status["warnings"]


def on_processes(folder, weight):
    (code := folder / "rules.py").write_text(
        "import itertools\n"
        "from p2pfl.core.exchange.weighting import rule\n"
        "calls = itertools.count()\n"
        f"rule('own')(lambda meeting: {weight})"
    )
    keys = {"nodes": 2, "task": "digits-numpy", "duration": {"cycles": 20}}
    scenario = small(code=str(code), **keys, **gossip("mixing_rule"))
    return play(scenario, engine="processes", folder=folder / "run")


@pytest.mark.extended
def test_a_mixing_rule_that_always_fails_fails_a_run_on_processes(tmp_path):
    with pytest.raises(RuleError, match=r"mixing rule 'own' raised KeyError in rules\.py, line 4"):
        on_processes(tmp_path, "{}[1]")


@pytest.mark.extended
def test_a_mixing_rule_that_fails_once_is_a_warning_on_processes(tmp_path):
    trace = on_processes(tmp_path, "0.5 if next(calls) else {}[1]")
    assert "mixing rule 'own' raised KeyError" in " ".join(trace.warnings)
    assert not trace.deaths
