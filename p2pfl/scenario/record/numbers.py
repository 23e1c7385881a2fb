"""Summaries of the numbers in journals, which are untrusted, and their written form."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import pairwise

import numpy as np

from p2pfl.core.events import Event


def durations(seconds: Iterable[float]) -> list[float]:
    """Keep only plausible durations; journals are untrusted."""
    return [value for value in seconds if 1e-9 < value < 1e9]


def periods_of(events: Sequence[Event]) -> list[float]:
    """Seconds from one event to the next."""
    return durations(after.at - before.at for before, after in pairwise(events))


def median(values: Iterable[float]) -> float:
    """The median; 0 if empty."""
    known = list(values)
    return float(np.median(known)) if known else 0.0


def rounded(value: float) -> float:
    """Four significant digits."""
    return float(f"{value:.4g}")


def moment(wall: float) -> str:
    """Format a Unix time as `--from` accepts it."""
    return datetime.fromtimestamp(wall).astimezone().isoformat(" ", timespec="milliseconds")
