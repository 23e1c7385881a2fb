"""Tasks by epochs make one run with a node of the last release."""

import asyncio
from dataclasses import dataclass

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.plan import Plan
from p2pfl.sim.program import Program
from tests.loop.programs import Loops
from tests.node.swarm import Quadratic
from tests.sim import last_release
from tests.sim.last_release import LAST, TODAY
from tests.tiers import extended_case


@dataclass
class Drawn(Quadratic):
    plan: Plan | None = None

    def initial(self):
        return self.target / 100


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *map(extended_case, range(1, 6))])
def test_members_with_different_first_weights_end_with_one_model(seed, monkeypatch):
    if not last_release.is_available():
        pytest.skip(f"needs git, and the commit {last_release.COMMIT} in the history")
    # it imports this limit from the wire that it shares with today's node
    monkeypatch.setattr("p2pfl.core.wire.messages.BLOB_PART_BYTES_MAX", 1 << 22, raising=False)
    last_release.module(LAST, "epochs.mode")
    packages, loops = {"a": TODAY, "b": LAST, "c": TODAY}, Loops(seed)

    def node(**arguments):
        return last_release.node_of(packages[arguments["config"].name], **arguments)

    monkeypatch.setattr("p2pfl.sim.world.Node", node)
    hosts, rng = [loops.host(name) for name in packages], np.random.default_rng(seed)

    async def script():
        for host in hosts:
            learner = Drawn(rng.uniform(-1, 1, 10).astype(np.float32), plan=Plan(2, 20))
            config = NodeConfig(name=host.name, stop={"members": 3})
            loops.world.start(host, Program(learner, config))
        await asyncio.sleep(15)

    loops.play(script)
    seals = [host.disk.listing().sealed.provenance.sealed for host in hosts]
    assert len({one.model_id for one in seals}) == 1
    assert all(one.is_final and not one.shortfall for one in seals)
