"""The phase of one member in a run by epochs: a state machine without I/O.

Scripts and task files share it. `PlannedRun._tick` in `epochs/run.py` feeds it, with what
`epochs/members/company.py` finds out about the other members. `docs/protocol-epochs.md` draws it.
A member's *weight* is the square of the batches that it has planned.

Invariants: steps are begun only in TRAINING. No phase after the end leads back to it, and the first
reason for the end stays. A member that has stopped sharing updates never shares again.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto


class MemberPhase(Enum):
    """Where a member is in its run."""

    GATHERING = auto()
    """It waits until `stop.members` members are here, and have the same model."""
    TRAINING = auto()
    """It trains at its own pace, as a rule also while up to half of the weight is away."""
    PAUSED = auto()
    """It waits for members that the run cannot do without, or catches up with the common model."""
    CLOSING = auto()
    """It sends its last updates, and waits for those of the present members, but for no others."""
    SEALING = auto()
    """The present members sign the complete common model (`results/seals/rules/sealing.py`)."""
    SEALED = auto()
    """It stays until the other signers have the model, for `stop.wait_minutes` at most."""
    DONE = auto()
    """Its node may leave."""
    FAILED = auto()
    """It has left the run to the others, who see an absence and no request for an end."""


class Event(Enum):
    """What moves a member to another phase."""

    MAY_TRAIN = auto()
    MUST_WAIT = auto()
    NEXT_RUN = auto()
    END = auto()
    HAS_LAST_UPDATES = auto()
    LACKS_LAST_UPDATES = auto()
    SEAL = auto()
    MAY_LEAVE = auto()
    FAILURE = auto()


BEFORE_END = frozenset({MemberPhase.GATHERING, MemberPhase.TRAINING, MemberPhase.PAUSED})
_RUNNING = frozenset(MemberPhase) - {MemberPhase.DONE, MemberPhase.FAILED}

TRANSITIONS: Mapping[Event, tuple[frozenset[MemberPhase], MemberPhase]] = {
    Event.MAY_TRAIN: (BEFORE_END, MemberPhase.TRAINING),
    Event.MUST_WAIT: (BEFORE_END, MemberPhase.PAUSED),
    Event.NEXT_RUN: (BEFORE_END, MemberPhase.GATHERING),
    Event.END: (BEFORE_END, MemberPhase.CLOSING),
    Event.HAS_LAST_UPDATES: (frozenset({MemberPhase.CLOSING}), MemberPhase.SEALING),
    Event.LACKS_LAST_UPDATES: (
        frozenset({MemberPhase.SEALING}),
        MemberPhase.CLOSING,
    ),  # a member has returned
    Event.SEAL: (frozenset({MemberPhase.CLOSING, MemberPhase.SEALING}), MemberPhase.SEALED),
    Event.MAY_LEAVE: (
        _RUNNING,
        MemberPhase.DONE,
    ),  # without a seal, if the swarm is too large for one
    Event.FAILURE: (_RUNNING, MemberPhase.FAILED),
}
"""For each event, the phases that it leads out of, and where to. In any other, the phase stays."""


@dataclass(slots=True)
class Course:
    """A member's phase, and how it got there. Only the node's thread calls the methods.

    Attributes:
        has_begun: the members have met. A run may also end before that.
        waiting: says why no step may be taken, before the end or after a failure; else empty.
        ending: says why the run ends; empty while it goes on.
        has_given_up: a wait for other members has reached its limit.
        has_finished_alone: this member did its whole plan before it knew of another.
        shares_updates: its messages name the run; without that, no updates pass either way.
        last_words: tell the user how it has come to DONE or FAILED.
    """

    phase: MemberPhase = MemberPhase.GATHERING
    has_begun: bool = False
    waiting: str = "starting"
    ending: str = ""
    has_given_up: bool = False
    has_finished_alone: bool = False
    shares_updates: bool = True
    last_words: str = ""

    def on_met(self) -> None:
        """Enough members are here, and have the same model."""
        self.has_begun = True

    def on_wait(self, waiting: str) -> None:
        """Take what keeps this member from training now; empty if nothing does."""
        if self.phase in BEFORE_END:
            self.waiting = waiting
        if self.has_begun:
            self._take(Event.MUST_WAIT if waiting else Event.MAY_TRAIN)

    def on_next_run(self) -> None:
        """The others are in a later run, for which this member gives up its own."""
        self.has_begun = False
        self.on_wait("starting")
        self._take(Event.NEXT_RUN)

    def on_end(self, reason: str, *, has_given_up: bool, has_finished_alone: bool) -> None:
        """The progress is complete, a member has asked for the end, or a wait was in vain."""
        self.ending = self.ending or reason
        self.has_given_up |= has_given_up
        if has_finished_alone:
            # its model has a whole plan of work, and would replace that of members in mid-run
            self.has_finished_alone, self.shares_updates = True, False
        if self.phase is not MemberPhase.FAILED:
            self.waiting = ""
        self._take(Event.END)

    def on_last_updates(self, *, has_all: bool) -> None:
        """Take whether the common model has the last updates of all present members."""
        self._take(Event.HAS_LAST_UPDATES if has_all else Event.LACKS_LAST_UPDATES)

    def on_seal(self) -> None:
        """The run has its final seal, so no further update can enter its model."""
        self.shares_updates = False
        self._take(Event.SEAL)

    def on_leave(self, last_words: str) -> None:
        """Nobody needs this member any more."""
        self.last_words = last_words
        self._take(Event.MAY_LEAVE)

    def on_failure(self, why: str) -> None:
        """This member cannot go on, although the others can."""
        self.last_words = self.waiting = why
        self.shares_updates = False
        self._take(Event.FAILURE)

    def _take(self, event: Event) -> None:
        """Call this last, so that a script's thread finds the texts of the phase that it sees."""
        sources, target = TRANSITIONS[event]
        if self.phase in sources:
            self.phase = target
