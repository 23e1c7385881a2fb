"""What a comparison of methods needs: the textbook baseline, own models, and a partner rule."""

import math
import runpy
from pathlib import Path

import numpy as np
import pytest

from p2pfl import NodeConfig, Scenario
from p2pfl.config import TrainConfig
from p2pfl.learning.simulated.quadratic import Quadratic
from p2pfl.node.exchange import partners
from p2pfl.scenario.load import dump
from p2pfl.scenario.output.report import recording
from p2pfl.scenario.sim_engine.learners import Learners

ROOT = Path(__file__).parents[2]
AD_PSGD = {"preset": "ad-psgd"}


def small(**keys):
    usual = {"nodes": 4, "task": "quadratic", "duration": {"seconds": 1}, "measure": {"samples": 4}}
    return Scenario(**usual | keys)


def test_the_preset_is_algorithm_1_of_lian_et_al(monkeypatch):
    """Without latency an exchange is atomic, so the order of the pairs decides the run."""
    monkeypatch.setattr(Quadratic, "evaluation_steps", None)  # it would delay a step's reading
    rate = 0.1
    scenario = small(
        topology="ring",
        task={"name": "quadratic", "learning_rate": rate},
        node=AD_PSGD,
        network={"latency_s": 0},
        duration={"seconds": 0.2},
    )
    trace = scenario.run().trace
    optima = np.array([Learners(scenario).create(at, 0).target for at in range(4)])
    x, read = np.zeros((2, *optima.shape))
    for i, j in trace.exchanges[:, 1:].astype(int):
        x[i] -= rate * (read[i] - optima[i])  # the gradient is of the model before others mixed
        read[i] = x[i]
        x[i] = x[j] = (x[i] + x[j]) / 2
    assert len(trace.exchanges) == trace.steps > 100
    spread = np.sqrt(np.square(x - x.mean(0)).sum(1).mean())
    off = np.linalg.norm(x.mean(0) - optima.mean(0))
    assert (trace.distance[-1], trace.optimum[-1]) == pytest.approx((spread, off), rel=1e-4)


@pytest.mark.parametrize("train", [{"steps_max": 5}, TrainConfig(steps_max=5)])
def test_a_given_key_wins_over_the_preset_and_is_named(train):
    result = small(node=AD_PSGD | {"train": train}, duration={"seconds": 0.1}).run()
    assert result.trace.notes == ("train.steps_max is 5, where the preset ad-psgd has 1",)


def test_a_link_that_is_too_slow_for_the_preset_is_named():
    result = small(node=AD_PSGD, network={"latency_s": 0.02}, duration={"seconds": 0.3}).run()
    assert "of its exchanges" in result.trace.notes[0]


def test_a_stored_scenario_keeps_what_was_given_and_nothing_of_its_preset():
    given = {"train": {"momentum": "auto"}, "gossip": {"codec": "float32"}}
    scenario = small(node=AD_PSGD | given)
    stored = dump(scenario)
    assert Scenario(**stored) == scenario
    assert NodeConfig(**stored["node"] | {"preset": "default"}) == NodeConfig(**given)


@pytest.mark.slow
def test_curves_of_own_models_are_of_the_same_run_and_say_so():
    pytest.importorskip("matplotlib")
    pytest.importorskip("pandas")
    keys = {
        "task": {"name": "digits-linear", "partition": "classes:3"},
        "node": AD_PSGD | {"train": {"steps_max": 20}},
    }
    served, own = (small(**keys, measure={"model": one}).run() for one in ("served", "own"))
    assert own.trace.event_hash == served.trace.event_hash
    last = own.frame().mean_accuracy.iloc[-1]
    assert last == served.figures["latest_accuracy"] < served.figures["final_accuracy"] - 0.02
    assert "measure.model" in repr(served)
    for result, words in (served, "each node serves"), (own, "own model"):
        assert words in result.plot().texts[0].get_text()
        assert words in recording(result.trace, "")["scored"]


def test_a_report_names_a_topology_file_without_its_folder():
    trace = small(topology=ROOT / "topologies" / "ring.toml").run().trace
    assert recording(trace, "")["view"]["swarm"] == "ring.toml, seed 0"


def with_partner_rule(monkeypatch, function, **keys):
    monkeypatch.setitem(partners.RULES, "own", function)
    return small(node={"gossip": {"partner_rule": "own"}}, **keys).run()


def test_a_partner_rule_decides_each_exchange_among_the_neighbours(monkeypatch):
    known = []

    def upwards(choice):
        for peer in choice.neighbours:
            if choice.name(peer) > choice.name(choice.me):
                facts = choice.since_mixed_s, choice.distance, choice.round_trip_s, choice.samples
                known.append([fact(peer) for fact in facts])
                return peer
        return None

    trace = with_partner_rule(monkeypatch, upwards, topology="ring", task="digits-linear").trace
    assert {*map(tuple, trace.exchanges[:, 1:])} == {(0, 1), (1, 2), (2, 3), (0, 3)}
    assert len(known) >= len(trace.exchanges)
    assert known[0][:3] == [math.inf, math.inf, 0]
    assert all(0 < fact < math.inf for fact in known[-1])


def test_a_partner_rule_draws_from_the_seed(monkeypatch):
    def drawn(seed):
        run = with_partner_rule(monkeypatch, lambda one: one.rng.choice(one.neighbours), seed=seed)
        return run.trace.exchanges.tolist()

    assert drawn(1) == drawn(1) != drawn(2)


@pytest.mark.slow
def test_the_example_draws_three_methods_on_two_graphs():
    pytest.importorskip("matplotlib")
    pytest.importorskip("pandas")
    figure = runpy.run_path(str(ROOT / "scenarios" / "compare_methods.py"))["draw"](5, 0.3)
    curves = [np.asarray(line.get_ydata()) for axes in figure.axes for line in axes.lines]
    assert [curve[-1] > curve[0] for curve in curves] == [True] * 6
