"""`codec = "auto"`: measures each link, and picks the codec and the share of the model that fit.

A link's rate is the median of its last three exchanges, less its latency, so that one busy moment
or burst changes nothing. Timeouts that indicate congestion lower it at once.

Many peers that each filled one slow line would all time out. So a node whose links are all slow
tells its bandwidth and runs one exchange at a time, and faster peers rarely pick it.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pfl.core.codecs import NEAR, round_trip_nbytes

FAST_BYTES_PER_S, MEDIUM_BYTES_PER_S = 40e6, 8e6
"""Above these, encoding as int8, or as near, would take about as long as it saves."""
FIRST_BYTES, NEW_PEER_BYTES, LEAST_BYTES = 1 << 18, 1 << 20, 1 << 11
"""For the first exchange of all, at most for the first with a peer, and at least for any."""
SHORTEST_S, FAST_S, LONGEST_S = 0.1, 2.0, 10.0
"""The time that an exchange gets: at least, at least on a fast link, and at most."""


class Choice(NamedTuple):
    """How to exchange with a peer: the codec, and the share of the model, from 0 to 1."""

    codec: str
    share: float


def choose(size: int, budget_bytes: float, rate_bytes_per_s: float) -> Choice:
    """The most precise codec in which a model of `size` values fits a round trip's budget.

    If none does, or the link is too fast for compression to pay, a part of the model is sent.
    """
    for codec, from_rate in (
        ("float32", FAST_BYTES_PER_S),
        ("int8", MEDIUM_BYTES_PER_S),
        (NEAR, 0),
    ):
        share = max(budget_bytes, LEAST_BYTES) / round_trip_nbytes(codec, size)
        if share >= 1 or rate_bytes_per_s >= from_rate:
            break
    return Choice(codec, min(share, 1.0))


def slow_bytes_per_s(size: int) -> float:
    """The rate below which a model of `size` values needs the near codec, in short cycles."""
    nbytes = round_trip_nbytes("int8", size)
    return min(nbytes / SHORTEST_S, MEDIUM_BYTES_PER_S) if nbytes > LEAST_BYTES else 0.0
