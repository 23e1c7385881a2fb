"""Rate limits, and the pacing of training and checkpoints.

    TokenBucket                this node's bandwidth limit
    RateLimiter                request rate limit per peer
    ContactBackoff             backoff for addresses that never replied
    StepController             local steps per training cycle
    CheckpointPace             the checkpoint schedule

Time is the argument `now`, by this node's clock. Every table keyed by untrusted input is bounded.
"""

from __future__ import annotations

import math

from p2pfl.config import NodeConfig, TrainConfig
from p2pfl.core.durations import SMOOTHING, CostPause, StallFilter


def smoothed(mean: float, value: float) -> float:
    """Exponential moving average whose first value is the first measurement."""
    return value if mean == 0 else mean + SMOOTHING * (value - mean)


def put_bounded[K, T](
    table: dict[K, T], key: K, value: T, limit: int, kept: frozenset[K] = frozenset()
) -> None:
    """Store `value` as the newest entry; evict the oldest beyond `limit` and the `kept` keys."""
    table.pop(key, None)
    table[key] = value
    while len(table) > (limit + len(kept) if kept else limit):
        del table[next(oldest for oldest in table if oldest not in kept)]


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

    Attributes:
        target_s, steps_max: T_target and K_max, which the node's pace sets.
    """

    def __init__(self, config: TrainConfig) -> None:
        self._step_s: float | None = None
        self._is_cold = True
        self._stalls = StallFilter()
        self.target_s, self.steps_max = config.cycle_target_s, config.steps_max

    @property
    def steps(self) -> int:
        """K for the coming cycle."""
        if self._step_s is None:
            return 1
        fitting = self.target_s / max(self._step_s, 1e-9)
        return int(min(max(round(fitting), 1), self.steps_max))

    def record_cycle(self, steps: int, seconds: float) -> None:
        """Record a cycle's duration; the second measurement replaces the first, a cold start."""
        step_s = seconds / steps
        mean_s = 0.0 if self._step_s is None or self._is_cold else self._step_s
        self._is_cold = self._step_s is None
        self._step_s = self._stalls.smoothed(mean_s, step_s, share=0.3)


CHECKPOINT_BURST_S = 864.0
"""Burst allowance for checkpoint writes, in seconds of the rate: 1 % of a day."""

LOSS_S = 600.0
"""Seconds of training that a crash may lose, unless a limit is set that makes it more."""

USUAL_BYTES_PER_DAY = 3e9
"""What checkpoints write at most on an SD card, and elsewhere as far as `LOSS_S` allows."""

_USUAL_SHARE = 0.05
_MARGIN_S = 30.0
"""For a checkpoint to begin late."""
_DAY_S = 86_400.0


def wear_bytes_per_day(config: NodeConfig, model_bytes: int) -> float:
    """Return the limit that is set, or else enough to write the model every `LOSS_S`."""
    enough = max(USUAL_BYTES_PER_DAY, model_bytes * _DAY_S / LOSS_S)
    return config.checkpoint_bytes_per_day or enough


class _Allowance:
    """A token bucket in seconds; one that is not firm gives way to a deadline."""

    def __init__(self, cost_s: float, now: float, *, is_firm: bool) -> None:
        self.is_firm = is_firm
        self._cost_s = cost_s
        self._paid = now - CHECKPOINT_BURST_S

    def due(self, deadline: float) -> float:
        due = self._paid + self._cost_s
        return due if self.is_firm else min(due, deadline)

    def pay(self, cost_s: float, now: float) -> None:
        self._cost_s = cost_s
        self._paid = max(self._paid + cost_s, now - CHECKPOINT_BURST_S)
        if not self.is_firm:  # what the deadline has forced is no debt
            self._paid = min(self._paid, now)


class CheckpointPace:
    """Schedules checkpoints: larger or slower ones are written less often.

    In any T seconds at most rate x (T + `CHECKPOINT_BURST_S`) bytes are written, and writing takes
    at most `checkpoint_share` of the time, as far as `CostPause` allows. The checkpoint at shutdown
    is exempt. A limit that is not set gives way where a crash would cost more than `LOSS_S`.

    Args:
        config: of the node.
        size: d, values of the model.
        now: seconds.

    Attributes:
        deadline: when the next must begin, so that it is written before the last is `LOSS_S` old.
    """

    def __init__(self, config: NodeConfig, size: int, now: float) -> None:
        self._least_s = config.checkpoint_every_s
        self._pause = CostPause(1 / (config.checkpoint_share or _USUAL_SHARE))
        self._per_byte_s = _DAY_S / (config.checkpoint_bytes_per_day or USUAL_BYTES_PER_DAY)
        weights_s = 4 * size * self._per_byte_s
        # with momentum, drift correction, and the previous weights that they learn from
        terms = sum(map(bool, (config.momentum, config.corrects_drift)))
        whole_s = (2 + terms) * weights_s if terms else weights_s
        self.is_whole = whole_s <= LOSS_S
        self._size_s = whole_s if self.is_whole else weights_s
        self._wear = _Allowance(self._size_s, now, is_firm=bool(config.checkpoint_bytes_per_day))
        self._time = _Allowance(0.0, now, is_firm=bool(config.checkpoint_share))
        self._earliest = now + self._least_s
        self.deadline = now + LOSS_S / 2  # nobody knows yet how long a write takes

    def due(self) -> float:
        """Return the earliest time of the next checkpoint."""
        return max(self._earliest, self._wear.due(self.deadline), self._time.due(self.deadline))

    def loss_s(self) -> float:
        """Return the seconds of training that a crash may lose, ignoring disk speed."""
        return max(self._least_s, self._size_s if self._wear.is_firm else min(self._size_s, LOSS_S))

    def has_room(self, state_bytes: int) -> bool:
        """Whether checkpoints with so much more can still be written every `LOSS_S`."""
        return self._size_s + state_bytes * self._per_byte_s <= LOSS_S

    def record_write(self, began: float, now: float, state_bytes: int = 0) -> None:
        """Record a checkpoint attempt, successful or not, with the size of the learner's state."""
        self._wear.pay(self._size_s + state_bytes * self._per_byte_s, now)
        self._time.pay(self._pause.record(now - began), now)
        self._earliest = now + self._least_s
        self.deadline = began + LOSS_S - _MARGIN_S - 2 * (now - began)  # the next may be slower
