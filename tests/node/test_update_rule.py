"""Which stages of the update rule a node has, and what it saves and says of them."""

import asyncio

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.parameters import LARGE_VALUES
from p2pfl.core.update.schedule import SharedSchedule
from p2pfl.core.update.stage import Stage
from p2pfl.gossip.rules.update.momentum import MEMORY_STEPS
from p2pfl.gossip.rules.update.rule import choose_rule
from p2pfl.node.status import describe
from p2pfl.ports import Checkpoint
from tests.node.swarm import Quadratic, virtual

FRESH = Checkpoint(np.zeros(1, np.float32), None, None, 0, 0, 0)
ALL = ["data_share", "schedule", "momentum", "shared_moments"]


class Scheduled(Quadratic):
    is_loop = True
    moments = object()
    schedule = SharedSchedule(1.0)


@pytest.mark.parametrize(
    ("config", "names"),
    [
        ({}, ALL),
        ({"train": {"momentum": 0.9}}, ALL),
        ({"train": {"drift_correction": True}}, [*ALL[:3], "correction", *ALL[3:]]),
        ({"train": {"momentum": 0}}, []),
        ({"train": {"momentum": 0, "drift_correction": True}}, ["correction"]),
        ({"fault_model": "byzantine"}, []),
        ({"privacy": {"epsilon": 3}}, []),
    ],
)
@pytest.mark.parametrize("size", [4, LARGE_VALUES + 1])
def test_the_configuration_chooses_the_stages_whatever_the_size(config, names, size):
    learner = Scheduled(np.zeros(size, np.float32))
    assert choose_rule(NodeConfig(**config), learner, FRESH).names == names


@pytest.mark.parametrize(
    ("has_room", "is_last", "names"),
    [
        (True, False, {"momentum", "previous", "correction"}),
        (False, True, {"momentum", "correction"}),
        (False, False, set()),
    ],
)
def test_without_room_only_the_last_checkpoint_has_the_stages_state(has_room, is_last, names):
    x = np.ones(4, np.float32)
    checkpoint = Checkpoint(x, x, x, 1, 1, 1, correction=x, rates=(0.1, 0.2))
    rule = choose_rule(NodeConfig(train={"drift_correction": True}), Quadratic(x), checkpoint)
    saved = rule.saved(has_room=has_room, is_last=is_last)
    assert saved.pop("rates") == (0.1, 0.2)
    assert {name for name, array in saved.items() if array is not None} == names


def test_terms_that_were_learnt_at_unknown_rates_move_nothing():
    x = np.full(4, 1e6, np.float32)
    rule = choose_rule(NodeConfig(), Quadratic(x), Checkpoint(x, x, x, 1, 1, 1, correction=x))
    assert rule.push(mixes=1) is None


@pytest.mark.parametrize(("rate", "is_kept"), [(0.2, True), (0.5, False)])
def test_terms_are_dropped_if_the_rate_rises_far_above_its_peak(rate, is_kept):
    x = np.ones(4, np.float32)
    checkpoint = Checkpoint(x, x, x, 1, 1, 1, correction=x, rates=(0.0, 0.2))
    rule = choose_rule(NodeConfig(), Quadratic(x), checkpoint)
    rule.on_update(1, rate)
    assert (rule.push(mixes=1) is not None) == is_kept


@virtual
async def test_the_status_names_the_stages_in_force(swarm):
    node = swarm.start("a1", Quadratic(np.ones(4, np.float32)))
    await asyncio.sleep(1)
    assert describe(node)["update_rule"] == ["schedule", "momentum"]


@virtual
async def test_a_node_with_plain_steps_still_tells_peers_how_to_weight_theirs(swarm):
    few, many = (Quadratic(np.ones(4, np.float32)) for _ in range(2))
    few.samples = 10
    many.samples = 10_000
    small = swarm.start("a1", few)
    swarm.start("b2", many, train={"momentum": 0})
    await asyncio.sleep(3)
    assert describe(small)["update_share"] == 0.1


@pytest.mark.parametrize(("hook", "arguments"), [("on_packet", 2), ("extensions", 3)])
def test_packets_reach_every_stage_that_has_a_use_for_them(hook, arguments):
    """The rule names these stages one by one, so a new one could be forgotten."""
    rule = choose_rule(NodeConfig(), Scheduled(np.zeros(4, np.float32)), FRESH)
    users = [one for one in rule._stages if getattr(type(one), hook) is not getattr(Stage, hook)]
    reached = []
    for stage in users:
        setattr(stage, hook, lambda *_, stage=stage: reached.append(stage) or {})
    getattr(rule, hook)(*[None] * arguments)
    assert reached == users != []


@pytest.mark.parametrize(("is_plain_sgd", "rate"), [(True, 0.5), (False, 2 / MEMORY_STEPS)])
@virtual
async def test_short_cycles_slow_momentum_down_unless_the_steps_have_none(
    swarm, is_plain_sgd, rate
):
    for name in ("a1", "b2"):
        learner = Quadratic(np.ones(4, np.float32), 0.01)
        learner.is_plain_sgd = is_plain_sgd
        node = swarm.start(name, learner, train={"steps_max": 2})
    await asyncio.sleep(3)
    assert node.state.rule.momentum.estimate.rate == pytest.approx(rate)
