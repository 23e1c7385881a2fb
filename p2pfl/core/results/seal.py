"""A seal: one model, and the signed receipt of every site that has scored it.

A seal stands by itself. It is stored beside the weights and in exports, never expires, and any
holder may pass it on. Seals are totally ordered (`Seal.rank`), so members that have seen the same
ones have the same result. Fields are serialised in declaration order, and never change; what a
later release adds goes into `Receipt.facts` or `Receipt.figures`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import astuple, dataclass, replace
from enum import StrEnum
from functools import cached_property
from typing import Annotated, Any

import msgpack
import numpy as np
from blake3 import blake3

from p2pfl.core.generations import generation_of
from p2pfl.core.parameters import Vector
from p2pfl.core.wire.fields import (
    label,
    many,
    matches,
    number,
    one_of,
    optional,
    packed,
    parsed,
    raw,
    text,
    unpacked,
)
from p2pfl.core.wire.messages import Age, Count, NodeId, Real
from p2pfl.support.frozen import frozen
from p2pfl.support.pages import pieces
from p2pfl.support.units import list_text
from p2pfl.support.wall_clock import TOLERANCE_S

SITES_MAX = 50
"""A larger swarm does not seal: each member needs a document more, of which there are 256."""
FIGURES_BYTES_MAX = 16_000
ENTRIES_MAX = 16
"""Of a receipt's scores, and of its facts."""
_ID_DIGITS = 12

TRAINED = "trained"
"""The fact that says who trained the model in its run: a 1 or a 0 for each of `Candidate.named`."""
FORMER = "former"
"""The fact that marks, in the same way, those who have trained but are no sites of the run."""
RETIRED = "retired"
"""The fact that marks those whom an operator has retired, which no study can."""
UNCONFIRMED = "unconfirmed"
"""The fact that too few sites were present at an end to rule out that the others made another."""
SINCE = "since"
"""The fact that gives the time at which a site first signed in this run, in Unix seconds."""
SIGNED_AT = "signed_at"
"""The fact that gives a site's own time of signing, where that is not the proposer's time."""
LACKING = "lacking"
"""The fact that names sites without a part in the model, where the counts may not show them."""
EARLIER = "earlier"
"""The fact that names the sites of earlier runs; see `ancestry.py`."""
BEGAN = "began"
"""The fact that says from which weights a loop began its run: `OWN_WEIGHTS` or `TRAINED_BEFORE`."""
OWN_WEIGHTS, TRAINED_BEFORE = "own weights", "trained before"
WEIGHTING = "weighting"
"""The fact that gives the `shares.WeightingRule` in force at a site. A private site has no room
for it, and always counts equally."""
SHORT = "short"
"""The fact that says how members have fallen short of their plans in a run by epochs."""
STEPS, BYTES_SENT, LIMITED_BY = "steps", "bytes_sent", "limited_by"
"""A site's facts in such a run: its steps, its plan and the progress at its last step, with spaces
between them; what it has sent; and what has limited it: "line", "distance" or "processor"."""
COUNTED = "counted"
"""The mean staleness and weight of its updates, with a space between them."""
MISSED = "missed"
"""The fact that names the members without whom much of such a run went on."""
OF_BEST = "best"
"""The fact that the model is the swarm's `best`, which a site that joined later has only scored."""
RECORD_FACTS = (TRAINED, FORMER, LACKING, UNCONFIRMED, SIGNED_AT, SINCE, EARLIER, RETIRED)
"""The facts that describe the run, and not a site's settings. With the settings of a private site
they reach `ENTRIES_MAX`, above which a receipt is refused."""

Digest = Annotated[bytes, raw(32)]
Name = Annotated[str, label(64)]
LayoutDigest = Annotated[str, matches("[0-9a-f]{16}")]
Sentence = Annotated[str, label(200)]
type IsSigned = Callable[[str, bytes, bytes], bool]
"""(node, message, proof) -> whether that node has signed it; see `ports.Signer`."""


