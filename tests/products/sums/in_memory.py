"""Runs one program for each site through the real masks and noise, in memory.

It is the plain twin of a swarm of roster nodes, for tests and benchmarks. Its secrets come from a
seed, so it protects nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pfl.errors import SumError
from p2pfl.products.sums.rules.protocol import SECRET_BYTES, Party, decode, public_key
from p2pfl.products.sums.rules.question import Program, Result, Roster, Summing, Values
from p2pfl.products.sums.rules.session import Session


@dataclass(frozen=True, slots=True)
class Outcome[T]:
    """The end of a run.

    Attributes:
        results: what each site's program returned.
        totals: of every sum.
        answer_bytes: of all answers of one site.
    """

    results: list[T]
    totals: list[Values]
    answer_bytes: int

    @property
    def result(self) -> T:
        """That of the first site."""
        return self.results[0]


def parties(count: int, colluding: int = 1, seed: int = 0) -> tuple[Roster, dict[str, Party]]:
    """A roster of so many sites, and each of them with the keys of all."""
    names = [f"site-{at:02}" for at in range(count)]
    roster = Roster(dict(zip(names, names, strict=True)), colluding)
    rng = np.random.default_rng(seed)
    secrets = {site: rng.bytes(SECRET_BYTES) for site in names}
    keys = {site: public_key(secret) for site, secret in secrets.items()}
    return roster, {site: Party(site, roster, b"", secrets[site], keys) for site in names}


def run[T](programs: Sequence[Summing[T]], colluding: int = 1, seed: int = 0) -> Outcome[T]:
    """Run the programs to their end.

    Raises:
        SumError: one has raised it, or they do not ask for the same sums.
    """
    roster, sites = parties(len(programs), colluding, seed)
    sessions = [
        Session(party, roster, _with_result(program), None)
        for party, program in zip(sites.values(), programs, strict=True)
    ]
    totals = []
    answer_bytes = 0
    while not (ended := [one.pending for one in sessions if isinstance(one.pending, Result)]):
        answers = {site: one.answer() for site, one in zip(sites, sessions, strict=True)}
        total = sessions[0].party.total(answers)
        for session in sessions:
            session.on_total(total)
        totals.append(decode(total))
        answer_bytes += len(answers[roster.ids[0]])
    if len(ended) < len(sessions):
        raise SumError(f"only {len(ended)} of the programs end after {len(totals)} sums")
    return Outcome([one.values["returned"] for one in ended], totals, answer_bytes)


def _with_result(program: Summing[Any]) -> Program:
    return Result("", {"returned": (yield from program)})
