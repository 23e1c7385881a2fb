"""Link estimates: timeouts as in TCP (RFC 6298), rates, and what `codec = "auto"` sends.

A link's rate is the median of its last three exchanges, less its latency, so that one busy moment
or burst changes nothing. Timeouts that indicate congestion lower it at once. A transfer that the
processors held up can only raise it, like an application-limited sample in BBR (Cardwell et al.,
ACM Queue 14(5), 2016).

`choose` decides only where the budget (`budget.py`) does not.

Many peers that each filled one slow line would all time out. So a node whose links are all slow
tells its bandwidth and runs one exchange at a time, and faster peers rarely pick it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from p2pfl.core.codecs import NEAR, round_trip_nbytes
from p2pfl.core.durations import StallFilter
from p2pfl.core.lateness import Stall, is_recovering, overlap_s
from p2pfl.core.limits import put_bounded, smoothed
from p2pfl.core.links.cpu_load import Load

FAST_BYTES_PER_S, MEDIUM_BYTES_PER_S = 40e6, 8e6
"""Above these, encoding as int8, or as near, would take about as long as it saves."""
FIRST_BYTES, NEW_PEER_BYTES, LEAST_BYTES = 1 << 18, 1 << 20, 1 << 11
"""For the first exchange of all, at most for the first with a peer, and at least for any."""
SHORTEST_S, FAST_S, LONGEST_S = 0.1, 2.0, 10.0
"""The time that an exchange gets: at least, at least on a fast link, and at most."""

_MISSES_MAX, _SLOWNESS_MAX = 4, 400.0
_PROBING_GAIN = 2.0
_PROBED_MAX_BYTES_PER_S = 1e9
_MEDIAN_KEPT = 32
"""Calls that reuse the cached median, because sorting all peers is expensive."""


class Basis(Enum):
    """What decided a `ExchangeChoice`."""

    CONFIGURED = auto()
    DATA_PLAN = auto()
    RATE_LIMIT = auto()
    LINK_RATE = auto()
    ROUND_TRIP = auto()
    PROCESSOR = auto()
    STEPS = auto()


class ExchangeChoice(NamedTuple):
    """How to exchange with a peer, and why; the share of the model is from 0 to 1.

    Attributes:
        cycle_s: the time between such exchanges, if the budget has chosen it (`budget.py`).
        rank: of a low-rank exchange.
    """

    codec: str
    share: float
    basis: Basis
    cycle_s: float = 0.0
    rank: int = 0


def choose(size: int, budget_bytes: float, rate_bytes_per_s: float) -> tuple[str, float]:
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
    return codec, min(share, 1.0)


def slow_bytes_per_s(size: int) -> float:
    """The rate below which a model of `size` values needs the near codec, in short cycles."""
    nbytes = round_trip_nbytes("int8", size)
    return min(nbytes / SHORTEST_S, MEDIUM_BYTES_PER_S) if nbytes > LEAST_BYTES else 0.0


@dataclass(slots=True)
class RttEstimator:
    """Smoothed mean and deviation of round-trip times.

    A stall enters only the deviation, so it lengthens the next timeouts and nothing else.

    Attributes:
        misses: consecutive timeouts.
    """

    mean_s: float = 0.0
    deviation_s: float = 0.0
    misses: int = 0
    stalls: StallFilter = field(default_factory=StallFilter)

    def on_reply(self, seconds: float) -> None:
        """Record a reply that took `seconds`."""
        if self.mean_s == 0:
            self.deviation_s = seconds / 2
        else:
            self.deviation_s = smoothed(self.deviation_s, abs(seconds - self.mean_s))
        self.mean_s = self.stalls.smoothed(self.mean_s, seconds)
        self.misses = 0

    def on_timeout(self) -> None:
        """Record a timeout."""
        self.misses = min(self.misses + 1, _MISSES_MAX)

    def timeout_s(self) -> float:
        """Return the timeout for the next request; 0 without measurements.

        It doubles only once: a missing reply is more likely lost than late, and further backoff
        leaves a lossy link idle.
        """
        longest_usual = max(4 * self.mean_s, self.mean_s + 4 * self.deviation_s)
        return longest_usual * (2.0 if self.misses else 1.0)


class _TimedOut(NamedTuple):
    """A link's estimates before its timeouts in a row, and the time span of the latest of those."""

    rates: tuple[float, ...]
    headroom: int
    since: float
    until: float