class Why(StrEnum):
    """Why a site that has trained is not asked to sign."""

    UNABLE = "unable"
    """It is there, but runs an earlier release or a training loop."""
    ABSENT = "absent"
    """It is away, and still counts as one of the swarm."""
    DROPPED = "dropped"
    """It is away, and the others have stopped waiting for it."""


@frozen
class Site:
    """A member with data; `rows` are those that it trains on, 0 if it does not tell."""

    node: NodeId
    name: Name
    rows: Count


@frozen
class Unsigned:
    """A site whose receipt a candidate does not need."""

    node: NodeId
    name: Name
    why: Annotated[Why, one_of(Why)]


@dataclass(frozen=True)
class Candidate:
    """A frozen model, and who has to sign it.

    Attributes:
        run: 1, until somebody begins the next run of this swarm.
        era: grows whenever sites, their rows or the layout change; only within one do losses
            compare.
        number: grows with every proposal.
        age: of the model.
        model: see `model_digest`.
        sites: sorted by id.
        members: how many sites the run was to have; 0 if it has no end.
        ending: why the run ends with this model; empty if it goes on.
        at: Unix seconds, by the proposer's clock.
    """

    swarm: Annotated[str, text(64)]
    layout: LayoutDigest
    run: Age
    era: Age
    number: Age
    age: Age
    model: Digest
    sites: Annotated[tuple[Site, ...], many(parsed(Site), SITES_MAX)]
    unsigned: Annotated[tuple[Unsigned, ...], many(parsed(Unsigned), 2 * SITES_MAX)]
    members: Count
    ending: Sentence
    at: Real

    @cached_property
    def digest(self) -> bytes:
        """What receipts refer to."""
        return blake3(pack(self)).digest()

    @property
    def epoch(self) -> tuple[int, int]:
        """The run and the model's generation; a seal of an earlier epoch no longer counts."""
        return self.run, generation_of(self.age)

    @property
    def named(self) -> dict[str, str]:
        """Names by id of all that it names, those who are to sign first."""
        return {one.node: one.name for one in self.sites} | {
            one.node: one.name for one in self.unsigned
        }

    def other_date(self, today: float) -> tuple[Fact, ...]:
        """Return the `SIGNED_AT` of a site with this Unix time; nothing if it agrees with `at`."""
        return (Fact(SIGNED_AT, f"{today:.0f}"),) if abs(today - self.at) > TOLERANCE_S else ()

    def marks(self, fact: str, nodes: Collection[str]) -> Fact:
        """Return a fact that marks these among `named`."""
        return Fact(fact, "".join("1" if node in nodes else "0" for node in self.named))

    @property
    def roster(self) -> dict[str, str]:
        """Names by id, of the sites that make up the swarm."""
        expected = {one.node: one.name for one in self.unsigned if one.why is not Why.DROPPED}
        return {site.node: site.name for site in self.sites} | expected


@frozen
class Measure:
    """A score, such as `auc`."""

    name: Name
    value: Annotated[float, number]


@frozen
class Fact:
    """What a site states of how it ran, such as its `epsilon`."""

    name: Name
    value: Sentence


@frozen
class Receipt:
    """One site's statement that it holds a candidate's model, and of how good that is there.

    Attributes:
        candidate, model: their digests.
        rows, test_rows: that it trains and scores on; 0 if it does not tell.
        loss: on its test rows; None if it has none, or does not tell.
        figures: further ones for the report, which the protocol does not read.
        proof: its public key and its signature of `signed_bytes`; empty in an open swarm.
    """

    node: NodeId
    name: Name
    candidate: Digest
    model: Digest
    rows: Count
    test_rows: Count
    loss: Annotated[float | None, optional(number)]
    scores: Annotated[tuple[Measure, ...], many(parsed(Measure), ENTRIES_MAX)]
    facts: Annotated[tuple[Fact, ...], many(parsed(Fact), ENTRIES_MAX)]
    figures: Annotated[bytes, packed(FIGURES_BYTES_MAX)]
    proof: Annotated[bytes, raw(0, 96)]

    def fact(self, name: str) -> str:
        """Return the value of a fact; empty if the site does not state it."""
        return next((fact.value for fact in self.facts if fact.name == name), "")

    def signed_bytes(self) -> bytes:
        """What the site signs."""
        return b"p2pfl-receipt-1" + pack(replace(self, proof=b""))


