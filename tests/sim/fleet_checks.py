"""What must hold in a swarm that operators work on; `fleet_fuzz.py` is the search.

After a calm:

- all members train and serve one training;
- the last decision holds: a restore, and the last ruling on each member;
- no trained model was replaced without being kept, or by less training without a decision;
- an export covers every live member, and the classes of an absent one are kept;
- a table's spec leaves out a denied site.

A decision that is lost with a disk binds nobody. So each device has the decisions that it surely
knows: those made at it, and those of all with whom it has been through a calm.
"""

import zlib
from collections import defaultdict
from dataclasses import dataclass, field, replace

import numpy as np

from p2pfl.core.events import Notice
from p2pfl.core.generations import steps_of
from p2pfl.core.results.listing import REPLACED_MAX
from p2pfl.core.results.provenance import REPLACED, SEALED, SHARED
from p2pfl.sim.world import EPOCH_S
from tests.sim.fleet_kinds import LOOPS, RELAY, TABLE, devices_in_spec
from tests.sim.fleet_models import UPDATES_MAX, updates_in
from tests.sim.last_release import module

TRAINED_UPDATES = 10
"""Fewer may be lost unsaid, as are the last ones of a device that falls asleep."""
LOOK_EVERY_S = 0.25
WRITING_S = 2.0
"""A power cut so soon after a replacement may take the replaced model with it."""


@dataclass(eq=False)
class Restore:
    """A restore, or a new beginning; models are masks of updates.

    Attributes:
        order: its millisecond, and the hash of its node's id, which breaks a tie.
        is_outgrown: a longer training, with which it has nothing in common, has replaced it.
    """

    chosen: np.ndarray
    replaced: np.ndarray
    order: tuple[int, int]
    is_outgrown: bool = False

    @property
    def discarded(self):
        return self.replaced & ~self.chosen

    @property
    def training(self):
        return self.chosen | self.replaced


@dataclass(frozen=True, eq=False)
class Ruling:
    """A node id is "retired" or "denied", or it is not; a member that is seen is not retired."""

    state: str
    node: str
    holds: bool
    at: float


@dataclass(frozen=True)
class Seen:
    """A node's own model at one moment."""

    node: object
    lineage: int
    updates: np.ndarray
    steps: int
    at: float


@dataclass
class Memory:
    """What lasts as long as a device's disk does.

    Attributes:
        decisions: those that it surely knows.
        owed: (the time, the lost updates, the steps) of each replaced model that it must have kept.
    """

    decisions: set = field(default_factory=set)
    owed: list = field(default_factory=list)