@dataclass(slots=True)
class PeerRtt:
    """Moving averages of one peer.

    Attributes:
        small: round trips without a payload.
        whole: round trips of exchanges, payload included.
        lag_cycles: own cycles between sending a request and applying its reply.
        latency_s: the shortest recent round trip.
        rates: of the latest few exchanges, in payload bytes per second.
        rate_limit: the lower of both ends' rate limits; bursts hide it from `rates`.
        claimed_bandwidth: the peer's `PeerTimes.bandwidth`.
        choice: codec and share of the latest exchange.
        load: of the peer's processor, as it said last.
        headroom: above 0 while the link has not held up uncompressed transfers.
        stalls, is_recovering: of the peer, as of its latest packet; see `core/lateness.py`.
        timed_out: is kept in case the peer turns out to have been stalled.
        is_measured: the line explains the time of the latest exchange that the budget chose.
    """

    small: RttEstimator = field(default_factory=RttEstimator)
    whole: RttEstimator = field(default_factory=RttEstimator)
    lag_cycles: float = 0.0
    latency_s: float = 0.0
    rates: tuple[float, ...] = ()
    rate_limit: float = math.inf
    claimed_bandwidth: float = math.inf
    choice: ExchangeChoice | None = None
    load: Load = field(default_factory=Load)
    headroom: int = 0
    stalls: tuple[Stall, ...] = ()
    is_recovering: bool = False
    timed_out: _TimedOut | None = None
    is_measured: bool = False

    @property
    def rate(self) -> float:
        """The median of `rates`, infinite before the first, but at most `rate_limit`."""
        median = sorted(self.rates)[len(self.rates) // 2] if self.rates else math.inf
        return min(median, self.rate_limit)

    def on_small(self, seconds: float, *, has_stalled: bool = False) -> None:
        """Record a round trip without a payload; a stall lengthens timeouts, but is no latency."""
        self.small.on_reply(seconds)
        if has_stalled:
            return
        # it rises slowly, because our own payloads fill the queues that delay small messages
        self.latency_s = min(seconds, 1.02 * self.latency_s + 0.001) if self.latency_s else seconds

    def on_transfer(self, nbytes: float, seconds: float) -> None:
        """Record a round trip, or its timeout; a very short one proves no very high rate."""
        self.latency_s = min(self.latency_s, seconds)
        net_s = seconds - self.latency_s
        self.rates = (*self.rates[-2:], nbytes / max(net_s, seconds / 4, 0.005))

    def on_cpu_bound(self, nbytes: float, seconds: float) -> None:
        """Record a round trip that says only that the link can do more: try a higher rate."""
        known = self.rates
        self.on_transfer(nbytes, seconds)
        least = max((*known, self.rates[-1]))
        self.rates = (max(least, min(_PROBING_GAIN * least, _PROBED_MAX_BYTES_PER_S)),)


class PeerTimes:
    """The round-trip times of up to `limit` peers; the oldest entry is evicted first.

    Attributes:
        bandwidth: the best rate of the last four transfers, if it is below `slow_bytes_per_s`:
            then this node's line is slow, or those of all its peers. Otherwise infinite.
        is_slow: all recent transfers were slow.
        kept: peers that are never evicted.
    """

    def __init__(self, limit: int, slow_bytes_per_s: float = 0.0) -> None:
        self.bandwidth, self.is_slow = math.inf, False
        self.kept: frozenset[str] = frozenset()
        self._limit, self._slow_bytes_per_s = limit, slow_bytes_per_s
        self._latest_rates: tuple[float, ...] = ()
        self._peers: dict[str, PeerRtt] = {}
        self._median_s, self._calls = 0.0, 0

    def of(self, peer: str) -> PeerRtt:
        """Return a peer's estimators, creating them if needed."""
        times = self._peers.get(peer)
        if times is None:
            times = PeerRtt()
            put_bounded(self._peers, peer, times, self._limit, self.kept)
        return times

    def known(self, peer: str) -> PeerRtt | None:
        """Return a peer's estimators, if it has some."""
        return self._peers.get(peer)

    def on_transfer(
        self, peer: str, nbytes: float, seconds: float, *, is_cpu_bound: bool = False
    ) -> None:
        """As `PeerRtt.on_transfer` or `PeerRtt.on_cpu_bound`, and update `bandwidth`."""
        link = self.of(peer)
        if is_cpu_bound:
            link.on_cpu_bound(nbytes, seconds)
        else:
            link.on_transfer(nbytes, seconds)
        if link.rate_limit < link.rates[-1] < self._slow_bytes_per_s:
            return  # a rate limit kept the transfer too small to measure the line
        if is_cpu_bound and link.rates[-1] < self._slow_bytes_per_s and not self._latest_rates:
            return  # nothing has shown yet that the line is a limit
        self._on_rate(link.rates[-1])

    def _on_rate(self, rate: float) -> None:
        self._latest_rates = (*self._latest_rates[-3:], rate)
        best = max(self._latest_rates)
        self.is_slow = best < self._slow_bytes_per_s
        self.bandwidth = best if self.is_slow else math.inf

    def on_congestion(self, peer: str, nbytes: int, seconds: float) -> None:
        """Start again well below the rate that timed out: other peers may share the line."""
        self.of(peer).rates = ()
        self.on_transfer(peer, nbytes / 4, seconds)

    def before_timeout(self, peer: str, since: float, until: float) -> None:
        """Note an exchange that has timed out, before that lowers the link's rate."""
        link = self.of(peer)
        before = link.timed_out or link
        link.timed_out = _TimedOut(before.rates, before.headroom, since, until)

    def on_stalls(self, peer: str, stalls: tuple[Stall, ...], now: float) -> None:
        """Take the stalls that a peer's packet lists, and undo the timeouts that they explain."""
        link = self.of(peer)
        link.stalls, link.is_recovering = stalls, is_recovering(stalls, now)
        if (timed_out := link.timed_out) is None:
            return
        rates, headroom, since, until = timed_out
        if 2 * overlap_s(stalls, since, until) > until - since:
            link.rates, link.headroom, link.timed_out = rates, headroom, None
            if rates:
                self._on_rate(max(rates))

    def rate(self, peer: str) -> float:
        """A link's rate, at most `bandwidth`; until it is measured, the peer's claim counts."""
        link = self._peers.get(peer) or PeerRtt()
        return min(link.rate, self.bandwidth, math.inf if link.rates else link.claimed_bandwidth)

    def least_latency_s(self) -> float:
        """Return the shortest round trip to any peer; 0 without measurements."""
        return min(filter(None, (link.latency_s for link in self._peers.values())), default=0.0)

    def median_s(self) -> float:
        """Return the median exchange time over all peers; 0 without measurements."""
        if self._calls == 0 or self._median_s == 0:
            means = sorted([m.whole.mean_s for m in self._peers.values() if m.whole.mean_s > 0])
            self._median_s = means[(len(means) - 1) // 2] if means else 0.0
        self._calls = (self._calls + 1) % _MEDIAN_KEPT
        return self._median_s

    def slowness(self, peer: str) -> float:
        """Return how much slower a peer is than the median, or its line than ours; at least 1.

        A node that has not measured its own line may have just as slow a one.
        """
        known, median_s = self._peers.get(peer), self.median_s()
        if known is None:
            return 1.0
        theirs = known.claimed_bandwidth  # a node that is not slow gives any claim the maximum
        by_line = self.bandwidth / theirs if theirs < self.bandwidth and self._latest_rates else 1.0
        mean_s = known.whole.mean_s if known.whole.stalls.is_confirmed else 0.0
        return max(mean_s / (median_s or math.inf), min(by_line, _SLOWNESS_MAX))

    def timeout_s(self, peer: str, *, whole: bool) -> float:
        """Return the timeout for `peer`, based on other peers if it is new; 0 if all are."""
        known = self._peers.get(peer) or PeerRtt()
        mine = known.whole if whole else known.small
        if mine.mean_s > 0:
            # a whole exchange takes no less than a round trip, however lucky the first one was
            return max(mine.timeout_s(), known.small.timeout_s())
        all_known = [one.whole if whole else one.small for one in self._peers.values()]
        longest_s = max([rtt.timeout_s() for rtt in all_known if rtt.mean_s], default=0.0)
        return max(longest_s * 2.0**mine.misses, known.small.timeout_s())