@dataclass(frozen=True)
class Seal:
    """A candidate with the receipts of all its sites.

    Attributes:
        receipts: sorted by id. The last seal of a run also has those that absent sites gave for
            the same model before.
    """

    candidate: Annotated[Candidate, parsed(Candidate)]
    receipts: Annotated[tuple[Receipt, ...], many(parsed(Receipt), 2 * SITES_MAX)]

    def __hash__(self) -> int:
        return hash(self.candidate.digest)  # hashing every receipt is slow

    @property
    def model_id(self) -> str:
        """The name of its model, the same at every site."""
        return short_id(self.candidate.model)

    @property
    def is_of_best(self) -> bool:
        """Whether its model is an earlier one, which the swarm served as `best`."""
        return bool(self._stated(OF_BEST))

    @property
    def is_final(self) -> bool:
        """Whether its signers have ended with it, be that a complete or a partial end."""
        return bool(self.candidate.ending)

    @property
    def is_complete(self) -> bool:
        """Whether it is the one result of its run, and so ends the run for every site."""
        return self.is_final and not self.shortfall

    @property
    def is_partial(self) -> bool:
        """Whether only its signers have ended with it; `shortfall` says why."""
        return self.is_final and bool(self.shortfall)

    @property
    def signers(self) -> dict[str, str]:
        """Names by id of those who have signed the model, now or before they left."""
        return {one.node: one.name for one in self.receipts}

    @cached_property
    def trainers(self) -> dict[str, str]:
        """Names by id of those who have trained the model in its run.

        Release 0.4 did not record that. For its seals, these are the sites that it names.
        """
        marked = self._marked(TRAINED)
        return self.candidate.roster | self.signers if marked is None else marked

    @cached_property
    def sites(self) -> dict[str, str]:
        """Names by id of the run's sites, whose signatures a complete end needs."""
        candidate = self.candidate
        others = {one.node for one in candidate.unsigned if one.why is Why.UNABLE}
        others |= (self._marked(FORMER) or {}).keys()
        return {node: name for node, name in candidate.named.items() if node not in others}

    @property
    def retired(self) -> list[str]:
        """The sorted names of those that it marks as `RETIRED`."""
        return sorted(self.retired_by_id.values())

    @property
    def retired_by_id(self) -> dict[str, str]:
        """The names by id of those that it marks as `RETIRED`."""
        return self._marked(RETIRED) or {}

    @cached_property
    def gap(self) -> str:
        """Say why the model is not that of all the run's sites; empty if it is."""
        members, signers = self.candidate.members, self.signers
        short = self._stated(SHORT)
        if lacking := [name for node, name in self.sites.items() if node not in signers]:
            return f"{list_text(sorted(lacking))} did not sign it{short and f', and {short}'}"
        if len(signers) < members:
            return f"only {len(signers)} of {members} sites signed it"
        if len(self.trainers) < (members or len(self.sites)) and not self.is_of_best:
            idle = [name for node, name in signers.items() if node not in self.trainers]
            return f"{list_text(sorted(idle))} signed it, but had not trained it"
        if names := self._stated(LACKING):
            return f"{names} did not take part in it"
        return short

    @cached_property
    def shortfall(self) -> str:
        """Say why an end with this seal is partial; empty if it is complete."""
        if self.gap or not self._stated(UNCONFIRMED):
            return self.gap
        present = {site.node for site in self.candidate.sites}
        away = sorted(name for node, name in self.sites.items() if node not in present)
        return f"{list_text(away)} signed it earlier, but may have ended with another model"

    @property
    def short(self) -> str:
        """See `SHORT`."""
        return self._stated(SHORT)

    def _stated(self, fact: str) -> str:
        """Return the first value of a fact among the receipts for this very candidate."""
        digest = self.candidate.digest
        values = (one.fact(fact) for one in self.receipts if one.candidate == digest)
        return next(filter(None, values), "")

    def _marked(self, fact: str) -> dict[str, str] | None:
        named, marks = self.candidate.named, self._stated(fact)
        if len(marks) != len(named):
            return None
        return {node: named[node] for node, mark in zip(named, marks, strict=True) if mark == "1"}

    @property
    def loss(self) -> float | None:
        """The mean over the test rows of all sites that may be chosen by; None if there is none."""
        return _mean([(one.loss, one.test_rows) for one in self.receipts if one.loss is not None])

    @cached_property
    def rank(self) -> tuple[Any, ...]:
        """The higher is the result.

        A complete end comes first, and in a run with an end then whatever all its sites have
        signed. Among comparable seals, such a run takes the lowest loss, and others the newest.
        """
        candidate = self.candidate
        loss = self.loss if candidate.members else None
        merit = (False, candidate.number) if loss is None else (True, -loss)
        standing = self.is_complete, bool(candidate.members) and not self.gap
        company = candidate.era, self.is_final, len(self.receipts)
        return *candidate.epoch, *standing, *company, *merit, candidate.digest

    def mean_score(self, name: str) -> float | None:
        """The mean of the sites' scores of this name, by their test rows."""
        scores = [(m, one.test_rows) for one in self.receipts for m in one.scores]
        return _mean([(measure.value, rows) for measure, rows in scores if measure.name == name])

    def defect(self, is_signed: IsSigned | None) -> str:
        """Say what is wrong with it; empty if it holds. Proofs are read only with `is_signed`."""
        candidate = self.candidate
        digest = candidate.digest
        receipts = {one.node: one for one in self.receipts}
        if not candidate.sites or len(receipts) != len(self.receipts):
            return "it names no site, or one twice"
        for site in candidate.sites:
            if site.node not in receipts or receipts[site.node].candidate != digest:
                return f"it lacks the receipt of {site.name}"
        named = {site.node for site in candidate.sites} | {one.node for one in candidate.unsigned}
        for one in self.receipts:
            if one.node not in named:
                return f"it has a receipt of {one.name}, which is none of its sites"
            if one.model != candidate.model:
                return f"the receipt of {one.name} is for another model"
            if is_signed is not None and not is_signed(one.node, one.signed_bytes(), one.proof):
                return f"the signature of {one.name} does not hold"
        return ""


