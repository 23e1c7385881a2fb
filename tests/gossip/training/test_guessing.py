"""A swarm does not rest while its model is at chance."""

import asyncio
from dataclasses import dataclass

import numpy as np
import pytest

from p2pfl.gossip.training.guessing import STEPS_MAX, is_guessing
from p2pfl.node.status import describe
from p2pfl.ports import Evaluation
from tests.node.swarm import Quadratic, virtual

AT_CHANCE = Evaluation(0.69, 0.53, 1000, chance=0.51)


@pytest.mark.parametrize(
    ("found", "loss", "rows", "expected"),
    [
        (AT_CHANCE, 0.69, [500, 500], True),
        (AT_CHANCE, 0.3, [500, 500], False),  # it has memorised its rows
        (Evaluation(0.6, 0.7, 1000, chance=0.51), 0.69, [500, 500], False),
        (Evaluation(0.6, 0.7, 10, chance=0.5), None, None, True),  # luck with few rows
        (Evaluation(1.0, 0.4, 1000, chance=0.5, narrow_accuracy=0.9), 1.0, [9, 9, 0], False),
        (Evaluation(0.1, 1.0, 1000, chance=1.0), 0.1, [9, 0], False),
        (Evaluation(0.2, 0.95, 1000, {"auc": 0.8}), 0.2, [950, 50], False),
        (Evaluation(0.2, 0.95, 1000, {"auc": 0.52}), 0.2, [950, 50], True),
        (Evaluation(1.0, None, 1000, {"r2": 0.01}), 1.0, None, True),
        (Evaluation(0.5, None, 1000, {"r2": 0.5}), 0.5, None, False),
        (None, 0.32, [900, 100], True),  # it has only learnt which class is common
        (None, 0.69, None, False),
    ],
)
def test_a_model_guesses_unless_some_figure_beats_a_guess(found, loss, rows, expected):
    rows = None if rows is None else np.array(rows)
    assert is_guessing(STEPS_MAX - 1, found, loss, rows) is expected
    assert not is_guessing(STEPS_MAX, found, loss, rows)


@dataclass
class Flat(Quadratic):
    found: Evaluation = AT_CHANCE

    def evaluate(self, weights):
        return self.found


@virtual
async def test_a_flat_loss_brings_rest_only_once_the_model_beats_a_guess(swarm):
    learner = Flat(np.zeros(2, np.float32))
    node = swarm.start("a1", learner, train={"cycle_min_s": 0.3, "steps_max": 1})
    await asyncio.sleep(100)
    assert describe(node)["state"] != "resting"
    learner.found = Evaluation(0.1, 0.9, 1000, chance=0.51)
    await asyncio.sleep(450)
    assert describe(node)["state"] == "resting"
