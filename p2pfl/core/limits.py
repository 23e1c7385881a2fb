"""Timeouts, rate limits, and the pacing of training and checkpoints.

    RttEstimator, PeerTimes    reply timeouts, estimated as in TCP (RFC 6298)
    TokenBucket                this node's bandwidth limit
    RateLimiter                request rate limit per peer
    ContactBackoff             backoff for addresses that never replied
    StepController             local steps per training cycle
    CheckpointPace             the checkpoint schedule

Time is the argument `now`, by this node's clock. Every table keyed by untrusted input is bounded.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TypeVar

from p2pfl.config import NodeConfig, TrainConfig

T = TypeVar("T")

_SMOOTHING = 0.2
"""Share of a new measurement in a moving average: about the last ten count."""

_MISSES_MAX, _SLOWNESS_MAX = 4, 400.0
_MEDIAN_KEPT = 32
"""Calls that reuse the cached median, because sorting all peers is expensive."""


def smoothed(mean: float, value: float) -> float:
    """Exponential moving average whose first value is the first measurement."""
    return value if mean == 0 else mean + _SMOOTHING * (value - mean)


def put_bounded(table: dict[str, T], key: str, value: T, limit: int) -> None:
    """Store `value` as the newest entry; evict the oldest if there are more than `limit`."""
    table.pop(key, None)
    table[key] = value
    if len(table) > limit:
        del table[next(iter(table))]


@dataclass(slots=True)
class RttEstimator:
    """Smoothed mean and deviation of round-trip times.

    Attributes:
        misses: consecutive timeouts.
    """

    mean_s: float = 0.0
    deviation_s: float = 0.0
    misses: int = 0

    def on_reply(self, seconds: float) -> None:
        """Record a reply that took `seconds`."""
        if self.mean_s == 0:
            self.deviation_s = seconds / 2
        else:
            self.deviation_s = smoothed(self.deviation_s, abs(seconds - self.mean_s))
        self.mean_s = smoothed(self.mean_s, seconds)
        self.misses = 0

    def on_timeout(self) -> None:
        """Record a timeout."""
        self.misses = min(self.misses + 1, _MISSES_MAX)

    def timeout_s(self) -> float:
        """Return the timeout for the next request; 0 without measurements.

        It doubles only once: a missing reply is more likely lost than late, and further backoff
        leaves a lossy link idle (30 % loss, 20 nodes: accuracy 0.90 with four doublings, 0.95 with
        one).
        """
        longest_usual = max(4 * self.mean_s, self.mean_s + 4 * self.deviation_s)
        return longest_usual * (2.0 if self.misses else 1.0)


@dataclass(slots=True)
class PeerRtt:
    """Moving averages of one peer.

    Attributes:
        small: round trips without a payload.
        whole: round trips of exchanges, payload included.
        lag_cycles: own cycles between sending a request and applying its reply.
        latency_s: the shortest recent round trip.
        rates: of the latest few exchanges, in payload bytes per second.
        limit: the lower of both ends' rate limits; bursts hide it from `rates`.
        bandwidth: the peer's `PeerTimes.bandwidth`, as it claims.
        choice: codec and share of the latest exchange; see `links.py`.
    """

    small: RttEstimator = field(default_factory=RttEstimator)
    whole: RttEstimator = field(default_factory=RttEstimator)
    lag_cycles: float = 0.0
    latency_s: float = 0.0
    rates: tuple[float, ...] = ()
    limit: float = math.inf
    bandwidth: float = math.inf
    choice: tuple[str, float] | None = None

    @property
    def rate(self) -> float:
        """The median of `rates`, infinite before the first, but at most `limit`."""
        median = sorted(self.rates)[len(self.rates) // 2] if self.rates else math.inf
        return min(median, self.limit)

    def on_small(self, seconds: float) -> None:
        """Record a round trip without a payload."""
        self.small.on_reply(seconds)
        # it rises slowly, because our own payloads fill the queues that delay small messages
        self.latency_s = min(seconds, 1.02 * self.latency_s + 0.001) if self.latency_s else seconds

    def on_transfer(self, nbytes: float, seconds: float) -> None:
        """Record a round trip, or its timeout; a very short one proves no very high rate."""
        self.latency_s = min(self.latency_s, seconds)
        net_s = seconds - self.latency_s
        self.rates = (*self.rates[-2:], nbytes / max(net_s, seconds / 4, 0.005))


class PeerTimes:
    """The round-trip times of up to `limit` peers; the oldest entry is evicted first.

    Attributes:
        bandwidth: the best rate of the last four transfers, if it is below `slow_bytes_per_s`:
            then this node's own line is the bottleneck. Otherwise infinite.
    """

    def __init__(self, limit: int, slow_bytes_per_s: float = 0.0) -> None:
        self.bandwidth = math.inf
        self._limit, self._slow_bytes_per_s = limit, slow_bytes_per_s
        self._latest_rates: tuple[float, ...] = ()
        self._peers: dict[str, PeerRtt] = {}
        self._median_s, self._calls = 0.0, 0

    def of(self, peer: str) -> PeerRtt:
        """Return a peer's estimators, creating them if needed."""
        times = self._peers.get(peer)
        if times is None:
            times = PeerRtt()
            put_bounded(self._peers, peer, times, self._limit)
        return times

    def known(self, peer: str) -> PeerRtt | None:
        """Return a peer's estimators, if it has some."""
        return self._peers.get(peer)

    def on_transfer(self, peer: str, nbytes: float, seconds: float) -> None:
        """As `PeerRtt.on_transfer`, and update `bandwidth`."""
        link = self.of(peer)
        link.on_transfer(nbytes, seconds)
        self._latest_rates = (*self._latest_rates[-3:], link.rates[-1])
        best = max(self._latest_rates)
        self.bandwidth = best if best < self._slow_bytes_per_s else math.inf

    def on_congestion(self, peer: str, nbytes: int, seconds: float) -> None:
        """Start again well below the rate that timed out: other peers may share the line."""
        self.of(peer).rates = ()
        self.on_transfer(peer, nbytes / 4, seconds)

    def rate(self, peer: str) -> float:
        """A link's rate, at most `bandwidth`; until it is measured, the peer's claim counts."""
        link = self.of(peer)
        return min(link.rate, self.bandwidth, math.inf if link.rates else link.bandwidth)

    def median_s(self) -> float:
        """Return the median exchange time over all peers; 0 without measurements."""
        if self._calls == 0 or self._median_s == 0:
            means = sorted([m.whole.mean_s for m in self._peers.values() if m.whole.mean_s > 0])
            self._median_s = means[(len(means) - 1) // 2] if means else 0.0
        self._calls = (self._calls + 1) % _MEDIAN_KEPT
        return self._median_s

    def slowness(self, peer: str) -> float:
        """Return how much slower a peer is than the median, or its line than ours; at least 1."""
        known, median_s = self._peers.get(peer), self.median_s()
        if known is None:
            return 1.0
        by_line = self.bandwidth / known.bandwidth if known.bandwidth < self.bandwidth else 1.0
        return max(known.whole.mean_s / (median_s or math.inf), min(by_line, _SLOWNESS_MAX))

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


# --- rates ----------------------------------------------------------------------------------------

BURST_S = 1.0
"""Capacity of the bucket in seconds of its rate: enough to span a training cycle."""


class TokenBucket:
    """A bandwidth limit: a token bucket that allows debt, with reservations.

    Transferred bytes are charged afterwards, from a running total. In addition, each exchange
    reserves its bytes on a virtual clock (generic cell rate algorithm, ITU-T I.371).

    Without reservations, all waiting exchanges would start as soon as the debt is paid, and each
    would get so little bandwidth that it times out. Reservations expire on schedule, so a slow peer
    cannot hold bandwidth.

    In any T seconds at most rate x (T + `BURST_S`) bytes move, plus one piece per payload in
    transit.

    Args:
        rate_bytes_per_s: sustained, > 0.
        now: seconds; the bucket starts empty and without debt.
    """

    def __init__(self, rate_bytes_per_s: float, now: float) -> None:
        self.rate_bytes_per_s = rate_bytes_per_s
        self._left = 0.0
        self._at = now
        self._total = 0
        self._reserved_until = now

    def charge(self, total: int, now: float) -> None:
        """Refill the bucket and charge it up to the running `total` of bytes."""
        earned = (now - self._at) * self.rate_bytes_per_s
        self._left = min(self._left + earned, BURST_S * self.rate_bytes_per_s)
        self._left -= total - self._total
        self._at, self._total = now, total

    def debt_s(self) -> float:
        """Return the seconds from the last `charge` until the debt is paid."""
        return max(-self._left / self.rate_bytes_per_s, 0.0)

    def wait_s(self, now: float, counted: int = 0) -> float:
        """Return the seconds from the last `charge` until the next exchange may start.

        Args:
            now: seconds.
            counted: bytes of that exchange that may have been counted before it was allowed.
        """
        owed_s = self.debt_s() - counted / self.rate_bytes_per_s
        return max(owed_s, self._reserved_until - BURST_S - now, 0.0)

    def reserve(self, nbytes: int, now: float) -> None:
        """Reserve `nbytes` for an exchange that starts now."""
        self._reserved_until = max(self._reserved_until, now) + nbytes / self.rate_bytes_per_s

    def refund(self, nbytes: int, now: float) -> None:
        """Cancel the reservation of `nbytes` that will not be transferred."""
        self._reserved_until = max(self._reserved_until - nbytes / self.rate_bytes_per_s, now)


FREE_PER_ADDRESS, FREE_PER_HOST, DOUBLINGS = 5, 32, 4
"""The free attempts cover packet loss and nodes that are still starting. The backoff then grows
from 1 s to 16 s, which is less than the interval between searches for a peer."""


class RateLimiter:
    """Token buckets by key: `per_s` sustained, twice as many (and one at least) in a burst.

    Args:
        per_s: sustained requests per second and key.
        limit: maximum number of keys; the least recently used is evicted.
    """

    def __init__(self, per_s: float, limit: int) -> None:
        self._per_s = per_s
        self._limit = limit
        self._buckets: dict[str, tuple[float, float]] = {}

    def allows(self, key: str, now: float) -> bool:
        """Take one token of `key`, if there is one."""
        burst = max(2 * self._per_s, 1.0)
        tokens, since = self._buckets.get(key, (burst, now))
        tokens = min(tokens + (now - since) * self._per_s, burst)
        allowed = tokens >= 1
        put_bounded(self._buckets, key, (tokens - 1 if allowed else tokens, now), self._limit)
        return allowed


class ContactBackoff:
    """Exponential backoff for requests to addresses that have never replied.

    An attacker can announce any number of members at a victim's address or host, so they all share
    one allowance. An address that has replied once is not limited.

    Args:
        free: attempts before the backoff starts.
        limit: maximum number of replying, and of silent, addresses; the oldest is evicted.
    """

    def __init__(self, free: int, limit: int) -> None:
        self._free, self._limit = free, limit
        self._answered: dict[str, None] = {}
        self._attempts: dict[str, tuple[int, float]] = {}

    def allows(self, address: str, now: float, last_heard: float = -math.inf) -> bool:
        """Whether a request may be sent now; if so, it is counted.

        Args:
            last_heard: when the recipient last contacted us; each contact allows one attempt.
        """
        if address in self._answered:
            return True
        attempts, last = self._attempts.get(address, (0, -math.inf))
        pause_s = 2.0 ** (attempts - self._free) if attempts >= self._free else 0.0
        allowed = now >= last + pause_s or last_heard > last
        if allowed:
            attempts, last = min(attempts + 1, self._free + DOUBLINGS), now
        put_bounded(self._attempts, address, (attempts, last), self._limit)
        return allowed

    def answered(self, address: str) -> None:
        """Record that a node replied from `address`."""
        if address not in self._answered:
            self._attempts.pop(address, None)
            put_bounded(self._answered, address, None, self._limit)


# --- pace -----------------------------------------------------------------------------------------


class StepController:
    """Chooses the local steps per cycle so that cycles take similar time on unequal devices.

    K = clamp(round(T_target / T_step), 1, K_max), PROTOCOL section 3: a device ten times slower
    takes fewer steps a cycle instead of ten times as long, and its model stays fresh. It begins
    with a single step, to measure.
    """

    def __init__(self, config: TrainConfig) -> None:
        self._config = config
        self._step_s: float | None = None
        self._is_cold = True

    @property
    def steps(self) -> int:
        """K for the coming cycle."""
        if self._step_s is None:
            return 1
        fitting = self._config.cycle_target_s / max(self._step_s, 1e-9)
        return int(min(max(round(fitting), 1), self._config.steps_max))

    def record_cycle(self, steps: int, seconds: float) -> None:
        """Record a cycle's duration; the second measurement replaces the first, a cold start."""
        step_s = seconds / steps
        if self._step_s is None or self._is_cold:
            self._is_cold = self._step_s is None
            self._step_s = step_s
        else:
            self._step_s = 0.7 * self._step_s + 0.3 * step_s

    def pause(self, seconds: float) -> float:
        """Return the pause needed after a cycle of `seconds` to reach `cycle_min_s`."""
        return max(self._config.cycle_min_s - seconds, 0.0)


CHECKPOINT_BURST_S = 864.0
"""Burst allowance for checkpoint writes, in seconds of the rate: 1 % of a day."""

LOSS_S = 600.0
"""Seconds of training that a crash may lose without the user being warned."""

_DAY_S = 86_400.0


class CheckpointPace:
    """Schedules checkpoints: larger or slower ones are written less often.

    In any T seconds at most rate x (T + `CHECKPOINT_BURST_S`) bytes are written, and writing takes
    at most `checkpoint_share` of the time. The checkpoint at shutdown is exempt.

    Args:
        config: of the node.
        size: d, values of the model.
        now: seconds.
    """

    def __init__(self, config: NodeConfig, size: int, now: float) -> None:
        self._least_s = config.checkpoint_every_s
        self._share = config.checkpoint_share
        per_byte_s = _DAY_S / config.checkpoint_bytes_per_day
        self._per_byte_s = per_byte_s
        weights_s = 4 * size * per_byte_s
        # with momentum and the weights that belong to it
        whole_s = 3 * weights_s if config.momentum else weights_s
        self.is_whole = whole_s <= LOSS_S
        self._size_s = self._cost_s = whole_s if self.is_whole else weights_s
        self._paid = now - CHECKPOINT_BURST_S
        self._earliest = now + self._least_s

    def due(self) -> float:
        """Return the earliest time of the next checkpoint."""
        return max(self._earliest, self._paid + self._cost_s)

    def loss_s(self) -> float:
        """Return the seconds of training that a crash may lose, ignoring disk speed."""
        return max(self._least_s, self._size_s)

    def has_room(self, state_bytes: int) -> bool:
        """Whether checkpoints with so much more can still be written every `LOSS_S`."""
        return self._size_s + state_bytes * self._per_byte_s <= LOSS_S

    def record_write(self, began: float, now: float, state_bytes: int = 0) -> None:
        """Record a checkpoint attempt, successful or not, with the size of the learner's state."""
        size_s = self._size_s + state_bytes * self._per_byte_s
        self._cost_s = max(size_s, (now - began) / self._share)
        self._paid = max(self._paid + self._cost_s, now - CHECKPOINT_BURST_S)
        self._earliest = now + self._least_s