def short_id(digest: bytes) -> str:
    """Return the id by which users know the model with this `model_digest`."""
    return digest.hex()[:_ID_DIGITS]


def model_digest(layout: str, weights: Vector) -> bytes:
    """The hash of a layout's digest and of all bits of its weights, (d,) float32."""
    digest = blake3(layout.encode())
    for piece in pieces(np.ascontiguousarray(weights, "<f4")):
        digest.update(piece)
    return digest.digest()


def pack(record: Any) -> bytes:
    """Serialise a record of this module or of `statement.py`."""
    return bytes(msgpack.packb(astuple(record)))


def unpacker[T](kind: type[T], list_max: int = 4 * SITES_MAX) -> Callable[[bytes | memoryview], T]:
    """Return the function that parses untrusted bytes of `pack`, or raises `WireError`."""
    check = parsed(kind)
    name = kind.__name__.lower()

    def unpack(data: bytes | memoryview) -> T:
        values = unpacked(name, data, max_array_len=list_max, max_map_len=0)
        record: T = check(name, values)
        return record

    return unpack


unpack_seal = unpacker(Seal)


def _mean(weighted: list[tuple[float, int]]) -> float | None:
    total = sum(weight for _, weight in weighted)
    return sum(value * weight for value, weight in weighted) / total if total else None
