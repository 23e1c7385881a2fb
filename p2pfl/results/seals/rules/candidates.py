"""Builds the candidates that a node proposes, and the facts that its receipts state of them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from p2pfl.core.generations import age_of, steps_of
from p2pfl.core.results.seal import (
    FORMER,
    LACKING,
    SHORT,
    SINCE,
    SITES_MAX,
    TRAINED,
    UNCONFIRMED,
    Candidate,
    Fact,
    Seal,
    Site,
    Unsigned,
    Why,
)
from p2pfl.results.seals.rules.attendance import RunAttendance
from p2pfl.results.seals.rules.ledger import StatementLedger
from p2pfl.support.units import list_text
from p2pfl.support.wall_clock import TOLERANCE_S, is_set


class Candidates:
    """Remembers what only the proposer knows of its newest candidate."""

    def __init__(self, ledger: StatementLedger, attendance: RunAttendance) -> None:
        self._ledger = ledger
        self._attendance = attendance
        self._facts: tuple[Fact, ...] = ()

    def fresh(
        self,
        model: bytes,
        trainers: Mapping[str, str],
        *,
        age: int,
        today: float,
        drops_missing: bool,
        best: Seal | None,
        short: str = "",
    ) -> Candidate:
        """Return the candidate for weights that were just frozen, with their trainers by id."""
        ledger, attendance = self._ledger, self._attendance
        own = ledger.own
        why = Why.DROPPED if drops_missing or attendance.has_given_up else Why.ABSENT
        candidate = Candidate(
            swarm=ledger.swarm,
            layout=own.layout,
            run=own.run,
            era=ledger.next_era(),
            number=ledger.next_number(),
            age=age_of(own.generation, steps_of(age)),
            model=model,
            sites=attendance.roster.sites,
            unsigned=attendance.roster.unsigned(why),
            members=attendance.members,
            ending="",
            at=today,
        )
        if (
            best is not None
            and not best.is_final
            and _company(best.candidate) == _company(candidate)
        ):
            candidate = replace(candidate, era=best.candidate.era)
        return self._with_trainers(candidate, trainers, best, short)

    def final(
        self, base: Seal, signers: tuple[Site, ...], ending: str, *, today: float, is_sure: bool
    ) -> Candidate:
        """Return the candidate that ends the run with the model of `base`.

        Args:
            is_sure: this node knows of no better seal, and has signed nothing that may be one.
        """
        roster = self._attendance.roster
        left_out = (one for one in roster.sites if one not in signers and one.node in base.sites)
        dropped = [Unsigned(one.node, one.name, Why.DROPPED) for one in left_out]
        candidate = replace(
            base.candidate,
            number=self._ledger.next_number(),
            sites=signers,
            unsigned=(*roster.unsigned(Why.DROPPED), *dropped),
            members=self._attendance.members,
            ending=ending,
            at=today,
        )
        candidate = self._with_trainers(candidate, base.trainers, base, base.short)
        if not self._is_only_end(base, signers, is_sure=is_sure):
            self._facts += (Fact(UNCONFIRMED, "yes"),)
        return candidate

    def facts_for(self, candidate: Candidate, seals: list[Seal], today: float) -> tuple[Fact, ...]:
        """Return what this site's receipt for a candidate says of the run."""
        ledger = self._ledger
        own, result = ledger.own, ledger.result
        earlier = (
            one.fact(SINCE) for one in (result.receipts if result else ()) if one.node == ledger.me
        )
        other_date = candidate.other_date(today)
        at = today if other_date else candidate.at
        since = next(earlier, "")
        if not since.isdecimal() or (is_set(at) and float(since) > at + TOLERANCE_S):
            since = f"{at:.0f}"  # this is its first receipt, or its clock was ahead then
        dates = Fact(SINCE, since), *other_date
        if own.proposal is not None and own.proposal.candidate == candidate:
            return (*self._facts, *dates)
        # The proposer may have been given no names of sites, or others.
        lacking = self._attendance.lacking_in(candidate.named.values())
        for seal in seals:
            if seal.candidate.model == candidate.model:
                if candidate.run > 1 and seal.gap and ledger.me not in seal.sites:
                    lacking.append(own.name)
                return candidate.marks(TRAINED, seal.trainers), *_lacking(lacking), *dates
        return *_lacking(lacking), *dates

    def _with_trainers(
        self, candidate: Candidate, trainers: Mapping[str, str], before: Seal | None, short: str
    ) -> Candidate:
        """Name the trainers that are no sites of the run too, and note which is which."""
        gone = {node: name for node, name in trainers.items() if node not in candidate.named}
        former = [Unsigned(node, name, Why.DROPPED) for node, name in sorted(gone.items())]
        candidate = replace(candidate, unsigned=(*candidate.unsigned, *former)[: 2 * SITES_MAX])
        # One that never could sign is not missed when it has left.
        unsigned = before.candidate.unsigned if before else ()
        unable = {one.node for one in unsigned if one.why is Why.UNABLE}
        excused = gone.keys() | (unable & self._attendance.roster.missing.keys())
        self._facts = (candidate.marks(TRAINED, trainers),)
        if short:
            self._facts += (Fact(SHORT, short[:200]),)
        if excused:
            self._facts += (candidate.marks(FORMER, excused),)
        sites = {name for node, name in candidate.named.items() if node not in gone}
        self._facts += _lacking(self._attendance.lacking_in(sites & {*trainers.values()}))
        return candidate

    def _is_only_end(self, base: Seal, signers: tuple[Site, ...], *, is_sure: bool) -> bool:
        """Whether the absent sites cannot make a complete end with another model.

        Of two groups that cannot reach each other, a majority takes the best seal that it knows.
        Any other group must be sure that there is no better one, and a minority must also have
        seen that the majority has the same.
        """
        ledger, sites = self._ledger, base.sites
        away = sites.keys() & self._attendance.roster.missing.keys()
        here = sites.keys() & {site.node for site in signers}
        if not away or 2 * len(here) > len(sites):
            return True
        model = base.candidate.model
        have_it = all(node in ledger.statements and ledger.has_stored(node, model) for node in away)
        return is_sure and ledger.me in sites and (have_it or 2 * len(here) == len(sites))


def _lacking(sites: list[str]) -> tuple[Fact, ...]:
    return (Fact(LACKING, list_text(sites)[:200]),) if sites else ()


def _company(candidate: Candidate) -> tuple[object, ...]:
    """What two candidates must share for their losses to compare."""
    return candidate.layout, candidate.sites, candidate.roster, bool(candidate.members)
