"""What a gossiping loop ends with if another has ended long before."""

from functools import partial

import numpy as np
import pytest

from tests.loop.programs import join

STEP = 0.01


def descend(name, optimum, steps):
    """Take noisy steps towards an optimum; return the result and its provenance."""
    weights, rng = np.zeros(50, np.float32), np.random.default_rng(steps)
    with join(weights, name=name, train={"momentum": 0}) as swarm:
        for _ in range(steps):
            weights = swarm.mix(weights + STEP * (optimum - weights + rng.normal(0, 0.1, 50)))
    return swarm.result(), swarm.provenance


@pytest.mark.parametrize("are_alike", [True, False])
def test_the_later_loop_keeps_its_training_only_if_it_cannot_forget(loops, caplog, are_alike):
    ours = np.ones(50)
    theirs = ours if are_alike else np.repeat([1, 0], 25)
    (result, provenance), (at_parting, _) = loops.together(
        a=partial(descend, "a", ours, 600), b=partial(descend, "b", theirs, 120)
    )
    assert result == pytest.approx(ours if are_alike else at_parting, abs=0.1)
    assert np.abs(ours - at_parting).min() > 0.2
    assert sorted(provenance.contributors.values()) == ["a", "b"]
    assert ("It leaves out" in caplog.text) != are_alike