class Checks:
    """Follows the models and the decisions of a world's devices; it is the world's `Recorder`.

    Attributes:
        restoring: the running host that has been told to restore, until it has done so.
    """

    def __init__(self, log, tell, kinds):
        self._kinds = kinds
        self.failures = []
        self.events = []
        self.memory = defaultdict(Memory)
        self.restores = []
        self.restoring = None
        self._rulings = {}
        self._log, self._tell = log, tell
        self._seen = {}
        self._ran_at = {}
        self._ids = defaultdict(set)
        self._unsaved = np.zeros(UPDATES_MAX, bool)

    def record(self, place, event):
        self.events.append((place, type(event).__name__))
        # a catch-up may come between the command and the restore, so only the journal tells which
        if (
            type(event) is Notice
            and event.kind == "replaced"
            and event.detail.startswith("model '")
        ):
            self.look_at(self.restoring, self._log.clock(), is_restored=True)

    def on_down(self, place): ...
    def on_resume(self, place): ...

    def status(self, host):
        return module(self._kinds.package(host), "node.status").describe(host.node)

    def _places(self, members):
        """Return those of the members that train."""
        return {one.place for one in members if self._kinds.of[one.place] != RELAY}

    def fail(self, text):
        """Only the first failure counts, as the others mostly follow from it."""
        if not self.failures:
            self.failures.append(text)
            self._tell(f"FAILS: {text}")

    # --- what happens ----------------------------------------------------------------------------

    def on_restore(self, host, chosen, replaced, steps, now):
        memory = self.memory[host]
        after_known = [one.order[0] + 1 for one in self.restores if one in memory.decisions]
        millisecond = max([int(1000 * (EPOCH_S + now)), *after_known])
        order = millisecond, zlib.crc32(host.disk.node.encode()) % 2**16
        restore = Restore(chosen, replaced, order)
        self.restores.append(restore)
        memory.decisions.add(restore)
        memory.owed.append((now, restore.discarded, steps))

    def on_ruling(self, host, ruling):
        self._rulings[ruling.state, ruling.node] = ruling
        self.memory[host].decisions.add(ruling)

    def on_new_weights(self, host):
        """A loop has begun from the first weights, so no restore binds it; a ruling still does."""
        memory = self.memory[host]
        memory.decisions = {one for one in memory.decisions if isinstance(one, Ruling)}

    def on_power_cut(self, host, now):
        saved = host.disk.load()
        unsaved = self._seen[host].updates
        self._unsaved |= unsaved if saved is None else unsaved & ~updates_in(saved.weights)
        memory = self.memory[host]
        memory.owed = [one for one in memory.owed if one[0] < now - WRITING_S]

    def look_at(self, host, now, *, is_restored=False):
        """Notice if a node's model has been replaced."""
        self._ran_at[host.disk.node] = now
        self._ids[host.place].add(host.disk.node)
        before, state = self._seen.get(host), host.node.state
        after = Seen(host.node, state.lineage, updates_in(state.x), steps_of(state.age), now)
        self._seen[host] = after
        if after.updates.any():
            self._log.last_model[host.disk.node] = after.updates
        if before is None:
            return
        if before.node is not after.node:
            if TABLE not in self._kinds.of:
                return
            # a new spec has replaced the node, whose model may have been replaced since
            before = replace(before, lineage=0)
        # two exchanges at once can each take half of a new update, so a lost one proves nothing
        if before.lineage == after.lineage:
            return
        old, new = (f"{self._log.text(one.updates)} ({one.steps} steps)" for one in (before, after))
        self._tell(f"  d{host.place} replaces {old} by {new}")
        if is_restored:
            self.restoring = None
            chosen = after.updates & (self._log.at <= before.at)
            self.on_restore(host, chosen, before.updates, before.steps, now)
            return
        lost = before.updates & ~after.updates
        self.memory[host].owed.append((now, lost, before.steps))
        if after.steps >= before.steps:
            for restore in self.restores:
                was_in_force = self._log.are_related(restore.training, before.updates)
                if was_in_force and not self._log.are_related(restore.training, after.updates):
                    restore.is_outgrown = True
        elif lost.sum() >= TRAINED_UPDATES and not self._is_decided(host, before.updates):
            self.fail(f"d{host.place} has dropped its training for a shorter one, unasked")

    def _is_decided(self, host, model):
        """Whether a restore of this training may only now have reached the device."""
        known = self.memory[host].decisions
        news = [one for one in self.restores if one not in known]
        return any(self._log.are_related(one.training, model) for one in news)

    # --- after a calm ----------------------------------------------------------------------------

    def have_met(self, members, since):
        """Whether each model has an update that each member has made since that time."""
        log = self._log
        for host in members:
            trainers = log.device[updates_in(host.node.state.x) & (log.at > since)]
            if not self._places(members) <= set(trainers.tolist()):
                return False
        return True

    def have_heard(self, members, since):
        """Whether each has heard of everybody's steps since then; a relay passes those on late."""
        ids = [one.disk.node for one in members if one.place in self._places(members)]
        records = [host.node.member_record.known for host in members]
        return all(
            one in known and known[one].trained_at > since for known in records for one in ids
        )

    def have_missed(self, members, absent):
        """Whether the failure detector of each member has noticed that these devices are away."""
        ids = {one.disk.node for one in absent}
        return not any(ids & host.node.member_record.here for host in members)

    def look_at_seal(self, host):
        """Check that a seal hides no newcomer; a calm may outlast that, as the next seal comes."""
        served, result = host.node.result(sealed=False), host.node.result()
        if result.name != SEALED or not served.provenance.is_shared:
            return
        log = self._log
        is_named = np.isin(log.node, list(served.provenance.contributors))
        trainers = log.device[updates_in(served.weights) & is_named]
        sealed = log.device[updates_in(result.weights)]
        sealers, sharers = (set(log.node[updates_in(one.weights)]) for one in (result, served))
        # by docs/results.md, neither need cover two trainings that met while members are away
        if served.name == SHARED and not sealers <= sharers:
            return
        if (hidden := np.setdiff1d(trainers, sealed)).size:
            self.fail(f"d{host.place} takes a seal for its result, which lacks d{hidden[0]}")

    async def after_calm(self, members, now):
        known = set().union(*(self.memory[host].decisions for host in members))
        for host in members:
            await host.node.prepare_export()
            own, status = updates_in(host.node.state.x), self.status(host)
            models = {
                "trains": own,
                "serves": updates_in(host.node.result(sealed=False).weights),
                "exports": updates_in(host.disk.choose().saved.weights),
            }
            for verb, model in models.items():
                # by docs/results.md, a kept model may have updates that a crash has cost
                if 2 * (model & (own | self._unsaved)).sum() < model.sum():
                    self.fail(f"d{host.place} {verb} another training: {self._log.text(model)}")
                self._check_restore(host, verb, model, known)
            self._check_rulings(host, status, members, known)
            self._check_kept(host, status)
            self._check_export(host, models["exports"], status, members)
            self._check_classes(host, members, known)
            self._check_spec(host, known)
        for host in members:
            self.on_ruling(host, seen := Ruling("retired", host.disk.node, False, now))
            known.add(seen)
        for host in members:
            self.memory[host].decisions |= known

    def _check_restore(self, host, verb, model, known):
        last = max(self.restores, key=lambda one: one.order, default=None)
        if last not in known or last.is_outgrown:
            return
        if (back := model & last.discarded).any():
            self.fail(f"d{host.place} {verb} what a restore has discarded: {self._log.text(back)}")
        lacking = last.chosen & ~model
        if verb == "trains" and lacking.any():
            self.fail(f"d{host.place} lacks what was restored: {self._log.text(lacking)}")

    def _check_rulings(self, host, status, members, known):
        live = {one.disk.node for one in members}
        for (state, node), last in self._rulings.items():
            holds = last.holds
            if state == "retired" and node in live:
                holds = False
            elif last not in known:
                continue
            elif state == "retired" and holds and self._ran_at[node] >= last.at - LOOK_EVERY_S:
                continue  # whoever has heard it since takes it for a member again
            if holds != (node in status.get(state, ())):
                self.fail(f"d{host.place} takes {node[:8]} for {'not ' * holds}{state}")

    def _check_kept(self, host, status):
        if (named := status.get("replaced")) and named["model"] not in host.disk.models:
            self.fail(f"d{host.place} advises `{named['command']}`, but lacks that model")
        kept = [updates_in(file.saved.weights) for file in host.disk.models.values()]
        owed, self.memory[host].owed = self.memory[host].owed, []
        replaced = [one.provenance for one in host.disk.listing().models if one.reason == REPLACED]
        for at, lost, steps in owed:
            # by docs/results.md, the last one stays, and a number of the longest before it
            longer = [one for one in replaced[1:] if steps_of(one.age) > steps]
            if at < owed[-1][0] and len(longer) >= REPLACED_MAX - 1:
                continue
            lost = lost & ~updates_in(host.node.state.x)
            fewest = min((lost & ~model).sum() for model in [*kept, np.zeros_like(lost)])
            if fewest >= TRAINED_UPDATES:
                self.fail(
                    f"d{host.place} has not kept what it lost at {at:.1f} s: {fewest} updates"
                )

    def absent_ids(self, members, status):
        """Return those that have trained, and are neither here nor retired."""
        trainers = set(self._log.node[: self._log.count])
        return sorted(trainers - {one.disk.node for one in members} - status["retired"].keys())

    def _check_export(self, host, export, status, members):
        awaited = set(self.absent_ids(members, status)) & host.node.member_record.known.keys()
        if awaited:  # by docs/results.md, the result is then from before they left
            return
        lacking = self._places(members) - set(self._log.device[export].tolist())
        if lacking:
            name = host.disk.listing().default
            self.fail(f"d{host.place} exports '{name}', which lacks d{min(lacking)}")

    def _check_classes(self, host, members, known):
        log, kinds = self._log, self._kinds
        if kinds.is_private or kinds.of[host.place] in (*LOOPS, RELAY):  # they follow no teacher
            return
        last_ids = dict(zip(log.device[: log.count].tolist(), log.node, strict=False))
        # a model that was begun anew while a device was away has never known its class
        trainers = set(log.device[updates_in(host.node.state.x)].tolist())
        names = {one.name for one in members if one is not host} if kinds.has_nats else set()
        for device in trainers - {one.place for one in members} - host.node.learner.taught:
            # by namesakes.py, one whose classes cannot be asked takes the absent member's place
            if any(one.place == device and one.name in names for one in self._seen):
                continue
            retired = self._rulings.get(("retired", last_ids[device]))
            denied = self._rulings.get(("denied", last_ids[device]))
            is_member = retired in known and not retired.holds
            is_allowed = denied is None or (denied in known and not denied.holds)
            # a denied node may not know that another is allowed again, which then is no member here
            is_away = self._ran_at[last_ids[device]] < log.clock() - 2 * LOOK_EVERY_S
            if is_member and is_allowed and is_away and kinds.of[device] not in LOOPS:
                self.fail(f"d{host.place} does not keep the class of d{device}, which is away")

    def _check_spec(self, host, known):
        kinds = self._kinds
        if kinds.of[host.place] != TABLE:
            return
        for place in devices_in_spec(host.node):
            rulings = [self._rulings.get(("denied", node)) for node in self._ids[place]]
            if all(one in known and one.holds for one in rulings):
                self.fail(f"d{host.place} has the statistics of the denied d{place} in its spec")
