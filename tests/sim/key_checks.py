"""What must hold while a swarm's key changes; `key_fuzz.py` is the search.

At any time:

- a node that knows of a lock-out gives that id no packet and no ring;
- a key gets only to the devices that its command has listed, and to those that a holder of it has
  paired or invited since; so none gets to a member that a thief adds under an earlier key;
- of the members that its node surely knows, a command lists all but those of the lost device and of
  the devices that it has paired, in turn; it keeps those that it is told to, and takes no others;
- no restart goes back on a key that the node has used, and neither does a new state directory;
- a node withholds its packets only if a change has not listed it;
- a member counts as confirmed only if it has had the key;
- a node stops only if two members have locked each other out.

After a calm, all running nodes have one key, have confirmed it to each other, and train one model.
The exceptions are those of docs/keys.md and SECURITY.md:

- an id that anybody has locked out, be that a thief;
- an id that a change has not listed, until it is paired again: it was denied or retired, or was
  paired where the change had not arrived;
- a node that has heard of such a change, even if all who have that key are away;
- a denied id, and a node of the last release once the key has changed;
- a device with an invitation, which holds no earlier key, until it has met a member.

A node *surely knows* the members with which it has been through a calm, and those that they knew.
"""

from collections import defaultdict
from dataclasses import dataclass


@dataclass(frozen=True, eq=False)
class Change:
    """A key that an operator has made at the node `by`; `kept` and `lost` are ids."""

    by: str
    kept: frozenset
    lost: frozenset
    text: str


