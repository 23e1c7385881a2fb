"""What a loop and its status tell of members that come, go, or contribute nothing."""

import numpy as np
import pytest

from p2pfl.cli.inspect import format_status
from p2pfl.sim.threads import sleep
from tests.loop.programs import Loops, join


def train(swarm, seconds):
    weights = np.zeros(2, np.float32)
    for _ in range(seconds):
        weights = swarm.mix(weights + 1)
        sleep(1)


@pytest.mark.parametrize("quiet", [False, True])
def test_a_loop_says_who_comes_and_goes_unless_it_is_quiet(capsys, quiet):
    def program(seconds, **options):
        with join(**options) as swarm:
            train(swarm, seconds)

    Loops().together(a=lambda: program(15, quiet=quiet), b=lambda: program(4, name="b"))
    told = capsys.readouterr().err.splitlines()[1:]
    assert told == ([] if quiet else ["p2pfl: b joined; now with b", "p2pfl: b left; alone now"])


@pytest.mark.slow
def test_a_loop_that_has_stopped_stepping_is_idle_until_it_steps_again():
    def pausing():
        with join(name="b") as swarm:
            train(swarm, 5)
            states = []
            for _ in range(2):
                sleep(25)
                states.append(swarm.status()["state"])
            train(swarm, 2)
            return [*states, swarm.status()["state"]]

    def watching():
        with join() as swarm:
            train(swarm, 50)
            status = swarm.status()
            train(swarm, 10)
            return status

    seen, states = Loops().together(a=watching, b=pausing)
    assert states == ["training", "idle", "training"]
    assert seen["state"] == "training"
    assert "idle" in format_status(seen)
