"""Which snapshots count as corrupt."""

import numpy as np
import pytest

from p2pfl.epochs.rules.network.source import flaw_of
from tests.epochs.rules.swarm import Member


@pytest.mark.parametrize(
    ("factor", "their_steps", "flaw"),
    [
        (np.nan, 1, "is not finite"),
        (29, 1, ""),
        (31, 1, "is 31 times as large as this node's"),
        (31, 5, ""),
    ],
)
def test_a_snapshot_must_be_finite_and_of_the_size_of_a_model_as_old(factor, their_steps, flaw):
    own, other = (Member(number, np.ones(50, np.float32)) for number in range(2))
    own.step(now=0)
    for now in range(their_steps):
        other.step(now)
    snapshot = other.freeze()
    snapshot.weights = factor * own.replica.weights
    assert flaw_of(snapshot, own.replica) == flaw
