"""Evaluation, data reloads, weighting by sample count, and layout differences."""

import asyncio
import zlib

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2pfl.core.events import Evaluated, Fault, Notice
from p2pfl.core.parameters import Entry, Layout
from p2pfl.core.update.sample_weighting import RULES, SHARE_MIN, update_share
from p2pfl.core.wire import layout_diff
from p2pfl.core.wire.layout_diff import describe, difference
from p2pfl.errors import TaskError
from p2pfl.learning.simulated.quadratic import Quadratic
from tests.node.sites import HOST, SECOND_HOST, start_host, start_site
from tests.node.swarm import NAMES, virtual
from tests.tiers import extended_case


def learner(target=1.0, **attributes):
    made = Quadratic(np.full(4, target, np.float32), np.zeros(4, np.float32), 0.002)
    vars(made).update(attributes)
    return made


@virtual
async def test_a_long_evaluation_takes_a_tenth_of_the_time_at_first_and_a_fiftieth_in_the_end(
    swarm,
):
    swarm.start("a1", learner(evaluation_steps=1), step_s=3.0)
    await asyncio.sleep(1200)
    ends = [event.at for event in swarm.memories["a1"].of(Evaluated)]
    assert ends[4] < 160
    assert ends[-1] - ends[-2] == pytest.approx(3.0 / 0.02, rel=0.1)
    assert all(3.0 * count <= 0.1 * at for count, at in enumerate(ends, 1))


@virtual
async def test_a_late_first_evaluation_is_announced_once(swarm, caplog):
    swarm.start("a1", learner(evaluation_steps=3), step_s=3.0)
    await asyncio.sleep(120)
    assert caplog.text.count("the first evaluation comes in about") == 1
    assert swarm.memories["a1"].of(Evaluated)


@virtual
async def test_a_target_accuracy_for_a_task_without_one_is_warned_of_once(swarm, caplog):
    swarm.start("a1", learner(), stop={"target_accuracy": 0.9})
    await asyncio.sleep(30)
    assert len(swarm.memories["a1"].of(Evaluated)) > 1
    assert caplog.text.count("target_accuracy cannot be reached") == 1


@virtual
async def test_evaluation_and_reload_failures_are_reported_once_and_stop_nothing(swarm):
    def fail(*_):
        raise TaskError("no luck")

    made = learner(evaluate=fail, reload=fail, reload_every_s=2)
    node, journal = swarm.start("a1", made), swarm.memories["a1"]
    await asyncio.sleep(10)
    assert [fault.kind for fault in journal.of(Fault)] == ["evaluation", "data"]
    made.reload = lambda: "7 new"
    await asyncio.sleep(3)
    assert journal.of(Notice)[-1].detail == "the data were read again"  # members read this
    assert node.progress.cycles > 20


@pytest.mark.parametrize(("rule", "mean"), [extended_case("equal", 1 / 2), ("linear", 1 / 11)])
@pytest.mark.extended
@virtual
async def test_a_node_with_little_data_pulls_less_while_the_other_is_there(swarm, rule, mean):
    train = {"weighting": rule, "steps_max": 5, "cycle_min_s": 0.1, "momentum": 0.0}
    swarm.start("a1", learner(0.0, samples=700), train=train)
    small = swarm.start("b2", learner(1.0, samples=8), train=train)
    await asyncio.sleep(100)
    assert swarm.vectors().mean() == pytest.approx(mean, abs=0.02)
    await swarm.stop("a1")
    await asyncio.sleep(2)
    assert small.state.rule.factors.share == 1


@virtual
async def test_robust_nodes_send_no_sample_count(swarm):
    nodes = swarm.start_all(2, learner(samples=8), fault_model="byzantine")
    await asyncio.sleep(2)
    assert len(nodes[0].members.verified()) == 2
    assert nodes[0].peers.trainers() == {nodes[1].id: (True, 0, None)}


@given(st.sampled_from([*RULES]), st.integers(0, 10**6), st.lists(st.integers(1, 2**63 - 1)))
def test_no_claim_shrinks_an_update_below_the_bound_and_equals_are_not_slowed(rule, own, claims):
    assert SHARE_MIN <= update_share(rule, own, claims) <= 1
    assert update_share(rule, own, [own] * 3) == 1


def layout(name="x", size=4, **facts):
    return Layout((Entry(name, (size,)),), facts)


@virtual
async def test_both_nodes_log_once_how_their_models_differ(swarm, caplog):
    for name, classes in (("a1", "cat, dog"), ("b2", "dog, cat")):
        swarm.start(name, learner(layout=layout(classes=classes)))
    await asyncio.sleep(60)
    assert caplog.text.count("other classes: yours 'cat, dog', theirs 'dog, cat'") == 1
    assert caplog.text.count("other classes: yours 'dog, cat', theirs 'cat, dog'") == 1
    assert "layout" not in caplog.text


@pytest.mark.parametrize(
    ("ours", "theirs", "expected"),
    [
        (layout(), layout(size=8), "other shape of 'x': yours '4', theirs '8'"),
        (layout(), layout("y"), "only you share 'x'"),
        (
            layout(),
            layout(preprocessing="/ 255"),
            "other preprocessing: yours none, theirs '/ 255'",
        ),
        (
            layout(classes="a, " * 999 + "cat"),
            layout(classes="a, " * 999 + "dog"),
            "a, cat', theirs",
        ),
        (layout(classes="0"), layout(classes=str([*range(50_000)])), "theirs '[0, 1, 2"),
    ],
)
def test_a_difference_is_a_short_sentence(ours, theirs, expected):
    found = difference(ours, describe(theirs))
    assert expected in found
    assert len(found) < 300


@given(st.binary())
@example(b"[" * 100_000)
@example(b'[0, {"a": 1}]')
@example(b" " * 10_000_000)
def test_a_malformed_description_yields_no_difference(text):
    assert difference(layout(), text) == difference(layout(), zlib.compress(text)) == ""


def test_the_same_arrays_in_another_order_are_named_as_the_difference():
    entries = Entry("a", (2,)), Entry("b", (3,))
    theirs = layout_diff.describe(Layout(entries[::-1]))
    assert layout_diff.difference(Layout(entries), theirs).endswith("in another order")


@pytest.mark.extended
@pytest.mark.parametrize(("sites", "hosts", "beta"), [(4, 1, 0.75), (2, 2, 0.5)])
@virtual
async def test_momentum_counts_the_sites_behind_nats_and_no_member_without_data(
    swarm, sites, hosts, beta
):
    nodes = [start_site(swarm, name) for name in NAMES[:sites]]
    for name in (HOST, SECOND_HOST)[:hosts]:
        start_host(swarm, name)
    await asyncio.sleep(20)
    assert [node.state.rule.momentum.estimate.beta for node in nodes] == [beta] * sites
