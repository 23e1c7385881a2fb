"""What the members of a lockstep tell each other: each has one *note*, and its newest one counts.

A note names updates and models by their digests; their bytes move apart from it (`blobs.py`). Any
node may pass a note on, and where nodes sign, none can change it. Fields are serialised in
declaration order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Annotated

from p2pfl.core.results.seal import (
    Candidate,
    Digest,
    IsSigned,
    Name,
    Receipt,
    pack,
    unpacker,
)
from p2pfl.core.wire.fields import ADDED, count_to, flag, many, optional, packed, parsed, raw
from p2pfl.core.wire.messages import NOTES_MAX, Age, Count, NodeId, NoteVersion, Real, SignedNote
from p2pfl.errors import WireError
from p2pfl.support.frozen import frozen

MEMBERS_MAX = 16
"""Every member gets every update, so its traffic grows with their number."""
SETTINGS_BYTES_MAX = 8000
_SERIAL_BITS = 32


@frozen
class RoundSeat:
    """A member of a run, and the steps that it is to take."""

    node: NodeId
    name: Name
    steps: Age


@frozen
class RoundPlan:
    """The members of a run, sorted by id, and its number of rounds."""

    run: Age
    rounds: Age
    seats: Annotated[tuple[RoundSeat, ...], many(parsed(RoundSeat), MEMBERS_MAX)]


@frozen
class RoundUpdate:
    """A member's work in one round.

    Attributes:
        nbytes: of its encoding; 0 if the member has nothing to give in this round.
        rates: the sum of the learning rates of its steps.
        sets_pace: the member keeps to the planned schedule.
    """

    digest: Digest
    nbytes: Count
    steps: Annotated[int, count_to(32)]
    rates: Real
    sets_pace: Annotated[bool, flag]


@frozen
class Term:
    """An update in the sum of a round; a stand-in is the last one of a member that gave none."""

    seat: Count
    update: Annotated[RoundUpdate, parsed(RoundUpdate)]
    is_stand_in: Annotated[bool, flag]


@frozen
class Position:
    """The common model after so many rounds, and how the last of them has made it.

    Attributes:
        age: the steps of all members in it.
        model, base: the digests of it, and of the model to which `terms` were added.
        missed: for each seat, the rounds without an update of its own.
        steps_apart: of `age`, since the last round that had everybody's update.
    """

    round: Age
    age: Age
    model: Digest
    base: Annotated[bytes, raw(0, 32)] = b""
    terms: Annotated[tuple[Term, ...], many(parsed(Term), MEMBERS_MAX)] = ()
    missed: Annotated[tuple[int, ...], many(count_to(53), MEMBERS_MAX)] = ()
    steps_apart: Age = 0


@frozen
class RoundNote:
    """The state of one member.

    Attributes:
        serial: grows with every change within an incarnation.
        members, steps, round_steps: as it gave them to `join`; 0 leaves the last to the plan.
        rows: of its data; 0 if it does not tell.
        optimizer, settings: what must agree besides the layout; see `parameters/settings.py`.
        run: the lowest number that its run may have.
        plan: None until it takes part in a run.
        offer: its update for the round after `position`.
        wants: the digest of a model that it is fetching.
        is_done: it takes no more steps, and is ready to sign.
        candidate, receipt: the seal that it signs, and its signature.
        is_sealed: it has stored a seal.
        has_left: it has no more to give, and has not stayed for the seal.
        adds: updates are added, not averaged; that must agree too.
        fallback_round: the run is over, and `position` has the model of this round again; else 0.
        can_fall_back, averages_edits: always true; they keep the places of the fields after them.
        place: its program's count of experiments, as in `Experiment`.
        loaded, loaded_mark: of its first weights, as in `Beginning`.

    The fields from `place` on belong to `Capability.SOURCES`. A note is signed and passed on as it
    is, so nodes without that get them too, and ignore them. Release 0.19 sends two further
    fields, so a new one must leave their places empty.
    """

    node: NodeId
    name: Name
    incarnation: Annotated[int, count_to(30)]
    serial: Annotated[int, count_to(_SERIAL_BITS - 1)]
    members: Count
    steps: Age
    round_steps: Age
    rows: Count
    optimizer: Name
    settings: Annotated[bytes, packed(SETTINGS_BYTES_MAX)]
    run: Age
    position: Annotated[Position, parsed(Position)]
    plan: Annotated[RoundPlan | None, optional(parsed(RoundPlan))] = None
    offer: Annotated[RoundUpdate | None, optional(parsed(RoundUpdate))] = None
    wants: Annotated[bytes, raw(0, 32)] = b""
    is_done: Annotated[bool, flag] = False
    candidate: Annotated[Candidate | None, optional(parsed(Candidate))] = None
    receipt: Annotated[Receipt | None, optional(parsed(Receipt))] = None
    is_sealed: Annotated[bool, flag] = False
    has_left: Annotated[bool, flag] = False
    adds: Annotated[bool, flag] = True
    can_fall_back: Annotated[bool, flag] = True
    fallback_round: Annotated[int, count_to(53)] = 0
    averages_edits: Annotated[bool, flag] = True
    place: Annotated[Count, ADDED] = 0
    loaded: Annotated[Count, ADDED] = 0
    loaded_mark: Annotated[bytes, raw(0, 8), ADDED] = b""

    @property
    def version(self) -> int:
        """Of two notes of a node, the newer has the higher."""
        return (self.incarnation << _SERIAL_BITS) + self.serial

    @property
    def is_final(self) -> bool:
        """Whether its run has no further round."""
        return self.plan is not None and self.position.round == self.plan.rounds


_unpack = unpacker(RoundNote)


def unpack_note(data: bytes) -> RoundNote:
    """Parse an untrusted note.

    Raises:
        WireError: it is malformed, or contradicts itself.
    """
    note = _unpack(data)
    plan, position = note.plan, note.position
    if not (note.steps and note.members):
        raise WireError("note has no steps or no members")
    if note.fallback_round and not note.is_final:
        raise WireError("note has fallen back before the end of its run")
    if plan is None:
        return note
    seats = len(plan.seats)
    if not plan.rounds or position.round > plan.rounds:
        raise WireError(f"note is of round {position.round}, expected at most {plan.rounds}")
    if not seats == note.members == len(position.missed) or not all(s.steps for s in plan.seats):
        raise WireError(f"note has {seats} seats, expected {note.members} with steps")
    places = [term.seat for term in position.terms]
    if places != sorted(set(places)) or any(place >= seats for place in places):
        raise WireError(f"note has terms of the seats {places}, expected each of {seats} once")
    return note


class NoteBoard:
    """The newest note of every node that this one has heard of.

    Args:
        swarm: a signature holds only within it.
        sign, is_signed: make and check proofs; None in an open swarm.
        is_member: whether a peer is in the swarm now; the notes of others make room.

    Attributes:
        notes: by author.
    """

    def __init__(
        self,
        me: str,
        swarm: str,
        *,
        sign: Callable[[bytes], bytes] | None,
        is_signed: IsSigned | None,
        is_member: Callable[[str], bool],
    ) -> None:
        self.notes: dict[str, RoundNote] = {}
        self._me = me
        self._context = f"p2pfl-note-1 {swarm}\n".encode()
        self._sign = sign
        self._is_signed = is_signed
        self._is_member = is_member
        self._signed: dict[str, SignedNote] = {}

    def publish(self, note: RoundNote) -> None:
        """Replace this node's note."""
        data = pack(note)
        proof = self._sign(self._context + data) if self._sign else b""
        self.notes[self._me] = note
        self._signed[self._me] = SignedNote(data, proof)

    def receive(self, signed: SignedNote) -> bool:
        """Take a note if it is news, and say whether it was.

        Raises:
            WireError: it is malformed or forged; nothing has changed.
        """
        note = unpack_note(signed.data)
        known = self.notes.get(note.node)
        if note.node == self._me or (known is not None and known.version >= note.version):
            return False
        message = self._context + signed.data
        if self._is_signed and not self._is_signed(note.node, message, signed.proof):
            raise WireError("note is not signed by its author")
        if known is None and len(self.notes) >= NOTES_MAX - 1:
            gone = (node for node in self.notes if node != self._me and not self._is_member(node))
            if (oldest := next(gone, None)) is None:
                return False
            del self.notes[oldest], self._signed[oldest]
        self.notes[note.node] = note
        self._signed[note.node] = signed
        return True

    def versions(self) -> tuple[NoteVersion, ...]:
        """What is held here."""
        return tuple(NoteVersion(node, note.version) for node, note in self.notes.items())

    def news_for(self, peer: str, theirs: Iterable[NoteVersion]) -> dict[str, SignedNote]:
        """The notes that a peer with these versions lacks, by author; this node's comes first."""
        known = {one.node: one.version for one in theirs}
        authors = sorted(self.notes.keys() - {peer}, key=lambda node: (node != self._me, node))
        return {n: self._signed[n] for n in authors if self.notes[n].version > known.get(n, -1)}
