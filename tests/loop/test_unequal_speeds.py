"""A loop in gossip waits for a slow member whose data it would outvote."""

import time

import numpy as np
import pytest

import p2pfl
from p2pfl.testing import Swarm

# without overhead, each step that is missing is a wait
COMPUTE = {"step_s": 0.1, "distribution": "factors", "factors": [1, 15], "jitter": 0, "overhead": 0}


def steps_by_seconds(targets, *, hangs_at=np.inf, **options):
    """Return the fast loop's steps in each ten seconds, and the end of its weights."""
    times, last = [], []

    def program(rank, world_size):
        x, began = np.zeros(2, np.float32), time.monotonic()
        with p2pfl.join("speeds", x, quiet=True, **options) as swarm:
            while (now := time.monotonic() - began) < 100:
                if rank and now > hangs_at:
                    time.sleep(100 - now)  # noqa: TID251 (virtual time)
                error = x - np.float32(targets[rank])
                x = swarm.mix(x - 0.05 * error, loss=float(error @ error))
                if not rank:
                    times.append(now)
                    last[:] = x

    Swarm(program, nodes=2, compute=COMPUTE).run()
    return np.histogram(times, np.arange(0, 101, 10))[0], last


@pytest.mark.slow
def test_a_loop_keeps_to_the_pace_of_unlike_data():
    steps, weights = steps_by_seconds(np.eye(2))
    assert steps[-4:].sum() == pytest.approx(40 / 1.5, abs=6)
    assert weights == pytest.approx([0.5, 0.5], abs=0.15)


@pytest.mark.extended
def test_a_loop_does_not_wait_for_like_data_unless_it_is_told_to():
    assert steps_by_seconds(np.ones((2, 2)))[0].min() > 90
    assert steps_by_seconds(np.ones((2, 2)), train={"wait_for_slow": True})[0][-4:].max() < 15


@pytest.mark.extended
def test_a_loop_that_hangs_holds_the_other_for_a_short_while():
    steps, _ = steps_by_seconds(np.eye(2), hangs_at=50)
    assert steps[4] < 15 and steps[-1] > 90
