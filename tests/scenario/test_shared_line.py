"""A rate that all nodes share, and what the result says of it."""

from functools import partial

import numpy as np
import pytest

import p2pfl
from p2pfl.scenario.bottleneck import bottleneck
from p2pfl.scenario.checks import figures
from p2pfl.scenario.output.tables import summary
from p2pfl.testing import Swarm
from tests.scenario.test_programs import EXACT, ended


def in_rounds(rank, world_size):
    torch = pytest.importorskip("torch")
    model = torch.nn.Linear(100, 50)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with p2pfl.join("own", model, optimizer, members=world_size, steps=12, quiet=True) as swarm:
        for _ in range(12):
            model(torch.randn(100)).square().mean().backward()
            optimizer.step()
            swarm.step()


def gossips(rank, world_size, steps):
    with p2pfl.join("own", np.zeros(2), quiet=True) as swarm:
        for _ in range(steps):
            swarm.mix(np.ones(2))


@pytest.mark.extended
def test_a_thin_line_sets_the_time_of_all_that_is_sent():
    trace = ended(in_rounds, nodes=3, network={"shared_bytes_per_s": 20e3}).trace
    assert figures(trace)["end_s"] >= trace.sent[-1].sum() / 20e3 * 0.95
    assert summary(trace, "")["limited_by"] == "line"


@pytest.mark.slow
def test_the_processors_set_the_time_of_steps_that_do_not_wait():
    trace = ended(partial(gossips, steps=20), network={"shared_bytes_per_s": 1e6}).trace
    assert figures(trace)["line_busy"] == pytest.approx(trace.sent[-1].sum() / 1e6 / trace.seconds)
    assert bottleneck(trace).sentence.startswith("The processors set the time")


def test_a_pause_is_blamed_on_neither():
    nodes = ended(
        partial(gossips, steps=2),
        faults={"events": [{"at": 0, "until": 9, "pause": "all"}]},
        network={"shared_bytes_per_s": 1e6},
    )
    assert bottleneck(nodes.trace).name == "neither"


def test_a_run_that_has_not_ended_keeps_no_bound_on_its_end():
    cut_short = Swarm(partial(gossips, steps=99), nodes=2, compute=EXACT, duration={"seconds": 0.2})
    assert figures(cut_short.trace)["end_s"] is None
