"""The sites of the earlier runs, from whose model a run has gone on.

Each site states them in its receipt, from its own last seal. So every seal passes the list on, and
it outlasts the sites in it. A list that may lack a site says so.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass

from pydantic import TypeAdapter, ValidationError

from p2pfl.core.results.seal import BEGAN, EARLIER, OWN_WEIGHTS, Candidate, Fact, Seal
from p2pfl.support.text import printable

_ID_DIGITS = 8
_FACT_LENGTH_MAX = 200
_STATED = TypeAdapter(tuple[dict[str, str], bool])


@dataclass(frozen=True, slots=True)
class Ancestry:
    """Sites of earlier runs; the fact `EARLIER` is a JSON array of these fields.

    Attributes:
        sites: names by `short_id`.
        is_complete: there is no other, but for those that sign the seal.
    """

    sites: Mapping[str, str]
    is_complete: bool


def short_id(node: str) -> str:
    """Return the beginning of an id, for which a fact has room."""
    return node[:_ID_DIGITS]


def has_begun_anew(seal: Seal) -> bool:
    """Whether all signers began the run from their programs' weights, which no earlier run made."""
    return {receipt.fact(BEGAN) for receipt in seal.receipts} == {OWN_WEIGHTS}


def ancestry_of(seal: Seal) -> Ancestry:
    """Join what the signers have stated; up to release 0.7 they state nothing."""
    if has_begun_anew(seal):
        return Ancestry({}, True)
    sites: dict[str, str] = {}
    is_complete = seal.candidate.run == 1
    for receipt in seal.receipts:
        try:
            stated, knows_all = _STATED.validate_json(receipt.fact(EARLIER))
        except ValidationError:
            continue
        sites |= {printable(node): printable(name) for node, name in stated.items()}
        is_complete |= knows_all
    return Ancestry(sites, is_complete)


def ancestry_facts(candidate: Candidate, last: Seal | None) -> tuple[Fact, ...]:
    """Return what a site whose last seal is this can state of the runs before a candidate's."""
    if last is None or candidate.run == 1 or last.candidate.run > candidate.run:
        return ()
    known = ancestry_of(last)
    sites = dict(known.sites)
    if last.candidate.run < candidate.run:
        sites |= {short_id(node): name for node, name in last.trainers.items()}
    is_complete = known.is_complete and candidate.run - last.candidate.run <= 1
    signers = {short_id(site.node) for site in candidate.sites}
    listed = sorted(sites.items(), key=lambda site: (site[0] in signers, site))
    while len(text := _text(dict(listed), is_complete=is_complete)) > _FACT_LENGTH_MAX:
        node, _ = listed.pop()
        is_complete &= node in signers
    return (Fact(EARLIER, text),)


def _text(sites: Mapping[str, str], *, is_complete: bool) -> str:
    return json.dumps([sites, is_complete], ensure_ascii=False, separators=(",", ":"))
