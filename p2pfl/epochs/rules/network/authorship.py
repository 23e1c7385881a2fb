"""Signatures on all that one node of a run passes on for another: seats, updates and scores.

TLS shows only who has sent a message. So where nodes have certificates, each of these records
carries its author's signature, which holds for one run of one swarm. Records name their author by a
short key; the signature is checked against the whole id in that author's seat.

Honest nodes pass on only what they have checked, so a bad signature is the sender's fault. A
snapshot is a sum of updates, and remains the word of its giver.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from typing import Any

from blake3 import blake3

from p2pfl.core.results.seal import IsSigned
from p2pfl.epochs.rules.model.notes import Call, CallPart, Note
from p2pfl.epochs.rules.model.records import pack, unpacker
from p2pfl.epochs.rules.model.update import PackedUpdate, unpack_update
from p2pfl.epochs.rules.plan.seats import Seat, SeatTable
from p2pfl.errors import WireError
from p2pfl.results.trainers import key_of

_unpack_seat, _unpack_part = unpacker(Seat), unpacker(CallPart)
"""A record is signed as its receivers will read it, which turns some integers into floats."""


@dataclass(frozen=True, kw_only=True)
class Authorship:
    """Signs the records of one node, and checks those of others.

    Attributes:
        sign, is_signed: see `ports.Signer`.
        is_present: whether another node is in the swarm now.
    """

    me: str
    swarm: str
    sign: Callable[[bytes], bytes]
    is_signed: IsSigned
    is_present: Callable[[str], bool]

    def _statement(self, kind: str, *facts: Any) -> bytes:
        return b"p2pfl-run-1 " + blake3(pack((self.swarm, kind, *facts))).digest()

    def _check(self, author: Seat, proof: bytes, kind: str, *facts: Any) -> None:
        if not (proof and self.is_signed(author.node, self._statement(kind, *facts), proof)):
            raise WireError(f"the {kind} of {author.key} lacks that member's signature")

    # --- seats -----------------------------------------------------------------------------------

    def sign_seat(self, run: int, roster: SeatTable) -> None:
        """Sign this node's seat, unless that is done; a host has none."""
        seat = roster.seats.get(key_of(self.me))
        if seat is not None and seat.node == self.me and not seat.proof:
            statement = self._statement("seat", run, _signed_terms(_unpack_seat(pack(seat))))
            roster.put(seat._replace(proof=self.sign(statement)))

    def take_seats(
        self, run: int, roster: SeatTable, seats: Iterable[Seat], credited: Container[str]
    ) -> None:
        """Merge those of a neighbour's seats that their members have signed.

        Args:
            credited: the keys of those whose steps are in this node's model. Up to 0.10, seats were
                saved unsigned. Such a one is taken to account for steps, until its member speaks.

        Raises:
            WireError: a signature is false; the seats before it are kept.
        """
        self.sign_seat(run, roster)
        for seat in sorted(seats, key=lambda one: one.successor):  # successors come first
            known = roster.seats.get(seat.key)
            if known is None and not seat.proof:
                # a host would sign one in its own name
                roster.merge([seat] if seat.key in credited and seat.node != self.me else [])
            elif self._has_own_terms(run, seat, known) and self._may_pass(roster, seat):
                if known is not None and seat.proof and not known.proof and seat.plan:
                    roster.put(seat)
                else:
                    roster.merge([seat])

    def _has_own_terms(self, run: int, seat: Seat, known: Seat | None) -> bool:
        # An id with another's key takes only 2^32 tries. Release 0.9 saved some ids as their key.
        if known is not None and (seat == known or not seat.node.startswith(known.node)):
            return False
        if not seat.proof:
            return _terms(seat) == known
        self._check(seat, seat.proof, "seat", run, _signed_terms(seat))
        return True

    def _may_pass(self, roster: SeatTable, seat: Seat) -> bool:
        """A lost key cannot sign for its successor, so each node checks that for itself."""
        if not seat.successor:
            return True
        heir = roster.seats.get(seat.successor)
        is_namesake = heir is not None and heir.name == seat.name and heir.key != seat.key
        return is_namesake and seat.node != self.me and not self.is_present(seat.node)

    # --- updates ---------------------------------------------------------------------------------

    def signed_update(self, run: int, origin: bytes, data: bytes) -> bytes:
        """Return a packed update of this node with its signature."""
        update = unpack_update(data)
        if (measured := update.batch_statistics) is not None:
            if measured.means:
                statement = self._statement("means", run, origin, update.entry, measured.means)
                measured = measured._replace(means_proof=self.sign(statement))
            statement = self._statement("statistics", run, origin, update.entry, measured[:3])
            update = update._replace(batch_statistics=measured._replace(proof=self.sign(statement)))
        statement = self._statement("update", run, origin, update.entry, update.content)
        return pack(update._replace(proof=self.sign(statement)))

    def signed_part(self, run: int, call: Call, part: CallPart) -> CallPart:
        """Return this node's part in a meeting; others repeat it to those who have missed it."""
        statement = self._statement("part", run, call, _unpack_part(pack(part)))
        return part._replace(proof=self.sign(statement))

    def can_take(self, run: int, origin: bytes, roster: SeatTable, update: PackedUpdate) -> bool:
        """Check an update; False while a seat that it needs has yet to arrive.

        Raises:
            WireError: it, or a part in its note, is not signed by its author.
        """
        seats, (entry, content, proof, measured) = roster.seats, update
        parts = _parts_in(content.note)
        if not {entry.author, *(part.member for _, part in parts)} <= seats.keys():
            return False
        self._check(seats[entry.author], proof, "update", run, origin, entry, content)
        if measured is not None:
            author, facts = seats[entry.author], (run, origin, entry)
            self._check(author, measured.proof, "statistics", *facts, measured[:3])
            if measured.means:
                self._check(author, measured.means_proof, "means", *facts, measured.means)
        for call, part in parts:
            self._check(seats[part.member], part.proof, "part", run, call, part._replace(proof=b""))
        return True


def _signed_terms(seat: Seat) -> tuple[Any, ...]:
    """The seats in a checkpoint of release 0.11 were signed without the field `most`."""
    return _terms(seat) if seat.most else _terms(seat)[:-1]


def _terms(seat: Seat) -> Seat:
    """What its own member has stated."""
    return seat._replace(successor="", proof=b"")


def _parts_in(note: Note | None) -> list[tuple[Call, CallPart]]:
    parts = []
    if note is not None and (answer := note.answer) is not None:
        parts = [(answer.call, part) for part in answer.parts]
        if len({part.member for part in answer.parts}) < len(parts):
            raise WireError("an answer has two parts of one member")
    if note is not None and note.proposal is not None:
        parts.append((note.proposal.call, note.proposal.part))
    return parts
