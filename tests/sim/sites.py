"""Table sites and members without data in a simulated world, each with its own configuration.

    sites = Sites(tmp_path, label="state", ignore="cost")
    east = sites.add("east", patients(100), behind_nat=True)
    host = sites.add("host")  # without rows: a member without data

    async def script():
        sites.start()
        await until(sites.have_mixed)
        print(east.node.layout, east.disk.listing(), sites.spec(east))

    sites.play(script)

They run the real agreement on a spec, and sign their documents.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from p2pfl.build.options import config_from_options
from p2pfl.build.preparation import load_task
from p2pfl.build.without_data import ModelFollower
from p2pfl.config import NodeConfig
from p2pfl.core.privacy.budget import Budget
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.learning.private.private import Mechanism
from p2pfl.products.tables.spec.spec_file import spec_of_model
from p2pfl.products.tables.task.scaled_task import ScaledTask
from p2pfl.products.tables.task.task import TableTask
from p2pfl.sim.faults import Conditions
from p2pfl.sim.isolation import outside
from p2pfl.sim.program import Program
from p2pfl.sim.world import World
from tests.products.tables.made_up import write

STEP_S = 0.05
"""A slow device, so that a virtual second costs little."""
CALM = {"train": {"cycle_min_s": 0.5}, "checkpoint_every_s": 5.0}


class Events(list):
    """A recorder that keeps (host's place, event) of every event that `is_kept` takes."""

    def __init__(self, is_kept=lambda event: True):
        self._is_kept = is_kept

    def record(self, place, event):
        if self._is_kept(event):
            self.append((place, event))

    def on_down(self, place):
        pass

    def on_resume(self, place):
        pass


async def until(holds, within_s=120.0):
    """Wait in virtual time for a condition."""
    with suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while not holds():  # noqa: ASYNC110
                await asyncio.sleep(0.25)
    assert holds(), f"it did not come true within {within_s:g} s"


@dataclass
class _Member:
    options: dict
    task: TableTask | None = None
    budget: Budget | None = None
    invitation: Invitation | None = None


class Sites:
    """A world of table sites.

    Args:
        folder: takes the sites' CSV files.
        options: of all sites, as those of `start_node`.

    Attributes:
        world: its `kill`, `stop`, `start`, `pause` and `wipe` take what `add` returns.
    """

    def __init__(self, folder, *, seed=0, conditions=None, events=None, **options):
        self.events = Events() if events is None else events
        self.world = World(
            seed=seed,
            names=(),
            config=NodeConfig(),
            learner=outside()(self._program),  # reading a table may take threads
            step_s=(),
            jitter=0.1,
            conditions=conditions or Conditions(),
            recorder=self.events,
            signs=True,
        )
        self._folder = folder
        self._options = options
        self._members = []

    def add(self, name, rows=None, *, behind_nat=False, step_s=STEP_S, **options):
        """Add a host with these rows and further options; it is not started.

        Without rows, it has no data, or a `task` file with `swarm_scaling`.
        """
        host = self.world.add_host(name, step_s)
        host.site = name if behind_nat else ""
        if rows is None:
            options = ({} if "task" in options else {"no_data": True}) | options
        else:
            options = {"task": self.write(host, rows)} | self._options | options
        self._members.append(_Member({"name": name} | options))
        return host

    def write(self, host, rows):
        """Replace a site's file."""
        return write(self._folder / f"{host.name}.csv", rows)

    def options(self, host):
        """A site's options; a change counts from its next start."""
        return self._members[host.place].options

    def invite(self, host, invitation):
        """Tell a member without data which model it starts with."""
        self._members[host.place].invitation = invitation

    def task(self, host):
        """The `TableTask` of a site's latest start."""
        return self._members[host.place].task

    def start(self, *hosts):
        """Start these hosts, or all."""
        for host in hosts or self.world.hosts:
            self.world.start(host)

    async def stop(self, *hosts):
        """Shut these hosts down, or all."""
        await asyncio.gather(*map(self.world.stop, hosts or self.world.hosts))

    def pass_days(self, days):
        """Put all clocks ahead at once, which costs nothing."""
        for host in self.world.hosts:
            host.clock_ahead_s += days * 86_400

    def play(self, script):
        """Run a script; no node may die in it."""
        result = self.world.play(script)
        assert self.world.deaths == {}
        return result

    def have_mixed(self, *hosts):
        """Whether these hosts, or all that run, have one model and have exchanged it."""
        nodes = [host.node for host in hosts or self.world.hosts if host.node]
        is_one = len({node.layout.digest for node in nodes}) == 1
        return is_one and all(node.state.mixes for node in nodes)

    def spec(self, host):
        """The spec of a running node; None if it has none."""
        return spec_of_model(host.node.layout.facts, self._folder)

    def _program(self, place, starts):
        host = self.world.hosts[place]
        member = self._members[place]
        config = config_from_options(member.options, CALM, where=host.name)
        host.kept_models_bytes = config.kept_models_bytes
        found = host.disk.checkpoint()
        if config.no_data:
            follower = ModelFollower(config, found, member.invitation)
            return Program(follower.first_learner(), config, follower)
        seed = int(self.world.rng("table", place, starts).integers(2**31))
        if config.task.endswith(".py"):
            loaded = load_task(config, allow_code=True)
            scaled = ScaledTask(*loaded, config, seed, found, host.disk.documents)
            return Program(scaled.first_learner(None), config, scaled.follower)
        mechanism = None
        if config.privacy.is_on:
            member.budget = member.budget or Budget(config.privacy)
            mechanism = Mechanism(member.budget, np.random.default_rng(seed).bytes)
        task = member.task = TableTask(config, seed, found)
        return Program(task.first_learner(mechanism), config, task.follower)
