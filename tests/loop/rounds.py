"""Small torch loops in rounds, each on a simulated host."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.build.options import config_from_options
from p2pfl.build.without_data import ModelFollower
from p2pfl.core.results.provenance import decode_seal
from p2pfl.errors import PartialResultError
from p2pfl.sim.program import Program
from tests.loop.programs import join

RATE = 0.05


class Point(nn.Module):
    """Learns a target; the ballast never changes."""

    def __init__(self, start=0.0, ballast=300):
        super().__init__()
        self.w = nn.Parameter(torch.full((2,), start))
        self.ballast = nn.Parameter(torch.zeros(ballast))

    def forward(self, target):
        return ((self.w - torch.tensor(target, device=self.w.device)) ** 2).sum()


@dataclass
class Outcome:
    model: nn.Module
    swarm: object

    @property
    def weights(self):
        tensors = self.model.state_dict().items()
        return np.concatenate([t.cpu().float().ravel() for n, t in tensors if "tracked" not in n])

    @property
    def seal(self):
        return decode_seal(self.swarm.provenance.sealed.record)

    @property
    def signers(self):
        return sorted(site.name for site in self.seal.candidate.sites)


def near(values, runs=1):
    """Up to the rounding of each run's last update, at most 4 % of its five steps."""
    return pytest.approx(values, abs=runs * 0.041 * 5 * RATE)


def loop(target, steps=20, *, model=Point, optimizer=None, after_step=None, stops=None, **options):
    """Return a program; `after_step` gets the number of steps taken, the model and the swarm."""

    def program():
        module = model()
        stepper = (optimizer or (lambda values: torch.optim.SGD(values, RATE)))(module.parameters())
        usual = {"members": 2, "steps": steps, "add_updates": True}
        swarm = join(module, stepper, **usual | options)
        with suppress(PartialResultError), swarm:  # the seal says so
            for step in range(steps if stops is None else stops):
                stepper.zero_grad()
                loss = module(target)
                loss.backward()
                stepper.step()
                swarm.step(loss)
                if after_step:
                    after_step(step + 1, module, swarm)
        return Outcome(module, swarm)

    return program


def assert_one_model(outcomes):
    first, *others = outcomes
    for other in others:
        assert other.weights.tobytes() == first.weights.tobytes()
        assert other.seal.model_id == first.seal.model_id


def start_host_without_data(loops, name="host"):
    config = config_from_options({"swarm": "loop", "no_data": True}, where="test")
    follower = ModelFollower(config, None, None)
    loops.world.start(loops.host(name), Program(follower.first_learner(), config, follower))


async def until_round(host, number, round_steps=5):
    """Wait until a host's member has the model after so many rounds of that length."""

    def reached():
        run = host.node and host.node.current_run
        if not (run and run.progress.own.batches):
            return False
        has_whole_round = not run.member.lagging()
        return has_whole_round and run.progress.own.batches >= number * round_steps

    while not reached():  # noqa: ASYNC110
        await asyncio.sleep(0.01)
