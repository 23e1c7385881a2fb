"""What ordinarily differs between Linux and Windows or macOS gets a warning only if it harms."""

import numpy as np
import pytest

from tests.loop.programs import Loops, join


@pytest.mark.parametrize(("factor", "warnings"), [(1 + 2e-7, 0), (1.001, 1)])
def test_first_weights_may_differ_by_a_rounding(factor, warnings, caplog):
    def program(weights):
        with join(weights) as swarm:
            for _ in swarm.steps(5, wait_for=2):
                weights = swarm.mix(0.999 * weights)
        return swarm.result().tolist()

    first = np.linspace(-1, 1, 50, dtype=np.float32)
    a, b = Loops().together(a=lambda: program(first.copy()), b=lambda: program(factor * first))
    assert a == b
    assert caplog.text.count("first weights differ") == warnings
