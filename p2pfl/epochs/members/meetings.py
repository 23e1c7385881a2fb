"""The node's side of `Swarm.together` and `Swarm.mean`; `loop/run/together.py` is the script's.

It carries the notes of `rules/collectives/meetings.py`, and stops the common model at the updates
on which a meeting has agreed. The node answers by itself, so a script that never meets holds nobody
up.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

from p2pfl.epochs.members.member import EpochsMember
from p2pfl.epochs.members.namesakes import VOUCHING_S
from p2pfl.epochs.rules.collectives.meetings import NEVER, Board, Gathering
from p2pfl.epochs.rules.model.notes import Call, CallPart, Held
from p2pfl.epochs.rules.model.update import Stream
from p2pfl.epochs.rules.network import lag
from p2pfl.epochs.rules.network.link import NO_ROW
from p2pfl.epochs.rules.plan.phases import Course
from p2pfl.node.components import Components
from p2pfl.runtime.work import Signal
from p2pfl.support.units import list_text


def holding(member: str, origin: bytes, counts: Mapping[Stream, int]) -> CallPart:
    """Return the part of a member whose model has so many updates of each stream."""
    held = sorted(Held(*stream, count) for stream, count in counts.items())
    return CallPart(member, origin=origin, held=tuple(held))


class Meetings:
    """All methods run in the node's thread.

    Args:
        wait_s: how long a call waits for a member that is present.

    Attributes:
        expected: the keys of `RunCompany.expected`.
    """

    def __init__(
        self, node: Components, member: EpochsMember, course: Course, wait_s: float
    ) -> None:
        self.board = Board(member.seat.key)
        if not node.learner.is_loop:
            self.board.place = NEVER
        self.expected: frozenset[str] = frozenset()
        self._node = node
        self._member = member
        self._course = course
        self._wait_s = wait_s
        self._started_at = self._called_at = node.clock()
        self._unfound = set(member.progress.others)
        self._changed = Signal()
        self._channel = member.gossip.stream, False  # notes are lost when this changes
        member.on_note.append(self.board.on_note)
        member.on_turn = self._follow

    # --- calls -----------------------------------------------------------------------------------

    async def call(self, call: Call, members: Collection[str] | None, own: CallPart) -> Gathering:
        """Begin a call among these members, or among all that are here and have this model."""
        if members is None:
            work = self._member.progress.work
            joined = (key for key, one in work.items() if one.has_joined or one.batches)
            # a member of the last meeting is awaited even while it fetches a replaced model
            members = {own.member, *joined, *self.board.last_members}
        self._called_at = self._node.clock()
        self._member.wake()
        if (gossip := self._member.gossip).authorship is not None:
            own = gossip.authorship.signed_part(gossip.run, call, own)
        return self.board.begin(call, members, own)

    async def wait(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Wait until a condition on the meeting or the common model holds; False if not in time."""
        until = self._node.clock() + timeout_s
        while not condition() and self._node.clock() < until:
            await self._changed.wait(timeout_s)
        return bool(condition())

    async def deliver(self) -> None:
        """Wait until the neighbours have this member's notes, which a rollback would discard."""
        gossip = self._member.gossip

        def has_arrived() -> bool:
            sent, links = (
                gossip.log.counts.get(gossip.stream, 0),
                gossip.live_links(self._node.clock()),
            )
            return all(link.rows.get(gossip.stream, NO_ROW).held >= sent for link in links)

        await self.wait(has_arrived, VOUCHING_S)

    @property
    def waiting(self) -> str:
        """Says for whom the script waits; empty if it does not."""
        work = self._member.progress.work
        names = sorted(work[key].seat.name for key in self.board.awaited() if key in work)
        return f"waiting for {list_text(names)} in swarm.together()" if names else ""

    @property
    def has_found_run(self) -> bool:
        """Whether a restarted member knows where the others are, or has looked long enough."""
        gossip, now = self._member.gossip, self._node.clock()
        is_heard = any(link.said.run for link in gossip.links.values())
        is_found = not self._unfound and is_heard and lag.is_level(gossip, now)
        return is_found or now >= self._started_at + VOUCHING_S

    def _present(self) -> Collection[str]:
        """Those who are still waited for."""
        member, now = self._member, self._node.clock()
        self._unfound -= member.present
        unfound = self._unfound if now < self._started_at + VOUCHING_S else set()
        present = member.present | self.expected | unfound
        waited_s = now - self._called_at
        if not self._course.shares_updates or waited_s >= 2 * self._wait_s:
            return ()
        return present - self.board.awaited() if waited_s >= self._wait_s else present

    def _follow(self) -> None:
        gossip = self._member.gossip
        if self._channel != (channel := (gossip.stream, gossip.is_catching_up)):
            self._channel = channel
            self.board.repeat()
        for note in self.board.notes(self._present(), self._node.clock()):
            self._member.publish_note(note)
        self._changed.notify()

    # --- the model of a meeting ------------------------------------------------------------------

    async def hold(self) -> CallPart:
        """Add no updates but those that are here, until `release`; return which those are."""
        replica = self._member.gossip.replica
        replica.limit = dict(replica.log.counts)
        return holding(self._member.seat.key, replica.origin, replica.limit)

    def add_up_to(self, counts: dict[Stream, int]) -> None:
        """Let the common model go on to so many updates of each stream, unless it was replaced."""
        replica = self._member.gossip.replica
        if replica.limit is not None:
            replica.limit = counts
            self._member.wake()

    def is_adding(self, holders: Iterable[str]) -> bool:
        """Whether some of those updates are still to come from these members."""
        replica, present = self._member.gossip.replica, self._present()
        if replica.limit is None or replica.history.counts == replica.limit:
            return False
        # One that has gone on without them has lost some, as when its model was replaced.
        wanted = holding("", replica.origin, replica.limit).held
        lacking = {key for key, part in self.board.ahead().items() if part.held != wanted}
        # One that has opened another stream may have lost them after it went on.
        lacking |= {author for author, _ in replica.log.counts.keys() - replica.limit.keys()}
        return replica.can_add or all(key in present and key not in lacking for key in holders)

    def release(self) -> None:
        """End a call or a hold, also one that Ctrl-C has interrupted."""
        self.board.open = self._member.gossip.replica.limit = None
        self._member.wake()
