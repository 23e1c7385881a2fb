"""Unequal speeds are shown, and evened out where they do harm or `train.wait_for_slow` is set."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.cli.inspect import format_status
from p2pfl.config import NodeConfig
from p2pfl.core.exchange.step_counts import BREAK_S, StepCounts
from p2pfl.dashboard.view import view
from p2pfl.node.config_checks import idle_in_run_by_epochs, overruled
from p2pfl.node.status import describe
from p2pfl.sim.world import World
from tests.absence.test_absences import MODEL, X, Y, learner_of
from tests.node.sites import start_host, start_site
from tests.node.swarm import Quadratic, virtual

CORNERS = np.eye(3, dtype=np.float32)
ROW = np.arange(Y.size)
WAITING = {"train": {"wait_for_slow": True}}
HURRYING = {"train": {"wait_for_slow": False}}
QUIET = {"membership": {"probe_interval_s": 2.0}}


def fast(swarm, name="a1", **options):
    """It takes 40 steps a second."""
    return swarm.start(name, Quadratic(CORNERS[0], 0.005), **QUIET, **options)


def slow(swarm, name="c3", **options):
    """It takes one step a second, and evaluates rarely."""
    options["train"] = {"evaluate_every_s": 3600} | options.get("train", {})
    return swarm.start(name, Quadratic(CORNERS[1], 0.005), step_s=1.0, **QUIET, **options)


async def steps_in(seconds, *nodes):
    before = [node.state.own_steps for node in nodes]
    await asyncio.sleep(seconds)
    return [node.state.own_steps - count for node, count in zip(nodes, before, strict=True)]


@virtual
async def test_a_slow_member_is_shown_with_what_it_counts_and_warned_of_once(swarm, caplog):
    desktop, board = fast(swarm, **HURRYING), slow(swarm, **WAITING)  # the key is on the wrong node
    await asyncio.sleep(70)
    for node in (desktop, board):
        status = describe(node)
        rows = view(status, now=0, started=0, exchanged_at={})["nodes"]
        shares = {row["name"]: (row["intended_share"], row["actual_share"]) for row in rows}
        assert shares["c3"] == (0.5, pytest.approx(1 / 41, abs=0.01))
        assert "50 % (counts 2 %)" in format_status(status)
        (warning,) = status["warnings"]
        assert warning.startswith("the data of c3 count far less than their share")
        assert "set train.wait_for_slow = true at a1" in warning
    assert caplog.text.count("far less than their share") == 2
    await swarm.stop("c3")
    await asyncio.sleep(1)
    assert describe(desktop)["warnings"] == []


@virtual
async def test_nodes_that_wait_take_the_steps_of_the_slowest_until_it_leaves(swarm):
    nodes = fast(swarm, **WAITING), fast(swarm, "b2", **WAITING), slow(swarm)
    await asyncio.sleep(15)
    assert await steps_in(40, *nodes) == pytest.approx([40] * 3, abs=4)
    assert describe(nodes[0])["weighting"]["text"].endswith("; a1 waits for c3")
    await swarm.stop("c3")
    await asyncio.sleep(10)
    assert min(await steps_in(10, *nodes[:2])) >= 380  # they do not keep each other slow


@pytest.mark.extended
@virtual
async def test_a_node_that_waits_is_not_called_fast_for_its_steps_before_the_slow_one_came(
    swarm, caplog
):
    fast(swarm, **WAITING)
    fast(swarm, "b2", **WAITING)
    await asyncio.sleep(20)
    slow(swarm)
    await asyncio.sleep(70)
    assert "under a quarter" not in caplog.text and "far less" not in caplog.text


@pytest.mark.extended
@virtual
async def test_waiting_gives_the_intended_shares_also_through_a_host_without_data(swarm):
    start_host(swarm, like=CORNERS[0])
    desktop = start_site(swarm, "a1", Quadratic(CORNERS[0], 0.02), **WAITING)
    board = start_site(swarm, "b2", Quadratic(CORNERS[1], 0.02), step_s=0.6)
    await asyncio.sleep(240)
    status = describe(desktop)
    assert status["actual_share"] == pytest.approx(0.5, abs=0.08)
    assert status["warnings"] == []
    assert board.result().weights[:2] == pytest.approx([0.5, 0.5], abs=0.1)


@pytest.mark.extended
@virtual
async def test_a_stalled_member_never_stops_a_node_and_soon_no_longer_slows_it(swarm):
    desktop, board = fast(swarm, **WAITING), slow(swarm)
    await asyncio.sleep(20)
    board.throttle.is_held = True
    await asyncio.sleep(10)
    assert await steps_in(20, desktop) == pytest.approx([20], abs=6)  # it may be evaluating
    await asyncio.sleep(BREAK_S - 20)
    assert await steps_in(5, desktop) == [200]
    assert describe(desktop)["actual_share"] == 1
    board.throttle.is_held = False
    await asyncio.sleep(15)
    assert await steps_in(20, desktop, board) == pytest.approx([20, 20], abs=4)


@virtual
async def test_an_idle_member_is_not_waited_for(swarm):
    desktop, board = fast(swarm, **WAITING), slow(swarm)
    await asyncio.sleep(10)
    board.learner.learning_rate = 1e-6
    await asyncio.sleep(20)
    assert await steps_in(5, desktop) == [200]


def test_a_count_that_a_crash_has_set_back_is_measured_anew():
    counts = StepCounts("me")
    for now, count in enumerate([100, 101, 102, 50]):
        counts.observe(20 * now, {"peer": count}, now, 0.0)
    assert counts.room(3, 0.0) == {}
    for now in (4, 5):
        counts.observe(60, {"peer": 50 + 2 * now}, now, 0.0)
    assert counts.speeds() == {"peer": 2.0}


def test_a_member_that_rests_with_the_swarm_is_in_no_break():
    counts = StepCounts("me")
    for cycle in range(4):
        counts.observe(20 * cycle, {"peer": cycle}, 120.0 * cycle, rest_s=120.0)
    assert counts.room(470.0, rest_s=120.0) == {"peer": 1}


def test_the_key_says_where_it_does_nothing():
    config = NodeConfig(**WAITING)
    for is_loop in (False, True):
        warnings = idle_in_run_by_epochs(config, is_loop=is_loop)
        assert "wait_for_slow does nothing" in " ".join(warnings)
    assert not list(overruled(config))
    for guard in ({"privacy": {"epsilon": 1}}, {"fault_model": "byzantine"}):
        guarded = NodeConfig(**WAITING, **guard)
        assert not guarded.waits_for_slow
        assert "wait_for_slow does nothing with" in " ".join(overruled(guarded))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("owner", "weighting", "waits"),
    [(Y % 2, "auto", True), (ROW // 3 % 2, "auto", False), (ROW // 3 % 2, "equal", True)],
    ids=["unlike", "like", "withheld"],
)
def test_a_node_waits_unless_the_class_counts_show_like_data(owner, weighting, waits):
    world = World(
        seed=1,
        names="ab",
        config=NodeConfig(train={"cycle_min_s": 1, "weighting": weighting}),
        learner=lambda place, _: learner_of(lambda: MODEL, (X[owner == place], Y[owner == place])),
        step_s=[0.01, 0.5],
        recorder=SimpleNamespace(record=lambda *_: None, on_down=lambda _: None),
    )

    async def script():
        for host in world.hosts:
            world.start(host)
        await asyncio.sleep(50)
        assert not any(host.node.speeds.warnings() for host in world.hosts)
        return [bool(host.node.speeds.waits_for()) for host in world.hosts]

    assert world.play(script) == [waits, False]


@virtual
async def test_by_default_a_node_waits_for_unlike_data_until_their_member_hangs(swarm, caplog):
    desktop, board = fast(swarm), slow(swarm)
    await asyncio.sleep(45)
    assert await steps_in(20, desktop, board) == pytest.approx([20, 20], abs=4)
    assert caplog.text.count("keeps to the pace of c3") == 1
    board.throttle.is_held = True
    await asyncio.sleep(35)
    assert await steps_in(5, desktop) == [200]


@pytest.mark.extended
@virtual
async def test_a_node_keeps_up_with_a_fast_member_that_does_not_wait(swarm):
    nodes = fast(swarm), fast(swarm, "b2", **HURRYING), slow(swarm)
    await asyncio.sleep(80)
    own, other, _ = await steps_in(30, *nodes)
    assert own > 0.8 * other > 900
    assert "wait_for_slow = true at a1, b2" in " ".join(describe(nodes[0])["warnings"])


@pytest.mark.extended
@virtual
async def test_a_member_that_is_over_a_hundred_times_slower_is_only_warned_of(swarm):
    desktop = fast(swarm)
    swarm.start("c3", Quadratic(CORNERS[1], 0.005), step_s=4.0, train={"evaluate_every_s": 3600})
    await asyncio.sleep(100)
    assert await steps_in(5, desktop) == [200]
    assert "waiting would halt the swarm" in " ".join(describe(desktop)["warnings"])
