"""A search over what operators do: `python -m tests.sim.fuzz --of fleets --seeds 500`.

Devices join, sleep, are split, lose power, and get wiped or restored state directories. Their
operator retires and denies members, restores models and begins anew, through the code behind those
commands. A few actions are followed by a calm and the checks of `fleet_checks.py`, several times.

Each seed uses only some kinds of action, which then come often enough to meet each other. It also
draws what its devices run (`fleet_kinds.py`).
Only the swarms of even seeds seal, since that is costly.
"""

import asyncio
from contextlib import suppress
from copy import copy
from hashlib import blake2b
from unittest.mock import patch

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.generations import steps_of
from p2pfl.core.wire.messages import NO_MODEL
from p2pfl.errors import ConfigError
from p2pfl.sim.faults import Conditions
from p2pfl.sim.host import Presence
from p2pfl.sim.isolation import outside
from p2pfl.sim.world import EPOCH_S, World
from p2pfl.storage.restore import restore
from tests.sim import link_faults
from tests.sim.backups import backup_of, forget_identity, restore_backup
from tests.sim.fleet_checks import LOOK_EVERY_S, Checks, Memory, Ruling
from tests.sim.fleet_kinds import LOOPS, PRIVACY, RELAY, TABLE, LoopProgram, kinds_of, program_of
from tests.sim.fleet_models import (
    CYCLE_S,
    CYCLE_STEPS,
    DEVICES_MAX,
    UPDATES_MAX,
    Tracer,
    UpdateLog,
    updates_in,
)
from tests.sim.last_release import commands, node_of
from tests.sim.mishaps import Result, pick
from tests.sim.state_dirs import as_state_dir

CONFIG = NodeConfig.model_validate(
    {
        "train": {
            "cycle_min_s": CYCLE_S,
            "cycle_target_s": CYCLE_S,
            "steps_max": CYCLE_STEPS,
            "rest_s": 0,
        },
        "gossip": {"codec": "float32", "exchanges_per_cycle": 1},
    }
)
MEETING_S = 120.0
"""After the last repair, all members have mixed and have noticed every absence within this."""
SETTLING_CYCLES = 4
PAUSES_S = (0.0, 0.0, 0.3, 1.0, 1.0, 3.0, 6.0, 15.0)

OF_DEVICES = ("join", "switch_off", "switch_on", "sleep", "split", "cut_power", "cut_all_power")
OF_STATE = ("wipe", "wipe_all", "put_back")
DECISIONS = ("retire", "deny", "allow", "restore", "restore_stopped", "begin_anew")
CALM = "calm"
LONG_SEEDS = (9, 18)
"""Of every 40, these have a longer story."""
_UPDATES_OF_STORY = 3 * UPDATES_MAX // 4
"""A story ends after so many, since the next calm might find no weight left to trace one."""


def plan_of(seed, of_nodes):
    """Return the actions of a seed, each with the seed of its own choices."""
    rng = np.random.default_rng([seed, 139])
    kinds = [
        pick(rng, ["join", "switch_off"]),
        pick(rng, OF_STATE + OF_DEVICES),
        pick(rng, DECISIONS),
    ]
    kinds += [kind for kind in (*OF_DEVICES, *OF_STATE, *DECISIONS) if rng.random() < 0.25]
    if set(of_nodes.of) & {*LOOPS, TABLE}:  # each of these decides what its start keeps
        kinds += ["restart_all", "deny"]
    plan = [CALM] * (rng.random() < 0.8)
    for _ in range(8 if seed % 40 in LONG_SEEDS else 3):
        plan += [*(pick(rng, kinds) for _ in range(rng.integers(1, 5))), CALM]
    return [(kind, (seed, place)) for place, kind in enumerate(plan)]


