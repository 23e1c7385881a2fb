"""Robust aggregation and bootstrapping in swarms with few nodes."""

from __future__ import annotations

import asyncio
from typing import Any

import numpy as np
import pytest

from p2pfl.core.codecs import encode
from p2pfl.core.events import Notice
from p2pfl.core.wire.messages import Model, Pull
from p2pfl.node import Node
from tests.node.swarm import Quadratic, Swarm, override_reply, virtual

GOAL = np.random.default_rng(0).normal(size=100).astype(np.float32)
ROBUST: dict[str, Any] = {"fault_model": "byzantine"}
MEDIAN: dict[str, Any] = {"fault_model": "byzantine", "robust": {"rule": "median", "window": 5}}


def forge_pull_replies(node: Node, forged: np.ndarray) -> None:
    """Make a node reply to every pull with a forged model."""
    model = Model(2**40, encode("float32", forged, np.random.default_rng(0)))
    override_reply(node, Pull, model)


@pytest.mark.slow
@virtual
async def test_a_rule_that_aggregates_five_models_also_mixes_among_three_nodes(
    swarm: Swarm,
) -> None:
    swarm.start_all(3, Quadratic(GOAL, 0.02), **MEDIAN)
    await asyncio.sleep(30)
    assert all(node.state.mixes > 10 for node in swarm.nodes.values())
    assert swarm.details("a1", "too-few") == []


@pytest.mark.slow
@virtual
async def test_a_rule_without_enough_neighbours_warns_once_and_mixes_nothing(swarm: Swarm) -> None:
    swarm.start_all(2, Quadratic(GOAL, 0.02), **MEDIAN)
    await asyncio.sleep(60)
    assert swarm.nodes["a1"].state.mixes == 0
    (warning,) = swarm.details("a1", "too-few")
    assert warning.startswith("median cannot aggregate the models of 1 neighbour, of which 25% may")


@pytest.mark.extended
@virtual
async def test_one_attacker_among_three_cannot_choose_the_model_of_a_newcomer(swarm: Swarm) -> None:
    swarm.start_all(3, Quadratic(GOAL, 0.02), **ROBUST)
    await asyncio.sleep(30)
    forge_pull_replies(swarm.nodes["c3"], -50 * GOAL)
    late = swarm.start("d4", Quadratic(GOAL * 0, 0.0), **ROBUST)
    await asyncio.sleep(6)
    assert np.allclose(late.state.x, GOAL, atol=0.05)
    assert swarm.details("d4", "resynced") == ["newcomer: 3 models"]


@pytest.mark.extended
@virtual
async def test_a_newcomer_with_too_few_valid_replies_takes_no_model(swarm: Swarm) -> None:
    swarm.start_all(3, Quadratic(GOAL, 0.02), **ROBUST)
    await asyncio.sleep(30)
    forge_pull_replies(swarm.nodes["c3"], -50 * GOAL)
    for name in ("a1", "b2"):
        forge_pull_replies(swarm.nodes[name], GOAL[:7])
    late = swarm.start("d4", Quadratic(GOAL * 0, 0.0), **ROBUST)
    await asyncio.sleep(10)
    assert np.linalg.norm(late.state.x) < 20 * np.linalg.norm(GOAL)
    assert swarm.details("d4", "resynced") == []


@pytest.mark.ci_cases("1")
@pytest.mark.slow
@pytest.mark.parametrize("others", [1, 5])
@virtual
async def test_a_newcomer_takes_the_median_of_all_models(swarm: Swarm, others: int) -> None:
    swarm.start_all(others, Quadratic(GOAL, 0.02), **ROBUST)
    await asyncio.sleep(30)
    late = swarm.start("f6", Quadratic(GOAL * 0, 0.0), **ROBUST)
    await asyncio.sleep(4)
    assert np.allclose(late.state.x, GOAL, atol=0.02)
    assert swarm.details("f6", "resynced", Notice) == [f"newcomer: {others} models"]
