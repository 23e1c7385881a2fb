"""What may befall the members of a run by epochs, beyond `Mishaps`; not all is repaired."""

import asyncio

from p2pfl.sim.faults import Conditions, Link
from tests.sim import link_faults
from tests.sim.backups import backup_of, restore_backup
from tests.sim.mishaps import Mishaps, pick

_RESTART_S = 7.0


def lose_large_messages(network, is_lost, most_bytes=900):
    """Lose those for which `is_lost(source, target)` holds, as a wrong MTU does; probes pass."""
    transmit = network._transmit

    def lossy(source, target, nbytes, *delivery):
        if nbytes <= most_bytes or not is_lost(source.address, target.address):
            transmit(source, target, nbytes, *delivery)

    network._transmit = lossy


class Troubles(Mishaps):
    """Args and `story` as for `Mishaps`.

    Attributes:
        crashing: the hosts whose programs are to fail at their next step.
        restored: those that have got a backup.
    """

    def __init__(self, world, rng, start):
        of_state = self.lose_state, self.restore_backup, self.cut_power, self.crash_at_every_start
        of_links = self.split, self.cut_one_way, self.hold, self.delay, self.thin_line
        super().__init__(world, rng, start, *of_state, *of_links, self.lose_large_messages)
        self._kinds += [self.cut_power] * 2  # few of them find an old checkpoint
        self.crashing, self.restored = set(), set()
        self._backups = {}
        self._links = {host: [] for host in world.hosts}
        self._black_holes = {}
        lose_large_messages(world.network, self._is_lost)

    def plan(self, seconds):
        """Draw what happens when, and to whom."""
        rng, hosts = self._rng, self._world.hosts
        plan = [(pick(rng, [0, 0, 0, rng.uniform(0, seconds / 3)]), self.start, h) for h in hosts]
        for _ in range(rng.integers(1, 5)):
            at, kind, host = rng.uniform(0, seconds), pick(rng, self._kinds), pick(rng, hosts)
            plan.append((at, kind, host))
            if kind == self.restore_backup:  # only restarts since make it repeat an incarnation
                saved_at, *crashes = sorted(rng.uniform(0, at, rng.integers(1, 4)))
                plan.append((saved_at, self.back_up, host))
                plan += [(one, self.kill, host) for one in crashes]
                plan += [(one + 0.5, self.start, host) for one in crashes]
            if kind == self.cut_power:
                plan += [(at + rng.uniform(1, 4), self.start, h) for h in hosts if h is not host]
                plan.append((at + rng.uniform(3, 20), self.start, host))
            elif kind == self.pause or rng.random() < 0.85:
                plan.append((at + rng.uniform(0, pick(rng, [5, 20, 40])), self.repair, host))
        return sorted(plan, key=lambda step: step[0])

    async def happen(self, seconds):
        """Return after the last repair."""
        world = self._world
        async with asyncio.TaskGroup() as self._stops:
            for at, kind, host in self.plan(seconds):
                await asyncio.sleep(at - world.loop.time())
                self.tell(f"{kind.__name__} {host.name}")
                kind(host)
        line = world.network.conditions
        world.network.conditions = Conditions(
            latency_s=line.latency_s, shared_bytes_per_s=line.shared_bytes_per_s
        )

    async def manage_services(self):
        """Start the programs that crash again and again, until cancelled."""
        while True:
            await asyncio.sleep(_RESTART_S)
            for host in self._world.hosts:
                if host in self.crashing:
                    self.start(host)

    def tell(self, text):
        self.story.append(f"{self._world.loop.time():6.2f} s: {text}")

    def repair(self, host):
        links = self._world.network.links
        links.repair(*[link for link in links if link in self._links[host]])
        self.crashing.discard(host)
        self._black_holes.pop(host, None)
        self._set_rate(host, "up_bytes_per_s", None)
        self._set_rate(host, "down_bytes_per_s", None)
        super().repair(host)

    # --- state -----------------------------------------------------------------------------------

    def back_up(self, host):
        self._backups[host] = backup_of(host.disk)

    def restore_backup(self, host):
        self.kill(host)
        restore_backup(self._world, host, self._backups[host])
        self.restored.add(host)

    def lose_state(self, host):
        self.kill(host)
        self._world.wipe(host)

    def cut_power(self, laptop):
        """All but one fall back to their checkpoints."""
        for host in self._world.hosts:
            (self.stop if host is laptop else self.kill)(host)

    def crash_at_every_start(self, host):
        self.crashing.add(host)

    # --- links -----------------------------------------------------------------------------------

    def _sides(self, host):
        """The host and all others, in any order."""
        others = frozenset(one.address for one in self._world.hosts if one is not host)
        return (frozenset([host.address]), others)[:: pick(self._rng, [1, -1])]

    def _open(self, host, *links):
        self._links[host] += map(self._world.network.links.open, links)

    def split(self, host):
        addresses = self._rng.permutation([one.address for one in self._world.hosts]).tolist()
        self._links[host] += link_faults.partition(
            self._world.network.links, addresses[::2], addresses[1::2]
        )

    def cut_one_way(self, host):
        self._open(host, Link(*self._sides(host), is_cut=True))

    def hold(self, host):
        one, other = self._sides(host)
        self._open(host, Link(one, other, held=[]), Link(other, one, held=[]))

    def delay(self, host):
        (one, other), latency_s = self._sides(host), pick(self._rng, [0.3, 1.0, 3.0])
        self._open(host, Link(one, other, latency_s), Link(other, one, latency_s))

    def thin_line(self, host):
        key = pick(self._rng, ["up_bytes_per_s", "down_bytes_per_s"])
        self._set_rate(host, key, pick(self._rng, [3_000, 10_000]))

    def _set_rate(self, host, key, rate):
        setattr(host, key, rate)
        if host.process is not None:
            setattr(host.process.transport, key, rate)

    def lose_large_messages(self, host):
        self._black_holes[host] = self._sides(host)

    def _is_lost(self, source, target):
        return any(source in one and target in other for one, other in self._black_holes.values())
