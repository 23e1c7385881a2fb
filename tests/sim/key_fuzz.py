"""The story of a fleet's keys, which `--of fleets` tells too: `python -m tests.sim.fuzz --of keys`.

Devices join by a code, a key file or an invitation, or beside another node of their user. Keys
change and devices are locked out amid the mishaps of `fleet_fuzz.py`, also across a split and past
sleepers, and the power may fail in the middle. A lost device runs on, and its thief gives the same
commands. Towards the end, homes stop lasting, all get new state directories, or a new key is
written over the key files. `key_checks.py` says what must hold, and `key_world.py` how the
product's code runs here.
"""

import asyncio
import shutil
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from p2pfl.access import files, redeemed
from p2pfl.access.choice import choose, settle
from p2pfl.access.codes import read_join
from p2pfl.access.keeping import Keys
from p2pfl.access.pairing import redeem
from p2pfl.config import DeviceConfig, NodeConfig
from p2pfl.errors import ConfigError, ProtectionError, StateError
from p2pfl.lan.credentials.invitation import Access
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.sim.host import Presence
from p2pfl.sim.threads import in_thread
from tests.fuzz.feeding import scratch
from tests.sim import fleet_fuzz, link_faults
from tests.sim.backups import forget_identity
from tests.sim.fleet_fuzz import CALM, Fleet, shrunk
from tests.sim.fleet_kinds import LOADING, LOOPS, RELAY, kinds_of
from tests.sim.fleet_models import CYCLE_STEPS
from tests.sim.key_checks import KeyChecks
from tests.sim.key_world import AFTER_WRITING, BEFORE_WRITING, Credentials, End, KeyedWorld
from tests.sim.mishaps import pick

CYCLE_S = 4.0
"""Training is slower than in the other story, since here only that it goes on is checked."""
CONFIG = NodeConfig.model_validate(
    fleet_fuzz.CONFIG.model_dump(exclude_unset=True)
    | {
        "train": {
            "cycle_min_s": CYCLE_S,
            "cycle_target_s": CYCLE_S,
            "steps_max": CYCLE_STEPS,
            "rest_s": 0,
        },
        "membership": {"probe_interval_s": 2.0},
    }
)
MEETING_S = 240.0
"""After the last repair, all members have one key and have mixed within this."""

OF_KEYS = ("lock_out", "change_key", "sleep_through_changes", "lock_out_across_split")
OTHERS = (*fleet_fuzz.OF_DEVICES, "restart_all", "wipe", "put_back", "retire", "deny", "allow")
OF_DISKS = ("lose_homes", "change_model", "overwrite_key_files", "join_in_two_tries")
PASTED = ("{}", "**{}**", "({}).", "p2pfl node task.py --join {} --name boris")
_PATIENCES_S = (0.1, 0.1, 1.0, 12.0)
"""The operator does not always wait for a command's end before the next action."""
_READING_S = 3.0
_MIDDLE_S = 0.06
"""A pairing, or a key's way to the members that are here, takes about so long."""


def plan_of(seed):
    """Return the actions of a seed, each with the seed of its own choices."""
    rng = np.random.default_rng([seed, 154])
    of_keys = [pick(rng, OF_KEYS) for _ in range(3)]
    kinds = ["join", pick(rng, of_keys), pick(rng, OTHERS)]
    kinds += [kind for kind in (*OTHERS, "pair_again") if rng.random() < 0.2]
    plan = ["join"] * rng.integers(1, 3) + [CALM] * (rng.random() < 0.85)
    for one in of_keys:
        actions = [one, *(pick(rng, kinds) for _ in range(rng.integers(4)))]
        plan += [*map(str, rng.permutation(actions)), CALM]
    for one in rng.permutation(OF_DISKS)[:2]:
        plan += [str(one), CALM]
    return [(kind, (seed, 154, place)) for place, kind in enumerate(plan)]


@dataclass(frozen=True)
class Command:
    """How a device's node is started.

    Attributes:
        code: the key of its pairing code.
        is_new: it has not been run yet.
    """

    home: str
    given: Access = Access()  # noqa: RUF009 (it is frozen)
    code: SwarmKey | None = None
    is_new: bool = True


