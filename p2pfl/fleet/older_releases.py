"""What a restore needs beside nodes of earlier releases; today's rule is in `origins.py`.

Before 0.4 a node knows no generations, and takes over only a model of ten times its age.
Up to 0.15 it states no origin, and its checkpoint does not say which releases its peers have.
"""

from __future__ import annotations

from collections.abc import Iterable

from p2pfl.core.generations import GENERATION_MAX, next_generation
from p2pfl.core.limits import put_bounded
from p2pfl.core.results.listing import Listing
from p2pfl.core.results.origin import Origin, Relation, relation
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet
from p2pfl.models.trainers import TRAINERS_EXTENSION, key_of, unpack_keys

_KNOWS_GENERATIONS = Capability.SPEC_2
"""Every node announces it since release 0.4."""
_FACTOR = 16


class OldPeers:
    """The members that were last heard with a release before 0.4."""

    def __init__(self, saved: Provenance, limit: int) -> None:
        self._ids = dict.fromkeys(saved.node_state.old_peers)
        self._limit = limit

    def on_packet(self, packet: Packet) -> None:
        """Note the release of a member."""
        if packet.capabilities & _KNOWS_GENERATIONS:
            self._ids.pop(packet.sender, None)
        else:
            put_bounded(self._ids, packet.sender, None, self._limit)

    def above(self, generation: int) -> int:
        """Return the generation that all members take over in place of this one."""
        return _leap(generation) if self._ids else next_generation(generation)

    def saved_in(self, checkpoint: Provenance) -> Provenance:
        """Add them to a checkpoint's description."""
        return checkpoint.with_node_state(old_peers=tuple(self._ids))


def above_at_stopped_node(generation: int, saved: Provenance, listing: Listing) -> int:
    """As `OldPeers.above`, by what a node has stored."""
    has_any = saved.node_state.old_peers if saved.origin else not _have_all_sealed(listing)
    return _leap(generation) if has_any else next_generation(generation)


def _leap(generation: int) -> int:
    """Half of the counter is kept for counting by ones, even if old peers then no longer follow."""
    has_room = 0 < _FACTOR * generation <= (GENERATION_MAX + 1) // 2
    return _FACTOR * generation if has_room else next_generation(generation)


def _have_all_sealed(listing: Listing) -> bool:
    """Whether all who trained the latest model have signed a seal, and so know generations."""
    sealed = listing.sealed.provenance.sealed if listing.sealed else None
    seal = sealed.seal if sealed else None
    signers = {receipt.node for receipt in seal.receipts} if seal else set()
    trainers = listing.latest.provenance.contributors if listing.latest else {}
    return bool(signers) and signers >= trainers.keys()


def origin_by_trainers(packet: Packet, age: int, own: Iterable[str]) -> tuple[Origin, Relation]:
    """Stand in for the origin of a packet's model, and relate it to one with these trainers.

    It is a stranger's only if they have no trainer in common but its sender.
    """
    trainers = unpack_keys(packet.extensions.get(TRAINERS_EXTENSION, b""))
    # such a member follows any restored model, and has then trained the stranger's too
    telling = trainers - {key_of(packet.sender)} or trainers
    found = relation(Origin.of_trainers(own, age), Origin.of_trainers(telling, age))
    theirs = Origin.of_trainers(trainers or [packet.sender], age).bounded()
    return theirs, found if found is Relation.STRANGER else Relation.UNKNOWN


def will_name_trainers(request: Packet, announced: int) -> bool:
    """Return whether a sender leaves them out only since it has not heard this node yet."""
    both_name_trainers = request.capabilities & announced & Capability.TRAINERS
    return bool(both_name_trainers) and TRAINERS_EXTENSION not in request.extensions