class Fleet:
    """The devices of one seed, and their operator; each action is a method."""

    config = CONFIG
    last_action = "retire_the_absent"

    def __init__(self, seed, kinds, make_world=World):
        self.kinds = kinds
        self.rng = rng = np.random.default_rng([seed, 140])
        self.story = []
        self.actions_begun = 0
        self.log = UpdateLog(lambda: self.now)
        self.checks = Checks(self.log, self._tell, kinds)
        self._name_count = pick(rng, [1, 2, DEVICES_MAX, DEVICES_MAX])
        self._has_all_classes = bool(rng.integers(2))
        keys = {"seal": self._seals(seed)} | ({"privacy": PRIVACY} if kinds.is_private else {})
        self.world = make_world(
            seed=seed,
            names=(),
            config=self.config.model_copy(update=keys),
            learner=lambda place, _: self._program(self.world.hosts[place]),
            step_s=(),
            conditions=Conditions(0.005, 0.5, loss_probability=pick(rng, [0, 0, 0.03])),
            recorder=self.checks,
        )
        self._backups = {}
        self._cuts = []
        self._loops = {}

    def _seals(self, seed):
        return seed % 2 == 0

    def _program(self, host):
        return program_of(host, self.kinds, CONFIG, Tracer(self.log, host, self._has_all_classes))

    def _node(self, *, node_id, **arguments):
        host = next(one for one in self.world.hosts if one.disk.node == node_id)
        with outside():
            return node_of(self.kinds.package(host), node_id=node_id, **arguments)

    @property
    def now(self):
        return self.world.loop.now_s

    def play(self, plan):
        try:
            with patch("p2pfl.sim.world.Node", self._node):
                self.world.play(lambda: self._script(plan))
        except Exception as error:  # report it and continue with the next seed
            self.checks.fail(repr(error))
        deaths = [f"{name} died: {why}" for name, why in self.world.deaths.items()]
        events = blake2b(repr((self.checks.events, self.story)).encode(), digest_size=8)
        return Result((*deaths, *self.checks.failures), events.hexdigest(), tuple(self.story))

    async def _script(self, plan):
        async with asyncio.TaskGroup() as self._tasks:
            watching = self._tasks.create_task(self._watch())
            try:
                await self._act(plan)
            finally:
                watching.cancel()
                for loop in self._loops.values():
                    loop.kill()

    async def _act(self, plan):
        for _ in range(self.rng.integers(2, 5) + (RELAY in self.kinds.of)):
            await self.join()
        for kind, seed in [*plan, (self.last_action, 0)]:
            self.rng = np.random.default_rng(seed)
            self.actions_begun += 1
            await getattr(self, kind)()
            if self.checks.failures or self.log.count > _UPDATES_OF_STORY:
                break
            await asyncio.sleep(pick(self.rng, PAUSES_S))

    async def _watch(self):
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            for host in self._hosts(Presence.UP):
                self.checks.look_at(host, self.now)

    def _tell(self, what):
        self.story.append(f"{self.now:6.1f} s: {what}")

    def _hosts(self, *presences):
        return [host for host in self.world.hosts if host.presence in presences]

    def _some(self, *presences):
        """Return one of these hosts in a list, which is empty if there is none."""
        hosts = self._hosts(*presences)
        return [pick(self.rng, hosts)] if hosts else []

    async def _start(self, host):
        host.disk.is_torn = False
        if host not in self._loops:
            self.world.start(host)
        elif await self._loops[host].start(self._tasks):
            self.checks.on_new_weights(host)
        self.checks.look_at(host, self.now)
        kind = self.kinds.text(host)
        self._tell(f"d{host.place} starts as {host.name} ({host.disk.node[:8]}), a {kind}")

    async def _stop(self, host):
        if host.node is not None:
            self._tell(f"d{host.place} is stopped")
            await (self._loops[host].stop() if host in self._loops else self.world.stop(host))
            self._backups.setdefault(host, self._backup(host))

    def _backup(self, host):
        return backup_of(host.disk), copy(self.checks.memory[host].decisions)

    # --- devices ---------------------------------------------------------------------------------

    async def join(self):
        place = len(self.world.hosts)
        if place < DEVICES_MAX:
            step_s = self.rng.uniform(0.5, 1.5) * CYCLE_S / CYCLE_STEPS
            host = self.world.add_host(f"pi{place % self._name_count}", step_s)
            kind = self.kinds.of[place]
            if kind in LOOPS:
                self._loops[host] = LoopProgram(self.world, host, kind, self.config, self.log)
            if self.kinds.has_nats and kind != RELAY:
                host.site = f"site {place}"
            await self._start(host)

    async def switch_off(self):
        for host in self._some(Presence.UP):
            await self._stop(host)

    async def switch_on(self):
        for host in self._some(Presence.DOWN, Presence.PAUSED):
            await self._wake(host)

    async def _wake(self, host):
        if host.node is None:
            await self._start(host)
        else:
            self._tell(f"d{host.place} wakes")
            self.world.resume(host)

    async def restart_all(self):
        hosts = self._hosts(Presence.UP)
        for host in hosts:
            await self._stop(host)
        for host in hosts:
            await self._start(host)

    async def sleep(self):
        for host in self._some(Presence.UP):
            self._tell(f"d{host.place} sleeps")
            self.world.sleep(host)

    async def split(self):
        """Another split replaces the one before. Devices that are yet to join have a side too."""
        self._mend_network()
        side = [place for place in range(DEVICES_MAX) if self.rng.random() < 0.4]
        addresses = [f"10.0.0.{place}:4000" for place in range(DEVICES_MAX)]
        inside = [addresses[place] for place in side]
        outside = [address for address in addresses if address not in inside]
        self._tell(f"the network splits {side} off")
        self._cuts = link_faults.partition(self.world.network.links, inside, outside)

    def _mend_network(self):
        self.world.network.links.repair(*self._cuts)
        self._cuts = []

    async def cut_power(self):
        await self._cut_power(self._some(Presence.UP, Presence.PAUSED))

    async def cut_all_power(self):
        await self._cut_power(self._hosts(Presence.UP))

    async def _cut_power(self, hosts):
        for host in hosts:
            self._tell(f"d{host.place} loses power")
            self.world.kill(host, silently=True)
            self.checks.on_power_cut(host, self.now)
        for host in hosts:
            if self.rng.random() < 0.7:
                await asyncio.sleep(self.rng.uniform(0.1, 4))
                await self._start(host)

    # --- state directories -----------------------------------------------------------------------

    async def wipe(self):
        await self._wipe(self._some(Presence.UP, Presence.DOWN))

    async def wipe_all(self):
        """All begin with new state directories, but for those that are off or asleep."""
        if self.rng.random() < 0.7:
            await self.switch_off()
        await self._wipe(self._hosts(Presence.UP))

    async def _wipe(self, hosts):
        for host in hosts:
            await self._stop(host)
        for host in hosts:
            self._tell(f"d{host.place} gets a new state directory")
            self.world.wipe(host)
            if host in self._loops:
                self._loops[host].forget_file()
            self.checks.memory[host] = Memory()
            await self._start(host)

    async def put_back(self):
        """A device gets the backup from its first stop, and a new id as docs/operate.md says."""
        for host in self._some(Presence.UP, Presence.DOWN):
            await self._stop(host)
            disk, decisions = self._backups.pop(host, None) or self._backup(host)
            has_run_since = (disk.node, disk.incarnation) != (host.disk.node, host.disk.incarnation)
            self._tell(f"d{host.place} gets its backup")
            restore_backup(self.world, host, disk)
            if host in self._loops:
                self._loops[host].forget_file()
            if has_run_since:
                forget_identity(host)
            self.checks.memory[host] = Memory(decisions)
            await self._start(host)

    # --- decisions -------------------------------------------------------------------------------

    async def retire(self):
        if len(self._hosts(Presence.UP)) == len(self.world.hosts):
            await self.switch_off()
        for host in self._some(Presence.UP):
            if absent := self.checks.absent_ids(self._hosts(Presence.UP), self.checks.status(host)):
                await self._retire(host, pick(self.rng, absent))

    async def _retire(self, host, node):
        began = self.now
        try:
            await self._command(host, "retiring", "retire", node[:8])
        except ConfigError as error:
            self._tell(f"d{host.place} does not retire {node[:8]}: {error}")
        else:
            self._tell(f"d{host.place} retires {node[:8]}")
            self.checks.on_ruling(host, Ruling("retired", node, True, began))

    async def deny(self):
        for host in self._some(Presence.UP):
            other = pick(self.rng, self.world.hosts)
            if not self._is_only_link(other):
                await self._rule_on(host, other.disk.node, "deny")

    def _is_only_link(self, host):
        return self.kinds.has_nats and self.kinds.of[host.place] == RELAY

    async def _command(self, host, name, verb, word):
        """Ask the node, and the one that a new spec puts in its place before it has answered."""
        with outside():
            command = getattr(commands(self.kinds.package(host), name), verb)
        if TABLE not in self.kinds.of:
            return await command(host.node, word, is_study=False)
        while True:
            node = host.node
            asking = self.world.loop.create_task(command(node, word, is_study=False))
            while host.node is node and not asking.done():
                await asyncio.wait([asking], timeout=LOOK_EVERY_S)
            if not asking.cancel():
                return asking.result()

    async def allow(self):
        for host in self._some(Presence.UP):
            if denied := sorted(self._denied()):
                await self._rule_on(host, pick(self.rng, denied), "allow")

    async def _rule_on(self, host, node, command):
        await asyncio.sleep(1)  # of two commands within a second, the one that allows wins
        began = self.now
        try:
            await self._command(host, "retiring", command, node[:8])
        except ConfigError as error:
            self._tell(f"d{host.place} refuses to {command} {node[:8]}: {error}")
        else:
            self._tell(f"d{host.place} was told at {began:.1f} s to {command} {node[:8]}")
            self.checks.on_ruling(host, Ruling("denied", node, command == "deny", began))

    def _denied(self):
        """Return the ids that any running node denies."""
        records = [host.node.member_record for host in self._hosts(Presence.UP)]
        return {
            node for one in records for node, denial in one.denials.items() if not denial.is_lifted
        }

    async def restore(self):
        for host in self._some(Presence.UP):
            await self._restore(host, self._some_model(host))

    async def begin_anew(self):
        for host in self._some(Presence.UP):
            await self._restore(host, "initial")

    async def _restore(self, host, choice):
        self.checks.look_at(host, self.now)
        self.checks.restoring = host
        self._tell(f"d{host.place} is told to restore '{choice}'")
        try:
            await self._command(host, "restoring", "restore", choice)
        except ConfigError as error:
            self._tell(f"d{host.place} refuses: {error}")
        else:
            if self.checks.restoring:
                self.checks.fail(f"d{host.place} has not replaced its model")
        self.checks.restoring = None

    async def restore_stopped(self):
        for host in self._some(Presence.UP, Presence.DOWN):
            await self._stop(host)
            if (saved := host.disk.load()) is not None:
                choice = self._some_model(host)
                try:
                    with as_state_dir(host.disk, CONFIG.swarm, EPOCH_S + self.now) as path:
                        restore(path, choice)
                except ConfigError as error:
                    self._tell(f"d{host.place} refuses: {error}")
                else:
                    self._on_restore(host, choice, host.disk.load().weights, saved)
            await self._start(host)

    def _some_model(self, host):
        listing = host.disk.listing()
        return pick(self.rng, ["latest", *listing.named(), *(model.id for model in listing.models)])

    def _on_restore(self, host, choice, chosen, saved):
        chosen, replaced = updates_in(chosen), updates_in(saved.weights)
        old, new = self.log.text(replaced), self.log.text(chosen)
        self._tell(f"d{host.place} restores '{choice}', {new}, in place of {old}")
        self.checks.on_restore(host, chosen, replaced, steps_of(saved.age), self.now)

    # --- calm ------------------------------------------------------------------------------------

    async def calm(self):
        """All is repaired, but some devices stay off or asleep."""
        self._mend_network()
        for host in self._hosts(Presence.DOWN, Presence.PAUSED):
            if self.rng.random() < 0.35 or not self._hosts(Presence.UP) or self._is_only_link(host):
                await self._wake(host)
        self._tell("calm")
        await self._meet()
        for _ in range(SETTLING_CYCLES):
            await asyncio.sleep(CYCLE_S)
            for host in self._members():
                self.checks.look_at_seal(host)
        await self._meet()
        if not self.checks.failures:
            await self.checks.after_calm(self._members(), self.now)

    def _members(self):
        denied = self._denied()
        members = [host for host in self._hosts(Presence.UP) if host.disk.node not in denied]
        is_blank_relay = len(members) == 1 and members[0].node.layout.digest == NO_MODEL
        return [] if is_blank_relay else members

    async def _meet(self):
        since, checks = self.now, self.checks

        def is_over():
            members = self._members()
            absent = self._hosts(Presence.DOWN, Presence.PAUSED)
            if self.kinds.has_nats and not checks.have_heard(members, since):
                return False
            return checks.have_met(members, since) and checks.have_missed(members, absent)

        with suppress(TimeoutError):
            async with asyncio.timeout(MEETING_S):
                while not (checks.failures or is_over()):  # noqa: ASYNC110
                    await asyncio.sleep(CYCLE_S / 2)
                return
        self.checks.fail("the members do not train one model, or take an absent one for alive")

    async def retire_the_absent(self):
        """In the end nobody is waited for, so that every export must cover all members."""
        members, told = self._members(), len(self.story)
        for host in members:
            for node in self.checks.absent_ids(members, self.checks.status(host)):
                if node in host.node.member_record.known:
                    await self._retire(host, node)
        if len(self.story) > told:
            await self.calm()


def play(seed, kinds=None):
    kinds = kinds or kinds_of(seed)
    return Fleet(seed, kinds).play(plan_of(seed, kinds))


def play_shrunk(seed, kinds=None):
    kinds = kinds or kinds_of(seed)
    return shrunk(lambda: Fleet(seed, kinds), plan_of(seed, kinds))


def shrunk(make_fleet, plan):
    """Leave out each action without which a plan still fails; that takes a run for each."""
    fleet = make_fleet()
    result = fleet.play(plan)
    if not result.failures:
        return result
    plan = plan[: fleet.actions_begun]
    for action in reversed(plan):
        shorter = [one for one in plan if one != action]
        if (found := make_fleet().play(shorter)).failures:
            plan, result = shorter, found
    return result
