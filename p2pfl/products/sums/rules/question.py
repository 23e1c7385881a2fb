"""What sites agree on before a secure sum, and the programs that run on it.

A *question* names a built-in program and its arguments. Each site turns it into a *plan* for its
own rows. The plan's *program* is a generator that yields this site's vector and is sent the total
of all sites, as often as it likes. Every site runs the same program, so nobody sends coefficients;
its lengths, its stopping rule and its result may depend on totals only.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.privacy.budget import Hashes
from p2pfl.core.privacy.privacy import Steps
from p2pfl.errors import ConfigError

SITES_MIN = 3
"""Of two sites, each would learn the other's vector from the total."""
SITES_MAX = 32
VALUES_MAX = 60_000
"""Of one sum; the answer has to fit in a document."""
SUMS_MAX = 1000
"""Of one question."""
EDITION = 2
"""Of the built-in programs. A question that a site has approved with an earlier one is ended."""

type Values = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Roster:
    """The sites of every sum.

    Attributes:
        names: of the sites, by node id; each site may use its own names.
        colluding: so many sites may give their share of the noise away.

    Raises:
        ConfigError: there are too few or too many sites, or `colluding` is out of range.
    """

    names: Mapping[str, str]
    colluding: int = 1

    def __post_init__(self) -> None:
        count = len(self.names)
        if not SITES_MIN <= count <= SITES_MAX:
            why = "; of two, each would read the other's figures" if count == 2 else ""
            raise ConfigError(f"a roster needs {SITES_MIN} to {SITES_MAX} sites, not {count}{why}")
        if not 1 <= self.colluding < count:
            raise ConfigError(f"colluding is {self.colluding}, must be 1 to {count - 1}")

    @property
    def ids(self) -> tuple[str, ...]:
        """The node ids, in the order that all sites share."""
        return tuple(sorted(self.names))

    @property
    def honest(self) -> int:
        """The number of sites whose shares of the noise add up to all of it."""
        return len(self.names) - self.colluding


@dataclass(frozen=True, slots=True)
class Question:
    """What a site asks of all; every member of the swarm can read it.

    Attributes:
        program: such as `regress`.
        arguments: as JSON has them. They come from another site: check them.
    """

    program: str
    arguments: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Noised:
    """A vector whose total is to carry Gaussian noise of `sigma` times `sensitivity`.

    Attributes:
        vector: (d,) this site's sums, without noise.
        sensitivity: one row moves them by at most 0.999 times this l2 norm; the rest covers
            rounding.
        sigma: the noise multiplier of the total.
    """

    vector: Values
    sensitivity: float
    sigma: float


@dataclass(frozen=True, slots=True)
class Result:
    """The end of a question, the same at every site; it never leaves one.

    Attributes:
        text: for people.
        values: for programs, as JSON has them.
    """

    text: str
    values: Mapping[str, Any]


type Summing[T] = Generator[Values | Noised, Values, T]
"""Yields (d,) vectors, is sent their totals, and returns a `T`; it may raise `SumError`."""
type Program = Summing[Result]


@dataclass(frozen=True, slots=True)
class Plan:
    """A question, as one site would answer it from its rows.

    Attributes:
        words: what is asked and what the totals show, for the person who approves. The first line
            is a title. They never leave the site.
        rows: by column, the hashes of the rows over which it is summed. The node warns if a column
            was summed before over almost the same rows, and ends a question whose rows change.
        start: makes the program; after a restart, it is sent the earlier totals again.
        counted: the keys of `rows` that the first sum covers, if that only counts rows. A question
            that stops there has shown nothing of the other columns.
        releases: how many `Noised` it yields at most, by (1.0, sigma). They are charged before the
            first answer, and it may yield nothing else. Empty for an exact question.
        releases_apart: further `Noised`, over rows that `releases` do not read, such as held-out
            ones. They spend no more than `releases`, so a row on either side is charged enough.
        people: how many people the rows with these hashes are of, at least.
    """

    words: tuple[str, ...]
    rows: Mapping[str, Hashes]
    start: Callable[[], Program]
    releases: Steps = field(default_factory=dict)
    releases_apart: Steps = field(default_factory=dict)
    counted: tuple[str, ...] | None = None
    people: Callable[[Hashes], int] = len

    @property
    def noised_sums(self) -> Steps:
        """All that its program may yield, if it has noise."""
        return Counter(self.releases) + Counter(self.releases_apart)


type Planner = Callable[[Question], Plan]
"""Raises `SumError` for a question that this site cannot answer."""
