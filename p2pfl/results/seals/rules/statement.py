"""The one document in which a member says all that sealing needs to know of it.

A member answers the proposals of others by changing its own statement, and documents spread
through any member. So sealing has no requests but those that move a model.
"""

from __future__ import annotations

from typing import Annotated, Any
from weakref import WeakValueDictionary

import msgpack
import numpy as np
from blake3 import blake3

from p2pfl.core.parameters import Vector
from p2pfl.core.replication.kinds import declare
from p2pfl.core.results.seal import (
    FIGURES_BYTES_MAX,
    SITES_MAX,
    Candidate,
    Digest,
    LayoutDigest,
    Name,
    Receipt,
    Seal,
    Sentence,
    Site,
    unpacker,
)
from p2pfl.core.wire.fields import ADDED, flag, many, optional, packed, parsed, raw
from p2pfl.core.wire.messages import Age, Count, NodeId
from p2pfl.errors import WireError
from p2pfl.support.frozen import frozen

_parse_seal = parsed(Seal)
_SEALS = WeakValueDictionary[bytes, Seal]()


def _shared_seal(name: str, fields: Any) -> Seal:
    """Parse a seal only once, although the statement of every member holds it."""
    try:
        key = blake3(msgpack.packb(fields)).digest()
    except ValueError, RecursionError:
        raise WireError(f"{name} is nested too deeply") from None
    if (seal := _SEALS.get(key)) is None:
        seal = _SEALS[key] = _parse_seal(name, fields)
    return seal


@frozen
class Proposal:
    """A candidate, and how to get its weights.

    Attributes:
        base: the digest of the weights that are moved; `shifted` makes the candidate's of them.
        shift_at, shift: the place of the output's bias, and what is added to it as float32.
        drafts: how often sites are still asked for a tally; at 0 they sign.
    """

    candidate: Annotated[Candidate, parsed(Candidate)]
    base: Digest
    shift_at: Count = 0
    shift: Annotated[bytes, packed(FIGURES_BYTES_MAX)] = b""
    drafts: Count = 0


@frozen
class Answer:
    """A site's answer to the candidate with this digest and number: a tally or a receipt."""

    candidate: Digest
    number: Age
    tally: Annotated[bytes | None, optional(packed(FIGURES_BYTES_MAX))] = None
    receipt: Annotated[Receipt | None, optional(parsed(Receipt))] = None


@frozen
class Route:
    """A site whose estimate is wanted, and the relay that passes it on, or else the site again."""

    site: NodeId
    via: NodeId


@frozen
class Collection:
    """A proposer's request for the sites' estimates of the mean (`results/seals/averaging.py`).

    Attributes:
        age: of the proposer's model when it began, which tells the request from earlier ones.
        routes: of the estimates that it wants now.
        progress: rises while they arrive, so that the sites which only wait do not give up.
    """

    age: Age
    routes: Annotated[tuple[Route, ...], many(parsed(Route), SITES_MAX)]
    progress: Count


@frozen
class Estimate:
    """A site's answer to the `Collection` of this proposer and age.

    Attributes:
        model: the digest of its frozen estimate; None if it has none to give.
        age, trainers: of that model; the keys are packed as in `results/trainers.py`.
    """

    proposer: NodeId
    asked_at_age: Age
    model: Annotated[bytes | None, optional(raw(32))]
    age: Age
    trainers: Annotated[bytes, packed(FIGURES_BYTES_MAX)]


@frozen
class Offer:
    """A model that is offered as the swarm's `best` (`results/seals/offers.py`).

    Attributes:
        model: its digest.
        age, trainers: of that model; the keys are packed as in `results/trainers.py`.
        made_at: the age of the offering member's present model at that time.
    """

    model: Digest
    age: Age
    made_at: Age
    trainers: Annotated[bytes, packed(FIGURES_BYTES_MAX)]


@frozen
class Statement:
    """What a member is, wants and has.

    Attributes:
        is_paused: it does not train at present, as in its quiet hours.
        is_finished: it has nothing more to learn: it rests, or its privacy budget is spent.
        rows: see `Site`.
        run, generation: its epoch; `members`, `ending` and `wants` hold only in that.
        members: its `stop.members`; 0 without.
        ending: why it asks for the run to end; empty if it does not.
        is_urgent: the end is not to wait for absent sites.
        wants: it asks for a seal with at least this number.
        result: the highest seal whose model it has stored.
        met: the sites that were here when the run first had `members` of them; without rows.
        has_given_up: it asks for the end because a wait for other members has reached its limit.
        leans: its estimate of the mean leans towards some sites' data, so seals are to average it.
            None until it has stated that.
        takes_offers: it fetches the swarm's `best`, and states its comparison of that model.
        offer: the one that stands, as far as it knows.
    """

    name: Name
    layout: LayoutDigest
    has_data: Annotated[bool, flag]
    is_paused: Annotated[bool, flag] = False
    is_finished: Annotated[bool, flag] = False
    rows: Count = 0
    run: Age = 1
    generation: Count = 0
    members: Count = 0
    ending: Sentence = ""
    is_urgent: Annotated[bool, flag] = False
    wants: Age = 0
    proposal: Annotated[Proposal | None, optional(parsed(Proposal))] = None
    answer: Annotated[Answer | None, optional(parsed(Answer))] = None
    result: Annotated[Seal | None, optional(_shared_seal)] = None
    met: Annotated[tuple[Site, ...], many(parsed(Site), SITES_MAX), ADDED] = ()
    has_given_up: Annotated[bool, flag, ADDED] = False
    leans: Annotated[bool | None, optional(flag), ADDED] = None
    collection: Annotated[Collection | None, optional(parsed(Collection)), ADDED] = None
    estimate: Annotated[Estimate | None, optional(parsed(Estimate)), ADDED] = None
    takes_offers: Annotated[bool, flag, ADDED] = False
    offer: Annotated[Offer | None, optional(parsed(Offer)), ADDED] = None

    @property
    def is_asking(self) -> bool:
        """Whether it asks for an end that it has not got yet; a partial end answers it too."""
        result = self.result
        if result is None or not result.is_final or result.candidate.epoch < self.epoch:
            return bool(self.ending)
        return bool(self.ending) and result.candidate.number < self.wants

    @property
    def epoch(self) -> tuple[int, int]:
        """See `Candidate.epoch`."""
        return self.run, self.generation


unpack_statement = unpacker(Statement)
STATEMENT = declare("run", unpack_statement, tells_of_data=True)


def shifted(base: Vector, at: int, shift: bytes) -> Vector:
    """Add a proposal's shift to a copy of (d,) weights; a shift that does not fit is left out."""
    if not shift or len(shift) % 4 or at + len(shift) // 4 > base.size:
        return base
    values = np.frombuffer(shift, "<f4")
    weights = base.copy()
    with np.errstate(all="ignore"):
        weights[at : at + len(values)] += values
    return weights
