"""The state machine of one node's run.

Members state facts and send no commands, so every transition is triggered by a condition that holds
among their statements. `advance` takes transitions until none applies, as h11 does with its
state-triggered ones. What a node may do depends on its phase, through the sets at the end.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto


class Phase(Enum):
    """The state of a node's run."""

    STARTING = auto()
    """The node has not looked at its stored result yet."""
    GATHERING = auto()
    """The run has an end, and its sites have not all met yet."""
    TRAINING = auto()
    """All train together, and seal from time to time."""
    AWAITING = auto()
    """Sites are away, paused or doubled, so nothing is sealed, and the result stays."""
    ENDING = auto()
    """A member has asked for the end; training halts, and the last seal is made."""
    ENDED = auto()
    """The node stays until the others have the final model."""
    HANDING_OUT = auto()
    """The run had ended before the node was started, so it only hands out the result."""
    TOO_MANY = auto()
    """There are more sites than a seal can name, so nothing is sealed."""


class Condition(Enum):
    """What holds, or does not, among the statements that a node has."""

    HAS_END = auto()
    """The run has a complete end, or this node has signed a partial one since it started."""
    IS_CROWDED = auto()
    """More than `SITES_MAX` sites are here."""
    IS_END_ASKED = auto()
    """A member that is here asks for the end, and its request need not wait for anybody."""
    HAVE_MET = auto()
    """All sites of the run have been here at once; a run without an end waits for none."""
    IS_HELD_UP = auto()
    """A new seal could lose what an absent site has taught the model, or take in a double."""


_ENDS = Condition.HAS_END, True, Phase.ENDED
_OVERFLOWS = Condition.IS_CROWDED, True, Phase.TOO_MANY
_INTERRUPTIONS = _ENDS, _OVERFLOWS, (Condition.IS_END_ASKED, True, Phase.ENDING)

TRANSITIONS: Mapping[Phase, tuple[tuple[Condition, bool, Phase], ...]] = {
    Phase.STARTING: (
        (Condition.HAS_END, True, Phase.HANDING_OUT),
        (Condition.HAS_END, False, Phase.GATHERING),
    ),
    Phase.GATHERING: (
        *_INTERRUPTIONS,
        (Condition.HAVE_MET, True, Phase.TRAINING),
    ),
    Phase.TRAINING: (
        *_INTERRUPTIONS,
        (Condition.HAVE_MET, False, Phase.GATHERING),  # a new epoch has begun
        (Condition.IS_HELD_UP, True, Phase.AWAITING),
    ),
    Phase.AWAITING: (
        *_INTERRUPTIONS,
        (Condition.HAVE_MET, False, Phase.GATHERING),
        (Condition.IS_HELD_UP, False, Phase.TRAINING),
    ),
    Phase.ENDING: (
        _ENDS,
        _OVERFLOWS,
        (Condition.IS_END_ASKED, False, Phase.GATHERING),  # as when the one who asked has gone
    ),
    Phase.ENDED: ((Condition.HAS_END, False, Phase.GATHERING),),  # a new epoch has begun
    Phase.HANDING_OUT: ((Condition.HAS_END, False, Phase.GATHERING),),
    Phase.TOO_MANY: (_ENDS,),  # there is no way back, since statements no longer spread
}
"""For each phase: a condition, the value that it must have, and the next phase. The first wins."""

TRAINS = frozenset({Phase.GATHERING, Phase.TRAINING, Phase.AWAITING, Phase.TOO_MANY})
"""The phases in which a node takes steps."""
SIGNS = frozenset({Phase.GATHERING, Phase.TRAINING, Phase.AWAITING, Phase.ENDING})
"""Those in which it takes part in a proposal."""


def advance(phase: Phase, holds: Mapping[Condition, bool]) -> Phase:
    """Return the phase in which a node comes to rest under these conditions."""
    for condition, value, following in TRANSITIONS[phase]:
        if holds[condition] == value:
            return advance(following, holds)
    return phase
