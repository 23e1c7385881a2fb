"""The status gives the shares that the swarm solves for, and says where `rows` does not hold."""

import asyncio

import numpy as np
import pytest

import p2pfl
from p2pfl.dashboard.view import view
from p2pfl.errors import ConfigError
from p2pfl.node.status import describe
from tests.node.sites import row, start_host, start_site
from tests.node.swarm import Quadratic, virtual

ROWS, LINEAR, SQRT, EQUAL = (
    {"train": {"weighting": rule}} for rule in ("rows", "linear", "sqrt", "equal")
)
ROBUST = {"fault_model": "byzantine"}
CORNERS = np.eye(2, dtype=np.float32)


def corner(place, rows):
    learner = Quadratic(CORNERS[place], 0.005)
    learner.samples = rows
    return learner


def pair(swarm, of_large, of_small, *, is_hosted=False, rows=100):
    start = (lambda *given, **more: start_site(swarm, *given, **more)) if is_hosted else swarm.start
    if is_hosted:
        start_host(swarm, like=CORNERS[0])
    return start("a1", corner(0, 900), **of_large), start("b2", corner(1, rows), **of_small)


@pytest.mark.extended
@pytest.mark.each_choice
@pytest.mark.parametrize("is_hosted", [False, True])
@pytest.mark.parametrize(
    ("of_large", "of_small", "share"),
    [
        ({}, {}, 0.25),
        (ROWS, {}, 0.1),
        ({}, ROWS, 0.1),
        (LINEAR, {}, 0.4 / 1.4),
        (ROWS, SQRT, 0.2**0.5 / (1 + 0.2**0.5)),
        (EQUAL, {}, 0.5),
    ],
)
@virtual
async def test_all_state_the_share_that_the_result_has(swarm, of_large, of_small, share, is_hosted):
    large, small = pair(swarm, of_large, of_small, is_hosted=is_hosted)
    await asyncio.sleep(120)
    for node in swarm.nodes.values():
        shown = view(describe(node), now=0, started=0, exchanged_at={})["nodes"]
        shares = {one["name"]: one["intended_share"] for one in shown if one["intended_share"]}
        assert shares == pytest.approx({"a1": 1 - share, "b2": share}, abs=1e-5)
    solved = (large.result().weights + small.result().weights) / 2
    assert solved[1] == pytest.approx(share, abs=0.03)


@pytest.mark.parametrize("options", [ROBUST, EQUAL, {"train": {"momentum": 0}}])
@virtual
async def test_members_that_are_not_weighted_count_equally(swarm, options):
    large, small = pair(swarm, options, options)
    await asyncio.sleep(3)
    assert describe(small)["intended_share"] == row(large, small)["intended_share"] == 0.5


@pytest.mark.ci_cases("of_large0-of_small0-does not hold beside b2-False")
@pytest.mark.slow
@pytest.mark.parametrize("is_hosted", [False, True])
@pytest.mark.parametrize(
    ("of_large", "of_small", "text"),
    [(ROWS, LINEAR, "does not hold beside b2"), ({}, ROWS, 'is "rows" at b2')],
)
@virtual
async def test_a_member_that_overrules_the_setting_is_named_once(
    swarm, caplog, of_large, of_small, text, is_hosted
):
    large, _ = pair(swarm, of_large, of_small, is_hosted=is_hosted)
    await asyncio.sleep(20)
    (warning,) = describe(large)["warnings"]
    assert text in warning
    warned = [node for node in swarm.nodes.values() if describe(node)["warnings"]]
    assert caplog.text.count(text) == len(warned)


@virtual
async def test_rows_without_a_count_is_warned_of(swarm):
    nodes = pair(swarm, ROWS, ROWS, rows=0)
    await asyncio.sleep(3)
    for status in map(describe, nodes):
        assert status["intended_share"] == 0.5
        assert "lacks the rows of b2" in status["warnings"][0]


@pytest.mark.parametrize("stated", [b"", b"rows", b"\xff= =x"])
@virtual
async def test_no_share_is_guessed_for_a_small_member_that_states_no_rule(swarm, stated):
    large, small = pair(swarm, {}, LINEAR)
    small.masses.rules.extensions_for = lambda *_: {"weighting": stated} if stated else {}
    await asyncio.sleep(3)
    status = describe(large)
    assert status["intended_share"] is None
    assert "not known" in status["weighting"]["text"]
    assert "data_share" in status["update_rule"]


@pytest.mark.slow
def test_rounds_refuse_rows():
    torch = pytest.importorskip("torch")
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with pytest.raises(ConfigError, match="counts all members equally"):
        p2pfl.join("s", model, optimizer=optimizer, members=2, steps=5, **ROWS)