class KeyedFleet(Fleet):
    """The devices of one seed, in a closed swarm."""

    config = CONFIG
    last_action = "pair_again"

    def __init__(self, seed):
        kinds = _kinds_of(seed)
        rng = np.random.default_rng([seed, 155])
        self.key_checks = KeyChecks(lambda text: self.checks.fail(text), self._tell)
        super().__init__(seed, kinds, partial(KeyedWorld, self.key_checks, rng.random() < 0.5))
        self._key_file = Access(SwarmKey(rng.bytes(16)))
        self._has_key_file = bool(kinds.older) or rng.random() < 0.3
        self._mishaps = pick(rng, [0, 0.3, 0.6])
        self._commands, self._ring_backups, self._ids = {}, {}, set()
        self._has_lasting_homes, self._tries_again = True, False
        self.agreed = 0
        """The calms after which several members had one later key."""

    def _seals(self, seed):
        return False

    def play(self, plan):
        with scratch() as self._folder, self.world.patched(CONFIG.swarm):
            return super().play(plan)

    async def _watch(self): ...

    def _ends(self, *presences):
        return [self.world.ends[host] for host in self._hosts(*presences)]

    def _able(self):
        """Return the running nodes that take commands; mostly those that no thief has."""
        ends = [one for one in self._ends(Presence.UP) if one.keys]
        honest = [one for one in ends if one.credentials.node not in self.key_checks.lost]
        return honest if honest and self.rng.random() < 0.75 else ends

    # --- starting --------------------------------------------------------------------------------

    async def _start(self, host):
        if host not in self._commands:
            host.step_s = self.rng.uniform(0.5, 1.5) * CYCLE_S / CYCLE_STEPS
            if (command := await self._first_command(host)) is None:
                return
            self._commands[host] = command
        command = self._commands[host]
        before = self.world.ends.get(host)
        end = self.world.ends[host] = self._new_end(host, command.home)
        end.context().run(self._choose_key, end, command)
        is_new = host.disk.node not in self._ids or command.is_new
        self._ids.add(host.disk.node)
        self._commands[host] = replace(command, is_new=False)
        await super()._start(host)
        self.key_checks.on_start(end, is_new=is_new)
        if before is not None and before.path != end.path:
            self.key_checks.on_move(before, end)

    def _new_end(self, host, home):
        end = End(host, self._folder / home, self.world.moves[host])
        end.path.mkdir(parents=True, exist_ok=True)
        is_shared = any(one.home == end.home for one in self._ends(Presence.UP, Presence.PAUSED))
        if not (self._has_lasting_homes or is_shared):
            shutil.rmtree(end.home / CONFIG.swarm, ignore_errors=True)
            for file in end.home.glob(".code-*"):
                file.unlink()
        return end

    def _choose_key(self, end, command, *, change_protection=False):
        """Do what a start does, and what its errors tell the user to."""
        host = end.host
        host.disk.node = self.world.id_of(host)
        if host.place in self.kinds.older:
            end.credentials = Credentials(host.disk.node, command.given.swarm_key)
            return
        config = self._options(end, change_protection=change_protection)
        paired = command.code and redeemed.once(command.code, end.path, _spent)
        if command.given.swarm_key and not paired:
            files.write_private(key_file := end.path / "swarm.key", command.given.swarm_key.text)
            config = config.model_copy(update={"key_file": str(key_file)})
        try:
            choice = choose(config, command.given, end.path, paired and paired.ring)
            access, ring, own = choice.access, choice.ring, files.node_ring(end.path)
            if own and own.key != ring.key and not (access.is_successor or change_protection):
                assert command.is_new, "the same command as before is refused"
                raise ProtectionError("another key", reason="", options=())
        except ProtectionError:
            self._tell(f"d{host.place} gets --change-protection")
            self._choose_key(end, command, change_protection=True)
        except StateError:
            assert host.disk.node in self.key_checks.lost
            self._tell(f"d{host.place} is told that it is locked out, and gets a new id")
            forget_identity(host)
            self._choose_key(end, command)
        else:
            self.key_checks.first = self.key_checks.first or ring.secret
            end.credentials = Credentials(host.disk.node, ring.key)
            origin = settle(config, choice, end.path, paired and paired.giver)
            end.keys = Keys(ring, origin, end.credentials, config, end.path, is_study=False)
            if paired:
                paired.keep(end.path)
            self._watch_changes(end)

    def _options(self, end, **options):
        options |= {"name": end.host.name, "state_dir": str(end.path)}
        return DeviceConfig(task="any", swarm=CONFIG.swarm, open=False, **options)

    def _watch_changes(self, end):
        holder, checks = end.keys.holder, self.key_checks
        change_key, new_key = holder.change_key, holder._new_key

        def noting(keep, lost):
            key = new_key()
            checks.changes[key.secret.hex()] = checks.on_change(end, keep, lost)
            holder._new_key = lambda: key
            change_key(keep, lost)
            holder._new_key = new_key

        holder.change_key = noting

    async def _first_command(self, host):
        """Return None if the device has got no key; it is tried again at the next calm."""
        home, rng = f"home{host.place}", self.rng
        if self._has_key_file:
            self.key_checks.first = self._key_file.swarm_key.secret.hex()
            if not self._commands or host.place in self.kinds.older or rng.random() < 0.5:
                return Command(home, self._key_file)
        if not self._commands:
            return Command(home)
        if rng.random() < 0.2 and not self.kinds.has_nats:
            other = pick(rng, list(self._commands))
            if other.place not in self.kinds.older:
                self._tell(f"d{host.place} is another node of the user of d{other.place}")
                command = self._commands[other]
                return Command(command.home) if command.code else command
        if not (able := [one for one in self._able() if not one.host.site]):
            return None
        at = pick(rng, able)
        if rng.random() < 0.15:
            self._tell(f"d{host.place} gets an invitation from d{at.host.place}")
            self.key_checks.on_admission(self._folder / home, at.ring)
            self.key_checks.on_sending(at)
            return Command(home, Access(at.ring.key))
        return await self._pair(host, home, at)

    async def _pair(self, host, home, at):
        if not (answer := await self._ask(at, max(_PATIENCES_S), verb="pair")):
            return None
        self._tell(f"d{host.place} gets a code from d{at.host.place}")
        code = read_join(PASTED[len(self.story) % len(PASTED)].format(answer["code"]))

        async def redeeming(end):
            options = self._options(end, mdns=False, peers=answer["addresses"])
            try:
                return await in_thread(end.context().run, redeem, code, options)
            except ConfigError as error:
                self._tell(f"d{host.place} is not paired: {error}")
                if "used already" in str(error):
                    self.checks.fail(f"a start of d{host.place} that failed has spent its code")

        for is_last in (False, True) if self._tries_again else (True,):
            end = self._new_end(host, home)
            self.world.plug_in(end, self.world.network.attach(host.address, host.context))
            end.wire.site = host.site
            end.dies = None if is_last else pick(self.rng, [BEFORE_WRITING, AFTER_WRITING])
            async with self._perhaps_a_mishap([at, end]):
                found = await self._tasks.create_task(redeeming(end), context=end.context())
        if found is None or end.is_dead:
            return None
        self.key_checks.on_admission(end.home, found.ring, at.credentials.node)
        return Command(home, Access(found.invitation.key), code)

    async def pair_again(self):
        """Pair the devices that were left out or are found again, as their warning says."""
        members = self._keyed_members()
        givers = [one for one in members if one.keys and not one.host.site]
        apart = [one for one in self._ends(Presence.UP) if one.keys and one not in members]
        for end in apart if givers else ():
            await self._stop(end.host)
            if command := await self._pair(end.host, end.home.name, pick(self.rng, givers)):
                self._commands[end.host] = command
            await self._start(end.host)
        if givers and apart:
            await self.calm()

    def _backup(self, host):
        file = self.world.ends[host].path / files.RING_FILE
        self._ring_backups.setdefault(host, file.read_bytes() if file.exists() else None)

    async def put_back(self):
        """A device gets the ring from its first stop, and a new id as docs/operate.md says."""
        for host in self._some(Presence.UP, Presence.DOWN):
            await self._stop(host)
            if ring := self._ring_backups.pop(host, None):
                self._tell(f"d{host.place} gets its backup")
                (self.world.ends[host].path / files.RING_FILE).write_bytes(ring)
                forget_identity(host)
            await self._start(host)

    # --- disks -----------------------------------------------------------------------------------

    async def lose_homes(self):
        """Only state directories last from now on. A device gets a second one, and is then lost."""
        self._tell("no home lasts any more")
        self._has_lasting_homes, self.world.keeps_old_directories = False, True
        await self.restart_all()
        hosts = [one.host for one in self._keyed_members() if one.keys]
        if others := [host for host in hosts[1:] if not self._is_only_link(host)]:
            await self._wipe([moved := pick(self.rng, others)])
            await self.calm()
            await self._change_at(self.world.ends[hosts[0]], [moved])

    async def change_model(self):
        """All that run get a new state directory beside the old one, and keep their commands."""
        self.world.keeps_old_directories = True
        await self._wipe(self._hosts(Presence.UP))

    async def join_in_two_tries(self):
        """The power fails while a device stores what its code has brought."""
        self._tries_again = True
        await self.join()

    async def overwrite_key_files(self):
        """The running members that have a key file get a new key in it."""
        key, ends = SwarmKey(self.rng.bytes(16)), self._keyed_members()
        commands = {one: self._commands[one.host] for one in ends if one.keys}
        ends = [one for one, its in commands.items() if its.given.swarm_key and not its.code]
        self._tell(f"{[one.host.place for one in ends]} get the key {key.tag[:4]} in their file")
        self.key_checks.on_key_file(key, ends)
        for end in ends:
            (end.path / "swarm.key").write_text(key.text)
            self._commands[end.host] = replace(commands[end], given=Access(key))
        await asyncio.sleep(_READING_S)
        for end in ends:
            if not (end.is_dead or end.ring.knows(key)):
                self.checks.fail(f"d{end.host.place} ignores its key file")

    # --- changes of key --------------------------------------------------------------------------

    async def _ask(self, end, patience_s, **question):
        """Return a node's answer, or None if it refuses, ends or takes longer."""
        answers = asyncio.Queue()
        if end.is_dead or end.host.presence is not Presence.UP:
            return None
        end.questions.put_nowait((question, answers))
        try:
            async with asyncio.timeout(patience_s):
                answer = await answers.get()
        except TimeoutError:
            return None
        if isinstance(answer, ConfigError):
            self._tell(f"d{end.host.place} refuses: {answer}")
            return None
        return answer

    @asynccontextmanager
    async def _perhaps_a_mishap(self, ends):
        """One of these processes may lose power or fall asleep in the middle of a command."""
        if self.rng.random() >= self._mishaps:
            yield
            return
        end = pick(self.rng, ends)
        how = pick(self.rng, [BEFORE_WRITING, AFTER_WRITING, "power", "power", "sleep"])
        delay_s, host = self.rng.uniform(0, _MIDDLE_S), end.host

        def strike():
            if how == "sleep":
                self._tell(f"  d{host.place} falls asleep")
                self.world.sleep(host)
            else:
                self._tell(f"  d{host.place} loses power")
                self.world.cut_power(end)

        timer = None
        if how in (BEFORE_WRITING, AFTER_WRITING):
            self._tell(f"  d{host.place} will lose power {how}")
            end.dies = how
        else:
            timer = self.world.loop.call_later(delay_s, strike)
        yield
        end.dies = None
        if timer is not None:
            timer.cancel()

    async def _change_at(self, end, named):
        ids, patience_s = [one.disk.node for one in named], pick(self.rng, _PATIENCES_S)
        whom = ", ".join(f"d{one.place}" for one in named) or "nobody"
        keep = self._admitted_by(ids, end) if len(self.story) % 2 else []
        self._tell(f"d{end.host.place} is told to lock out {whom}{', with --keep' * bool(keep)}")
        async with self._perhaps_a_mishap([end, pick(self.rng, self._ends(Presence.UP) or [end])]):
            await self._ask(end, patience_s, verb="lock-out", members=ids, keep=keep, shown=None)

    def _admitted_by(self, ids, end):
        """Return the members that these ids have paired, as a node's list has them."""
        if (node := end.host.node) is None:
            return []
        admitted = (one for one, its in end.ring.members.items() if its.admitted_by in ids)
        return [one for one in admitted if not node.member_record.is_excluded(one)]

    def _losable(self, at):
        hosts = [host for host in self._commands if host is not at.host]
        return [host for host in hosts if host.disk.node and not self._is_only_link(host)]

    async def lock_out(self):
        if able := self._able():
            await self._lock_out_at(pick(self.rng, able))

    async def _lock_out_at(self, end):
        if hosts := self._losable(end):
            await self._change_at(end, [pick(self.rng, hosts)])

    async def change_key(self):
        if able := self._able():
            await self._change_at(pick(self.rng, able), [])

    async def sleep_through_changes(self):
        await (self.sleep() if self.rng.random() < 0.6 else self.switch_off())
        for _ in range(self.rng.integers(2, 7)):
            await (self.lock_out() if self.rng.random() < 0.15 else self.change_key())

    async def lock_out_across_split(self):
        await self.split()
        if not (able := self._able()):
            return
        first = pick(self.rng, able)
        is_cut = partial(link_faults.is_cut, self.world.network.links)
        await self._lock_out_at(first)
        if self.rng.random() < 0.3:
            await self.join()
        ends = [one for one in self._ends(Presence.UP) if one.keys]
        if far := [one for one in ends if is_cut(first.host.address, one.host.address)]:
            await self._lock_out_at(pick(self.rng, far))

    # --- calm ------------------------------------------------------------------------------------

    def _keyed_members(self):
        members = self.key_checks.members([self.world.ends[host] for host in self._members()])
        has_link = not self.kinds.has_nats or any(self._is_only_link(one.host) for one in members)
        return members if has_link else []

    async def calm(self):
        """All is repaired, but some devices stay off or asleep."""
        self._mend_network()
        for host in self._hosts(Presence.DOWN, Presence.PAUSED, Presence.ABSENT):
            if self.rng.random() < 0.6 or not self._hosts(Presence.UP) or self._is_only_link(host):
                await self._wake(host)
        self._tell("calm")
        since, running, checks = self.now, self._hosts(Presence.UP), self.key_checks
        while not self.checks.failures:
            await asyncio.sleep(1)
            for host in running:
                if host.node is None:  # it has stopped for a dispute
                    await self._start(host)
            members = self._keyed_members()
            hosts = [one.host for one in members]
            trainers = [one for one in hosts if self.kinds.of[one.place] != RELAY]
            if not (lacking := checks.unsettled(members)):
                if not trainers or self.checks.have_met(hosts, since):
                    break
                lacking = "the members do not train one model"
            if self.now > since + MEETING_S:
                self.checks.fail(lacking)
        else:
            return
        self._tell(f"the members are {[one.place for one in hosts]}")
        self.agreed += (
            len(members) > 1 and members[0].credentials.swarm_key.secret.hex() != checks.first
        )
        checks.after_calm(members)


def _spent(_):
    raise AssertionError("a restart needs its code again")


def _kinds_of(seed):
    kinds = kinds_of(seed)
    # a loop with resume=False begins another experiment, and so trains apart
    kinds = replace(kinds, of=tuple(LOADING if one in LOOPS else one for one in kinds.of))
    # a relay of the last release would be the only link, and stay under the first key
    return replace(kinds, older=kinds.older - {0}) if kinds.has_nats else kinds


def play(seed):
    return KeyedFleet(seed).play(plan_of(seed))


def play_shrunk(seed):
    return shrunk(lambda: KeyedFleet(seed), plan_of(seed))
