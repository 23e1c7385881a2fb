"""An all-gather that survives crashes: members bring a part each, and all take the same parts.

    propose   a member states its part, and the members whose parts it means to take
    shrink    it drops those who are gone or past the call, and those whom the others have dropped
    decide    once all that remain have proposed just these members, or one of them has decided

The sets only shrink, so every call ends. Two members that keep each other decide alike, since each
needs the other's word for its set. One that the others have dropped takes their parts without its
own. Whoever is past a call answers proposals for it, so nothing is sent while no script meets.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field

from p2pfl.epochs.rules.model.notes import Call, CallAnswer, CallPart, CallProposal, Note
from p2pfl.epochs.rules.plan.progress import DONE

AFTER_END = DONE + 1
"""The point of the meetings that follow a member's last step."""
NEVER = Call(AFTER_END + 1)
"""The place of a member that makes no further call."""
_REPEAT_MIN_S, _REPEAT_MAX_S = 1.0, 8.0
"""A member that has fetched a snapshot lacks the notes before it, so proposals are repeated."""
_DECISIONS_KEPT = 256


@dataclass(slots=True)
class Gathering:
    """One member's side of one call.

    Attributes:
        members: the keys of those whose parts it means to take.
        answers: by key, of those who are past the call.
        parts: the decision, in the members' order; empty until then.
    """

    call: Call
    members: frozenset[str]
    own: CallPart
    answers: dict[str, CallAnswer] = field(default_factory=dict)
    parts: tuple[CallPart, ...] = ()