class KeyChecks:
    """Follows the changes of key, and who has had which.

    Attributes:
        first: the secret of the swarm's first key.
        changes: by the secret of their key.
        lost: the ids that anybody has locked out.
    """

    def __init__(self, fail, tell):
        self._fail, self._tell = fail, tell
        self.first = ""
        self.changes = {}
        self.lost = set()
        self._home = {}
        self._due = defaultdict(set)
        """By home, the changes whose keys may get there."""
        self._survived = defaultdict(set)
        """By id, the changes that have listed it, or after which it was paired."""
        self._barred = defaultdict(frozenset)
        """By id, those of whose lock-out it knows."""
        self._had = defaultdict(set)
        self._acquainted = defaultdict(set)
        self._givers = defaultdict(set)
        """By home, the ids whose codes it has redeemed."""
        self._rings, self._used = {}, {}

    def _changes_in(self, ring):
        return {self.changes[one] for one in ring.made if one in self.changes}

    def is_whole(self, ring):
        """An invitation brings one key, and nothing of what came before it."""
        return self.first in ring.made

    # --- what happens ----------------------------------------------------------------------------

    def on_admission(self, home, ring, giver=""):
        """A device has got an invitation, or the code of `giver`, from a node with this ring."""
        self._givers[home].add(giver)
        self._due[home] |= self._changes_in(ring)

    def on_start(self, end, *, is_new):
        """`is_new`: it has a new id, or was given another key."""
        node = end.credentials.node
        self._home[node] = end.home
        if is_new:
            for memory in self._used, self._barred, self._acquainted:
                memory.pop(node, None)
        if end.keys is None:
            return
        ring, used = end.ring, self._used.get(node)
        if used and not (ring.secret == used.secret or set(used.made) <= set(ring.made)):
            self._fail(f"d{end.host.place} has gone back on a key that it has used")
        self.look_at(end)

    def on_move(self, before, end):
        """A node has got a new state directory beside its old one."""
        used = before.keys and self._used.get(before.credentials.node)
        if used and used.follows(end.ring):
            self._fail(f"d{end.host.place} has gone back on a key in a new state directory")
        if used and not used.is_related_to(end.ring):
            self._fail(f"d{end.host.place} has left its swarm in a new state directory")

    def on_key_file(self, key, ends):
        """The operator gives a key to these nodes, which take it by themselves."""
        nodes = frozenset(one.credentials.node for one in ends)
        change = self.changes[key.secret.hex()] = Change("", nodes, frozenset(), "a new key file")
        for end in ends:
            self._survived[end.credentials.node].add(change)
            self._due[end.home].add(change)

    def on_change(self, end, kept, lost):
        """Note a change before it is saved."""
        by, place, ring = end.credentials.node, end.host.place, end.ring
        out = ", ".join(sorted(one[:8] for one in lost)) or "nobody"
        change = Change(by, frozenset(kept), frozenset(lost), f"d{place}'s lock-out of {out}")
        self._tell(f"  d{place} makes a key for {sorted(one[:8] for one in kept)}, without {out}")
        self.lost |= change.lost
        for node in by, *kept:
            self._survived[node].add(change)
            self._due[self._home[node]].add(change)
        for node in sorted(self._acquainted[by] - {by, *kept} - self.lost):
            is_member = self._survived[node] >= self._changes_in(ring)
            if is_member and not end.host.node.member_record.is_excluded(node):
                self._fail(f"d{place} leaves out {node[:8]}, a member that it must know")
        named = self._acquainted[by].intersection(end.question["members"]) - self._barred[by]
        homes = {self._home[one] for one in named} - {end.home}
        for node in self._acquainted[by].intersection(kept):
            if self._home[node] in homes:
                self._fail(f"d{place} lists {node[:8]}, a node of the lost device")
        self._check_admitted(end, change)
        return change

    def _check_admitted(self, end, change):
        place, named, keep = end.host.place, end.question["members"], end.question["keep"]
        homes = {self._home[one] for one in change.lost if one in named}
        spared = {end.home} | {self._home[one] for one in keep}
        for node in change.lost.difference(named):
            home = self._home[node]
            if node in keep or not (home in homes or self._givers[home] & change.lost):
                self._fail(f"d{place} locks out {node[:8]}, which no lost device has admitted")
        for node in self._acquainted[change.by] & change.kept:
            givers = self._givers[home := self._home[node]]
            if givers and givers <= change.lost - self._barred[change.by] and home not in spared:
                self._fail(f"d{place} lists {node[:8]}, which the lost device has admitted")

    def look_at(self, end):
        """Check a living process's ring, if that has changed."""
        if end.keys is None or end.is_dead or self._rings.get(end) is end.ring:
            return
        node, place = end.credentials.node, end.host.place
        ring = self._rings[end] = end.ring
        held = self._changes_in(ring)
        if ring.secret not in self._had[node]:
            self._tell(f"  d{place} has the key {ring.key.tag[:4]}, after {len(held)} changes")
        self._had[node].add(ring.secret)
        for text in sorted(one.text for one in held - self._due[end.home]):
            self._fail(f"d{place} has a key that is not meant for it, from after {text}")
        if self.is_whole(ring):
            self._survived[node] |= held
        else:
            held.discard(self.changes.get(ring.made[0]))
        self._barred[node] = frozenset().union(*(one.lost for one in held))
        for member, entry in ring.members.items():
            is_seen = any(one.credentials.node == member and one.keys for one in self._rings)
            if entry.has_key and is_seen and ring.secret not in self._had[member]:
                self._fail(f"d{place} takes {member[:8]} for confirmed, which lacks the key")

    def on_sending(self, end, is_ours=True):
        """Return the ids that must get nothing of what a process now sends."""
        if end.keys is None or end.is_dead or not is_ours:
            return frozenset()
        self.look_at(end)
        self._used[end.credentials.node] = end.ring
        return self._barred[end.credentials.node]

    def on_receiving(self, sender, barred, recipient, what):
        if barred and recipient.credentials.node in barred:
            giver, taker = sender.host.place, recipient.host.place
            self._fail(f"d{giver} gives {what} to d{taker}, which it knows to be locked out")

    def on_dispute(self, end):
        self._tell(f"  d{end.host.place} stops, since two members have locked each other out")
        changes = self.changes.values()
        if not any(a.by in b.lost and b.by in a.lost for a in changes for b in changes):
            self._fail(f"d{end.host.place} stops, but no two members have locked each other out")

    # --- after a calm ----------------------------------------------------------------------------

    def members(self, ends):
        """Return those of the running processes that are no exception."""
        ends = [one for one in ends if one.credentials.node not in self.lost]
        for end in ends:
            self.look_at(end)
            is_listed = self._survived[end.credentials.node] >= set(self.changes.values())
            if end.is_withholding and is_listed and self.is_whole(end.ring):
                self._fail(f"d{end.host.place} withholds its packets, though all keys are for it")
        known = set().union(*(self._changes_in(one.ring) for one in ends if one.keys))
        return [
            one
            for one in ends
            if self._survived[one.credentials.node] >= known and not one.is_withholding
            if (self.is_whole(one.ring) if one.keys else not known)
        ]

    def unsettled(self, members):
        """Return what the members have not reached yet; empty if they agree."""
        if len({one.credentials.tag for one in members}) > 1:
            keys = ", ".join(f"d{one.host.place} {one.credentials.tag[:4]}" for one in members)
            return f"the members stay under several keys: {keys}"
        ids = {one.credentials.node for one in members}
        for end in members:
            if end.keys and (awaited := ids.intersection(end.keys.spreading.awaited())):
                return f"d{end.host.place} never hears that {min(awaited)[:8]} has the key"
            if end.keys and end.ring.dispute():
                return f"d{end.host.place} goes on although two members have locked each other out"
        return ""

    def after_calm(self, members):
        ids = {one.credentials.node for one in members if one.keys}
        known = ids.union(*(self._acquainted[one] for one in ids))
        for node in ids:
            self._acquainted[node] = set(known)
