"""One site's program in one question: its vectors become answers, and totals are sent back to it.

With noise, each of n sites adds the variance sigma^2 / (n - colluding). So the total keeps the
whole sigma^2 even if `colluding` sites take their own shares out of it. A program that was charged
for noised sums can yield no other, and no more of them.
"""

from __future__ import annotations

import math
from collections import Counter
from functools import partial

import numpy as np

from p2pfl.core.privacy.gaussian import add_noise, normal
from p2pfl.core.privacy.privacy import Steps
from p2pfl.errors import SumError
from p2pfl.products.sums.rules.protocol import Party, decode, encode
from p2pfl.products.sums.rules.question import SUMS_MAX, Noised, Program, Result, Roster, Values


class Session:
    """Runs a program up to its first vector.

    Args:
        party: this site, before the first sum.
        roster: all sites.
        program: not started yet.
        releases: the `Plan.noised_sums`; None allows any sum.

    Attributes:
        sums: the number of totals so far.
        pending: what the program has yielded last, or its result.

    Raises:
        SumError: the program has raised it.
    """

    def __init__(
        self, party: Party, roster: Roster, program: Program, releases: Steps | None
    ) -> None:
        self.party = party
        self.sums = 0
        self._honest = roster.honest
        self._program = program
        self._releases = releases
        self._made = Counter[tuple[float, float]]()
        self.pending = self._resume(None)

    def answer(self) -> bytes:
        """This site's answer to the present sum.

        Raises:
            SumError: the vector is out of range, or not one that was approved.
        """
        assert not isinstance(self.pending, Result)
        if self.sums >= SUMS_MAX:
            raise SumError(f"the question has no result after {SUMS_MAX:,} sums")
        if not self._is_approved(self.pending):
            raise SumError("the program asks for a sum that its privacy budget has not paid for")
        if not isinstance(self.pending, Noised):
            return self.party.answer(np.asarray(self.pending, np.float64))
        values = np.array(self.pending.vector, np.float64)
        encode(values)  # refuses what noise cannot be added to
        share = self.pending.sigma / math.sqrt(self._honest)
        draw = partial(normal, random_bytes=self.party.noise_source(values))
        add_noise(values, self.pending.sensitivity, share, draw)
        return self.party.answer(values)

    def on_total(self, total: bytes) -> None:
        """Go on to the next sum, or to the result.

        Raises:
            SumError: the program has raised it.
        """
        self.party.advance(total)
        self.sums += 1
        self.pending = self._resume(decode(total))

    def _resume(self, total: Values | None) -> Values | Noised | Result:
        try:
            pending = next(self._program) if total is None else self._program.send(total)
        except StopIteration as end:
            result: Result = end.value
            return result
        if isinstance(pending, Noised):
            self._made[1.0, pending.sigma] += 1
        return pending

    def _is_approved(self, pending: Values | Noised) -> bool:
        if self._releases is None:
            return True
        if isinstance(pending, Noised):
            return self._made <= Counter(self._releases)
        return not self._releases
