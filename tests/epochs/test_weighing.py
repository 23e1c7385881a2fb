"""How much a member's weight decay and running statistics count in the common model."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.epochs.rules.plan.progress import Work
from p2pfl.epochs.rules.plan.remedies import Remedies
from p2pfl.epochs.training.statistics import RunningStatistics
from p2pfl.epochs.training.vote import Vote
from p2pfl.epochs.training.weighing import Weighing
from p2pfl.loop.background.arrays import ArrayWeights

SHARES = {"a": 0.25, "b": 0.25, "c": 0.5}


@pytest.mark.parametrize("is_adaptive", [False, True])
def test_weight_decay_counts_by_the_members_share_whatever_the_gain(is_adaptive):
    progress = SimpleNamespace(unsent=1)
    handoff = SimpleNamespace(me="a", progress=progress, unconfirmed=0, own_counting=None)
    watch = SimpleNamespace(is_adaptive=is_adaptive, unshared="")
    weighing = Weighing(handoff, ArrayWeights(np.zeros(2), None, {}).layout, watch, pytest.fail)
    weight = weighing.next_weight(dict.fromkeys(SHARES, Work(None, batches=10)), SHARES)
    assert (weight > SHARES["a"]) == is_adaptive
    assert weight * watch.decay_factor == pytest.approx(SHARES["a"])


@pytest.mark.parametrize(("present", "share"), [("abc", 0.25), ("ab", 0.5), ("a", 1)])
def test_running_statistics_count_by_the_share_among_the_present_members(present, share):
    common = np.float32([1, 2])
    handoff = SimpleNamespace(
        me="a", present=set(present), remedies=Remedies.NONE, is_alone=False, common=lambda: common
    )
    node = SimpleNamespace(
        config=NodeConfig(),
        layout=SimpleNamespace(trained_size=0),
        learner=SimpleNamespace(norm_layers=None),
        progress=SimpleNamespace(warn_once=pytest.fail),
    )
    statistics = RunningStatistics(node, handoff, None, None, partial(Vote, node, handoff, str))
    assert statistics.change(common + 4, SHARES) == pytest.approx(4 * share)
