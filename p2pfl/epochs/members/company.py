"""Who of a run's members is here, and for whom the others have to wait.

While half of the weight is here, the present members take over the steps of the absent. Otherwise
they pause, and after `stop.wait_minutes` they end their run. That ends nothing for the members
that they have waited for, even if those turn up before the seal (`apart.py`).

In rounds, they wait for every member in that way.

If updates or a model do not arrive, members with half of the weight go on without them; a smaller
side leaves, and ends nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Container, Iterable
from typing import NamedTuple

from p2pfl.core.wire.capabilities import Capability
from p2pfl.epochs.members.apart import ALL_DONE, Apart
from p2pfl.epochs.members.member import EpochsMember
from p2pfl.epochs.members.missed_end import MissedEnd
from p2pfl.epochs.members.namesakes import VOUCHING_S, Namesakes
from p2pfl.epochs.members.quota import is_due
from p2pfl.epochs.members.start import next_run_option
from p2pfl.epochs.rules.network import lag
from p2pfl.epochs.rules.plan.phases import Course
from p2pfl.epochs.rules.plan.progress import DONE, Work
from p2pfl.epochs.rules.plan.seats import Seat
from p2pfl.epochs.rules.plan.shortfall import in_sight
from p2pfl.epochs.rules.plan.waits import Waits
from p2pfl.node.components import Components
from p2pfl.results.seals.rules.sealing import Sealing
from p2pfl.results.seals.rules.silence import Silence
from p2pfl.results.seals.rules.statement import STATEMENT
from p2pfl.results.trainers import key_of
from p2pfl.support.text import printable
from p2pfl.support.units import count_text, duration_text, list_text

log = logging.getLogger(__name__)

_STUCK_SHARE, _STUCK_MAX_S = 1 / 4, 120.0
"""Of its time, and at once, that a run may stand still for a neighbour who delivers nothing."""


class _Wait(NamedTuple):
    """Something that the run waits for.

    Attributes:
        text: says why no step may be taken meanwhile; empty if steps go on.
        marks: name how far it has come, and its time limit runs until they change (`Waits`).
        members: those who are to take steps; none if this node has to catch up.
    """

    text: str = ""
    marks: tuple[str, ...] = ()
    members: tuple[Work, ...] = ()


class Findings(NamedTuple):
    """What the members' presence means for this one's phase; each is empty if it does not hold.

    Attributes:
        waiting: says why no step may be taken now.
        given_up: says why the run must end, since a wait has reached its limit.
        failure: says why this member must leave the run to the others, and the fix.
    """

    waiting: str
    given_up: str
    failure: str


class RunCompany:
    """Call `observe` regularly.

    Args:
        completes: the node was started to complete a run that has ended.

    Attributes:
        members: names by id of all that have a plan in this run, this node included.
        present: the ids of those that are here.
        expected: those, and the absent that may only stand still; see `Silence`.
    """

    def __init__(
        self,
        node: Components,
        member: EpochsMember,
        sealing: Sealing,
        course: Course,
        *,
        completes: bool,
    ) -> None:
        self.members = {node.id: member.seat.name}
        self.present = self.expected = frozenset(self.members)
        self.course = course
        self.apart = Apart(node, member.gossip, sealing, course)
        self.missed_end = MissedEnd(node, member, sealing, completes=completes)
        self._node = node
        self._member = member
        self._sealing = sealing
        self._completes = completes
        self._is_resumed = member.progress.own.batches > 0
        self._has_heard_nobody = self._is_resumed and bool(member.progress.others)
        self._began_at = self._incomplete_at = self._cut_off_at = node.clock()
        self._waits = Waits(node.clock())
        self._silence = Silence(node.peers, sealing.terms.wait_s)
        self._namesakes = Namesakes(member.seat, node.peers, is_resumed=self._is_resumed)
        self._known_since: dict[str, int] = {}
        self._told: set[str] = set()
        is_member = sealing.ledger.is_member
        sealing.ledger.is_member = lambda peer: is_member(peer) and not self._trains_beside(peer)

    def observe(self) -> Findings:
        """Follow the roster and the membership."""
        member, progress = self._member, self._member.progress
        seats = [one.seat for one in progress.work.values()]
        self.members = {seat.node: seat.name for seat in seats}
        self.apart.observe(self.members.keys(), self.present, self.restarted())
        here = [seat for seat in seats if self._is_present(seat)]
        self.present = frozenset(seat.node for seat in here)
        member.handoff.present = frozenset(seat.key for seat in here)
        # A newcomer's seat always arrives, while a host may spend the rumour of it on others.
        self._node.peers.reachability.misses_members = len(here) < len(seats)
        now = self._node.clock()
        silent = self._silence.awaited(self.members.keys() - self.present, now)
        self.expected = self.present.union(filter(self._may_return, silent))
        is_heard = any(link.said.run for link in member.gossip.links.values())
        self._has_heard_nobody &= not is_heard
        if self._has_heard_nobody and not progress.has_half(member.present):
            self._cut_off_at = now
        if replaced := self._namesakes.replaced(progress.work.values(), self.present, now):
            member.gossip.roster.merge(replaced)
            member.wake()
        if surplus := self._one_too_many():
            return Findings("", "", surplus)
        if not self.course.has_begun:
            self._gather(now)
        wait = self._wait(f"{self._sealing.terms.wait_s / 60:g} min at most")
        self._waits.observe(wait.marks, now)
        waited_s = min(map(self._waits.seconds, wait.marks), default=0.0)
        stuck = self._limit_catching_up(wait, waited_s, now)
        given_up = self._limit_wait_for(wait.members, waited_s)
        self.missed_end.observe(is_waiting=bool(wait.text), has_begun=self.course.has_begun)
        failure = self._too_late() or self._superseded() or self._of_other_kind() or stuck
        return Findings(wait.text, given_up, failure)

    def begin_anew(self) -> None:
        """Take note that the node has gone on to another run."""
        self._completes = self._is_resumed = self._has_heard_nobody = False
        self._began_at, self._known_since, self._told = self._node.clock(), {}, set()
        self._waits = Waits(self._began_at)
        self._namesakes = Namesakes(self._member.seat, self._node.peers, is_resumed=False)

    def unplanned(self) -> set[str]:
        """Return the ids of the trainers that have no seat in this run, nor in another."""
        node, ledger = self._node, self._sealing.ledger
        return {
            peer
            for peer in node.peers.trainers().keys() - self.members.keys()
            if not node.peers.supports(peer, Capability.UPDATES)
            if ledger.is_member(peer) and not ledger.is_of_other_run(peer)
        }

    def is_returning(self) -> bool:
        """Whether this node has yet to hear what was trained without it.

        On a thin line the news of the end overtakes that. A member that followed it would seal its
        own weights, or part from the others by a last step, and then need their whole model.
        """
        is_behind = lag.is_far_behind(self._member.gossip, self._node.clock())
        return is_behind or self._is_searching(self._began_at) or self._has_yet_to_meet()

    def _is_searching(self, since: float) -> bool:
        """Whether a restarted member may yet hear what the others hold."""
        return self._has_heard_nobody and self._node.clock() - since < VOUCHING_S

    def _has_yet_to_meet(self) -> bool:
        """Whether this node seems alone only since the seats of the others have not arrived."""
        peers, ledger = self._node.peers, self._sealing.ledger
        return self._member.is_alone and any(
            peers.supports(peer, Capability.UPDATES)
            for peer in peers.trainers()
            if ledger.is_member(peer) and not ledger.is_of_other_run(peer)
        )

    def restarted(self) -> frozenset[str]:
        """Return the ids of the members that were started again since their statement here."""
        node = self._node
        return frozenset(
            author
            for author, document in node.documents.store.named(STATEMENT).items()
            if author != node.id and document.incarnation < node.peers.incarnation_of(author)
        )

    def _is_present(self, seat: Seat) -> bool:
        if seat.node == self._node.id:
            return True
        is_member = self._sealing.ledger.is_member(seat.node)
        return is_member and not (self._has_restarted(seat) or self._is_elsewhere(seat.node))

    def _is_elsewhere(self, peer: str) -> bool:
        """Whether a member is known to go on without this node, or this node without it."""
        gossip = self._member.gossip
        link = gossip.links.get(peer)
        if peer in self.apart.ids or (link and link.said.run not in (0, gossip.run)):
            return True
        return self._sealing.ledger.is_of_other_run(peer)

    def _may_return(self, peer: str) -> bool:
        return not (self._is_elsewhere(peer) or self._sealing.terms.is_excluded(peer))

    def _is_here(self, work: Work) -> bool:
        """Whether a member is heard or vouched for; one that is only rumoured may drop out."""
        return work.seat.node in self.present and work.seat.node in self._node.peers.trainers()

    def _has_joined(self, work: Work) -> bool:
        """One that has trained counts while it is away, unless it may merely not be known yet."""
        is_known = self._is_resumed or self._node.clock() - self._began_at > VOUCHING_S
        is_here = self._is_here(work)
        has_trained = work.batches > 0 and not work.seat.is_in_rounds  # no round goes without it
        return (work.has_joined and is_here) or (has_trained and (is_here or is_known))

    def _gather(self, now: float) -> None:
        """Greet the others once enough of them are here, and begin once enough have greeted.

        Members behind firewalls learn of each other seconds apart. If they greeted sooner, the
        first to know of all would train ahead of the others.
        """
        member, needed = self._member, self._sealing.members - 1
        others = member.progress.others.values()
        if len(others) < needed:
            self._incomplete_at = now
        # a member that cannot see all others must not keep them from beginning
        is_overdue = now - self._incomplete_at > VOUCHING_S
        is_under_way = self._is_resumed or any(one.batches for one in others)
        if is_under_way or is_overdue or sum(map(self._is_here, others)) >= needed:
            member.allow_greeting()
            if len(others) >= needed and not is_overdue:
                member.links.expect_news()
        if sum(map(self._has_joined, others)) >= needed:
            self.course.on_met()

    def _superseded(self) -> str:
        incompatible = self._node.incompatible
        if not (incompatible.is_superseded or self._member.gossip.is_superseded):
            return ""
        return (
            "the others know a later start of this member, so its state is from a backup, or "
            f"was copied; delete {incompatible.home} and start it again under the same name"
        )

    def _of_other_kind(self) -> str:
        """Either all members go in rounds, or none; one that has begun stays in its run."""
        others = map(Work, self._member.gossip.of_other_kind.values())
        if not (names := _names(one for one in others if not self._has_restarted(one.seat))):
            return ""
        who = "this member" if self._member.seat.is_in_rounds else names
        text = f"only {who} has joined with members=; give that to all members, or to none"
        if self.course.has_begun or self._is_resumed:
            self._node.progress.warn_once(f"this run goes on without {names}, since {text}")
            return ""
        return text

    def _trains_beside(self, peer: str) -> bool:
        """Whether a peer is in a run of the other kind, so that its end is not this run's."""
        if self._member.seat.is_in_rounds and self.course.has_begun:  # no relay tells its seat
            ledger = self._sealing.ledger
            stated = None if peer in self.members else ledger.statements.get(peer)
            # a relay may have followed it into its next run
            return stated is not None and (stated.has_data or stated.run > ledger.own.run)
        seat = self._member.gossip.of_other_kind.get(peer)
        return seat is not None and not self._has_restarted(seat)

    def _has_restarted(self, seat: Seat) -> bool:
        return self._node.peers.incarnation_of(seat.node) > seat.incarnation

    def _one_too_many(self) -> str:
        """A further member would change the result of rounds that are under way."""
        own = self._member.progress.own
        if own.batches or not own.seat.is_in_rounds:
            return ""
        trained = [one for one in self._member.received_work().values() if one.reached]
        names = {one.seat.name for one in trained}
        if own.seat.name in names or len(names) < self._sealing.members:
            return ""
        return (
            f"the rounds of {_names(trained)} have begun without this member; to train together, "
            "start all again with a higher members="
        )

    def _too_late(self) -> str:
        """A member without `wait_for` must not train alone beside one that is sealing the run."""
        ledger, links = self._sealing.ledger, self._member.gossip.links
        if not self._member.is_alone or self._sealing.ending or ledger.own.members > 1:
            return ""
        for peer in (self.apart.ids & links.keys()) - self.restarted():
            theirs, said = ledger.present().get(peer), links[peer].said
            is_closed = said.number > 0 and not said.run
            if is_closed and theirs and theirs.ending in ALL_DONE.values() and theirs.is_asking:
                return (
                    f"this member has come too late, so the model of {printable(theirs.name)} has "
                    "none of its training; start all members again, with wait_for or --members"
                )
        return ""

    # --- waiting ---------------------------------------------------------------------------------

    def _limit_wait_for(self, members: tuple[Work, ...], waited_s: float) -> str:
        """Say why the run ends without these members, once they have been awaited in vain."""
        if self._sealing.ending or self.course.has_given_up:
            return ""
        self.apart.awaited = {one.seat.node for one in members}
        if not members or waited_s < (wait_s := self._sealing.terms.wait_s):
            return ""
        how = "took no step" if self.apart.awaited & self.present else "stayed away"
        return f"{_names(members, 2)} {how} for {duration_text(wait_s)}"

    def _limit_catching_up(self, wait: _Wait, waited_s: float, now: float) -> str:
        """Say why this member fails, once updates or a model have been awaited in vain.

        Nobody can tell whose line is at fault, so the side with half of the weight goes on.
        """
        gossip, wait_s = self._member.gossip, self._sealing.terms.wait_s
        stuck_s = min(_STUCK_SHARE * wait_s, _STUCK_MAX_S)
        if wait.members or not wait.marks or waited_s < stuck_s:
            return ""
        ahead = lag.neighbours_ahead(gossip)
        beside = {key_of(peer) for peer in (gossip.links.keys() & self.present) - ahead}
        if self.course.has_begun and self._member.progress.has_half(beside):
            self.apart.ignore(ahead, until=now + stuck_s / _STUCK_SHARE)
            self._waits.forget()
        elif waited_s >= wait_s:
            return (
                f"this member got no further for {duration_text(wait_s)} in {wait.text}, so it "
                "leaves the run to the others; check the line, and start it again"
            )
        return ""

    def _wait(self, at_most: str) -> _Wait:
        """Return the first reason to wait that holds."""
        progress, gossip = self._member.progress, self._member.gossip
        away = [one for one in progress.others.values() if one.seat.node not in self.present]
        if gossip.is_catching_up:
            share = gossip.download.share if gossip.download else 0.0
            model = f"the model of {self._node.peers.peer(gossip.source).name}"
            mark = f"{share} of model {self._member.inbox.generation}"
            return _Wait(f"fetching {model}, {share:.0%} so far", (mark,))
        if lag.is_far_behind(gossip, self._node.clock()):
            others = list(progress.others.values())
            mark = f"{sum(gossip.replica.log.batches.values())} batches in all"
            return _Wait(f"catching up with the updates of {_names(others)}", (mark,))
        if not self.course.has_begun:
            return _Wait(self._gathering())  # a loop gives up with an error, and a task waits on
        self._completes &= bool(away)
        if self._completes:
            return self._wait_for(
                away,
                f"waiting for {_names(away)} to complete run {gossip.run}, {at_most}; "
                f"{next_run_option(self._node)} begins a new run instead",
            )
        if progress.value() == DONE:
            return _Wait()
        if progress.own.seat.is_in_rounds and not self._is_searching(self._cut_off_at):
            return self._wait_for(self._member.lagging(), "")
        # or a small site could go through its plan a hundred times
        why = f"{at_most}, since most of the data are there"
        if not progress.has_half(self._member.present):
            return self._wait_for(away, f"paused until {_names(away)} is back, {why}")
        if self._is_searching(self._cut_off_at):  # they are present before they are heard
            # a step from an older checkpoint would part the histories, and cost a whole model
            return _Wait(f"looking for {_names(progress.others.values())}")
        if stalled := [progress.others[key] for key in sorted(progress.stalled())]:
            return self._wait_for(stalled, f"paused until {_names(stalled)} trains again, {why}")
        slowest, own = progress.held_back_by, progress.own
        if (
            own.seat.most
            and progress.others
            and own.batches * DONE > progress.value() * own.seat.most
        ):
            return self._wait_for_progress(away, at_most)
        # Training goes on. Only `at_least` makes the schedule wait for a small or slow member.
        return self._wait_for([one for one in progress.others.values() if one.seat == slowest], "")

    def _wait_for_progress(self, away: list[Work], at_most: str) -> _Wait:
        """The wait of a member that is ahead, and may not take over the steps of others."""
        progress = self._member.progress
        last, value = (
            min(progress.others.values(), key=lambda one: one.batches / one.plan),
            progress.value(),
        )
        is_paused = last in away and not is_due(progress.own.batches, progress.own.seat.most, value)
        can_go_on = not progress.held_back_by and any(
            not one.seat.most for one in progress.others.values() if one not in away
        )
        text = f"paused until {last.seat.name} is back, {at_most}, since steps are limited here"
        return _Wait(text if is_paused and not can_go_on else "", (f"progress {value}",), (last,))

    def _wait_for(self, members: list[Work], text: str) -> _Wait:
        """A wait that ends when these members take steps."""
        # by name, since a member may lose its state at every start
        marks = tuple(f"{one.batches} batches of {one.seat.name}" for one in members)
        return _Wait(text, marks, tuple(members))

    @property
    def round_wait(self) -> str:
        """Says for whose update of a round this member waits; empty if for none."""
        if not (self._member.seat.is_in_rounds and (lagging := self._member.lagging())):
            return ""
        minutes = self._sealing.terms.wait_s / 60
        return f"waiting for {_names(lagging)} to end this round, {minutes:g} min at most"

    def _gathering(self) -> str:
        if (short := self._sealing.members - len(self.present)) <= 0:
            others = self._member.progress.others.values()
            late = [one for one in others if not self._has_joined(one)]
            return f"waiting for {_names(late)} to fetch the first model and find the others"
        here = list_text(sorted(self.members[one] for one in self.present))
        text = f"waiting for {count_text(short, 'more member')}; here: {here}"
        if outdated := sorted(one.name for one in self._node.incompatible.outdated.values()):
            text += f". {list_text(outdated)} cannot take part with an older p2pfl"
        elif obstacle := self._node.rpc.settings.obstacle(self._node.peers.present()):
            text += f". {obstacle}"
        elif apart := self._node.rpc.experiments.warnings(self._node.peers.present()):
            text += f". {apart[0]}"
        return text

    # --- warnings --------------------------------------------------------------------------------

    def warn_of_shortfalls(self, protected: Container[str]) -> None:
        """Name the members that are about to fall short, while the run can still make up for it.

        Args:
            protected: the keys of those for whom the run would pause in time.
        """
        progress = self._member.progress
        value, members = progress.value(), progress.work
        if value == DONE or any(one.seat.at_least for one in members.values()):
            return
        # after a stall, the updates of some members are here before those of others
        has_late_news = self._node.lateness.is_recovering(self._node.clock())
        for key, work in members.items():
            known_since = self._known_since.setdefault(key, value)
            if has_late_news or key in protected or key not in progress.others:
                continue
            if key not in self._told and (text := in_sight(work, value, known_since)):
                self._told.add(key)
                cure = "; with at_least=0.5, the schedule waits for such a member"
                log.warning(
                    "%s, so the model may forget what only it knows, and the run end partial%s",
                    printable(text),
                    cure if self._node.learner.is_loop else "",
                )


def _names(members: Iterable[Work], most: int = 5) -> str:
    return list_text(sorted(one.seat.name for one in members), most)