class Board:
    """All calls, as one member sees them. The thread that trains writes `place` and `skipped_to`.

    Attributes:
        place: the script makes no call before this one any more.
        skipped_to: the latest point to which it has jumped, as after a restart.
        open: the call in which it waits.
        latest_point, latest_progress: the highest with which another member has come to a meeting;
            the point is -1 until then.
        missed_point: the highest at which another has met without this member; else -1.
    """

    def __init__(self, me: str) -> None:
        self.place = Call()
        self.skipped_to = 0
        self.open: Gathering | None = None
        self.latest_point, self.latest_progress = -1, 0
        self.missed_point = -1
        self._me = me
        self._proposals: dict[str, dict[Call, CallProposal]] = {}
        self._unanswered: dict[str, CallProposal] = {}
        self._decisions = OrderedDict[Call, tuple[CallPart, ...]]()
        self._proposed: CallProposal | None = None
        self._repeat_at = self._repeat_s = 0.0

    def begin(self, call: Call, members: Iterable[str], own: CallPart) -> Gathering:
        """Make a call; `notes` then takes it to its decision."""
        self.open = Gathering(call, frozenset(members), own)
        return self.open

    def on_note(self, author: str, note: Note) -> None:
        """Take another member's note."""
        if (proposal := note.proposal) is not None and proposal.part.member == author:
            # its author may have decided the call before, in which this member still waits
            known = self._proposals.get(author, {})
            before = sorted(call for call in known if call < proposal.call)[-1:]
            self._proposals[author] = {one: known[one] for one in before}
            self._proposals[author][proposal.call] = self._unanswered[author] = proposal
            self.latest_point = max(self.latest_point, proposal.call.point)
            self.latest_progress = max(self.latest_progress, proposal.part.progress)
            if self._me not in proposal.members:
                self.missed_point = max(self.missed_point, proposal.call.point)
        if note.answer is not None and self.open and note.answer.call == self.open.call:
            self.open.answers[author] = note.answer

    @property
    def last_members(self) -> set[str]:
        """The keys of the members whose parts were in the latest decision."""
        return {part.member for part in next(reversed(self._decisions.values()), ())}

    def repeat(self) -> None:
        """Send the open proposal again at once."""
        self._proposed = None

    def awaited(self) -> set[str]:
        """Return the keys of the members that have not come to the open call."""
        if self.open is None:
            return set()
        return set(self.open.members - {self._me} - self._proposals_for(self.open).keys())

    def ahead(self) -> dict[str, CallPart]:
        """Return, by key, the latest part of each member that is at `place` or past it."""
        latest = {key: known[max(known)] for key, known in self._proposals.items()}
        return {key: one.part for key, one in latest.items() if one.call >= self.place}

    def notes(self, present: Collection[str], now: float) -> Iterator[Note]:
        """Decide what can be decided, and yield what this member has to say."""
        if (gathering := self.open) is not None:
            self._shrink(gathering, present)
            proposal = CallProposal(gathering.call, tuple(sorted(gathering.members)), gathering.own)
            if proposal != self._proposed or now >= self._repeat_at:
                pause_s = 2 * self._repeat_s if proposal == self._proposed else _REPEAT_MIN_S
                self._proposed, self._repeat_s = proposal, min(pause_s, _REPEAT_MAX_S)
                self._repeat_at = now + self._repeat_s
                yield Note(proposal)
            self._decide(gathering)
        place, unanswered = self.place, self._unanswered
        calls = {one.call for one in unanswered.values()}
        due = {call for call in calls if call < place or call in self._decisions}
        self._unanswered = {key: one for key, one in unanswered.items() if one.call not in due}
        for call in sorted(due):
            parts, was_away = self._decisions.get(call, ()), call.point < self.skipped_to
            yield Note(answer=CallAnswer(call, parts, was_away, place.point == AFTER_END))

    def _proposals_for(self, gathering: Gathering) -> dict[str, CallProposal]:
        call = gathering.call
        return {key: known[call] for key, known in self._proposals.items() if call in known}

    def _shrink(self, gathering: Gathering, present: Collection[str]) -> None:
        stated = {key: set(one.members) for key, one in self._proposals_for(gathering).items()}
        stated |= {key: {p.member for p in one.parts} for key, one in gathering.answers.items()}
        members = gathering.members & {self._me, *present, *gathering.answers}
        for key, theirs in sorted(stated.items()):
            if key in members:
                # a member that was cut off must not make all others drop each other
                is_followed = self._me in theirs or 2 * len(members & theirs) >= len(members)
                members = members & theirs if is_followed else members - {key}
        gathering.members = members

    def _decide(self, gathering: Gathering) -> None:
        members, call = tuple(sorted(gathering.members)), gathering.call
        proposals = self._proposals_for(gathering)
        parts = {key: one.part for key, one in proposals.items() if one.members == members}
        parts[self._me] = gathering.own
        if decided := [gathering.answers[key] for key in members if key in gathering.answers]:
            gathering.parts = decided[0].parts
        elif all(key in parts for key in members):
            gathering.parts = tuple(parts[key] for key in members or [self._me])
            for key in parts:  # they come to the same decision by themselves
                if key in self._unanswered and self._unanswered[key].call == call:
                    del self._unanswered[key]
        else:
            return
        self.open, self._decisions[call] = None, gathering.parts
        # only an answer needs their signatures
        gathering.parts = tuple(part._replace(proof=b"") for part in gathering.parts)
        if len(self._decisions) > _DECISIONS_KEPT:
            self._decisions.popitem(last=False)


def mean_of(parts: Iterable[CallPart]) -> dict[str | None, float]:
    """Return each score's mean by rows, over the parts that have it; NaN stays NaN."""
    given: dict[str | None, list[tuple[float, float]]] = {}
    for part in parts:
        for name, value, rows in part.scores if part.rows else ():
            given.setdefault(name, []).append((value, rows or part.rows))
    return {name: _weighted(values) for name, values in given.items()}


def _weighted(values: list[tuple[float, float]]) -> float:
    if all(value == values[0][0] for value, _ in values):
        return values[0][0]
    total = all_rows = 0.0
    for value, rows in values:  # `sum` rounds differently from Python 3.12 on
        total, all_rows = total + value * rows, all_rows + rows
    return total / all_rows
