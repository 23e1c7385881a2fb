"""Runs of small table sites that seal, in virtual time."""

from p2pfl.core.events import Stopped
from p2pfl.node.status import describe
from tests.products.tables.made_up import patients
from tests.sim.seal_checks import stored_seal
from tests.sim.sites import Events, Sites, until

NAMES = ("east", "north", "west")
SLOW_STEP_S = 0.01
"""Makes a run cheaper that waits mostly for seconds to pass, and not for steps."""


class Run(Sites):
    """Sites that take about 400 steps a second, by default."""

    def __init__(self, folder, step_s=0.002, **options):
        self._step_s = step_s
        train = {"cycle_min_s": 0.25, "cycle_target_s": 0.25, "steps_max": 100}
        events = Events(lambda event: isinstance(event, Stopped))
        options = {"label": "state", "ignore": "cost", "batch_size": 8, "train": train} | options
        super().__init__(folder, events=events, **options)

    def add_sites(self, count=3, **options):
        return [self.site(name, seed, **options) for seed, name in enumerate(NAMES[:count])]

    def site(self, name, seed=0, rows=None, **options):
        return self.add(name, rows or patients(150, seed), step_s=self._step_s, **options)

    def reason(self, host):
        """Why its node stopped last."""
        return [event.reason for place, event in self.events if place == host.place][-1]


def run_of(host):
    return describe(host.node)["progress"]


async def until_sealed(*hosts, by=None):
    """Wait until all have stored a seal of so many sites."""

    def is_sealed(host):
        seal = stored_seal(host)
        return seal and len(seal.candidate.sites) == (by or len(hosts))

    await until(lambda: all(map(is_sealed, hosts)))


async def until_ended(*hosts, within_s=120.0):
    """Wait until all nodes have stopped by themselves; return their one final seal."""
    await until(lambda: not any(host.node for host in hosts), within_s)
    seals = [stored_seal(host) for host in hosts]
    assert all(seal.is_final for seal in seals)
    assert len({host.disk.choose().saved.weights.tobytes() for host in hosts}) == 1
    return seals[0]
