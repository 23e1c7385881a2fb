"""Limits by time and rate: round-trip times, token buckets, and the pace of training and saving.

    RttEstimator, PeerTimes    how long to wait for an answer, estimated as TCP does it (RFC 6298)
    TokenBucket                what this node may take of the LAN
    RateLimiter                what one peer may take of our time
    Unanswered                 how often we ask where nobody ever answered
    StepController             local steps of a training cycle
    CheckpointPace             when the next checkpoint is due

Rule of the file: pure; time is `now`, by this node's own clock; whatever strangers choose the keys
of is bounded.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from p2pfl.config import NodeConfig, TrainConfig

_SMOOTHING = 0.2
"""Share of a new measurement in a moving average: about the last ten count."""

_MISSES_MAX = 4
_MEDIAN_KEPT = 32
"""So many questions are answered with one median of all peers: to sort them costs."""


def smoothed(mean: float, value: float) -> float:
    """Exponential moving average whose first value is the first measurement."""
    return value if mean == 0 else mean + _SMOOTHING * (value - mean)


@dataclass(slots=True)
class RttEstimator:
    """How long answers take: mean and deviation.

    Attributes:
        misses: answers in a row that did not come.
    """

    mean_s: float = 0.0
    deviation_s: float = 0.0
    misses: int = 0

    def on_reply(self, seconds: float) -> None:
        """An answer came after `seconds`."""
        if self.mean_s == 0:
            self.deviation_s = seconds / 2
        else:
            self.deviation_s = smoothed(self.deviation_s, abs(seconds - self.mean_s))
        self.mean_s = smoothed(self.mean_s, seconds)
        self.misses = 0

    def on_timeout(self) -> None:
        """No answer came in time."""
        self.misses = min(self.misses + 1, _MISSES_MAX)

    def timeout_s(self) -> float:
        """How long to wait for the next one; 0 while nothing is known.

        Where it is known how long answers take, one that does not come is lost rather than late:
        to wait ever longer would leave a lossy link idle (30 % loss, 20 nodes: accuracy 0.90 with
        doubling four times, 0.95 with once).
        """
        longest_usual = max(4 * self.mean_s, self.mean_s + 4 * self.deviation_s)
        return longest_usual * (2.0 if self.misses else 1.0)


@dataclass(slots=True)
class PeerRtt:
    """Moving averages of one peer.

    Attributes:
        small: answers to small messages: the round trip.
        whole: answers to whole exchanges, payload included.
        lag_cycles: own cycles that passed between asking it and applying its answer.
    """

    small: RttEstimator = field(default_factory=RttEstimator)
    whole: RttEstimator = field(default_factory=RttEstimator)
    lag_cycles: float = 0.0


class PeerTimes:
    """The round-trip times of up to `limit` peers; the one known longest is forgotten first."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._peers: dict[str, PeerRtt] = {}
        self._median_s, self._looks = 0.0, 0

    def of(self, peer: str) -> PeerRtt:
        """Those of one peer, new ones if there are none."""
        times = self._peers.get(peer)
        if times is None:
            if len(self._peers) >= self._limit:
                del self._peers[next(iter(self._peers))]
            times = self._peers[peer] = PeerRtt()
        return times

    def usual_s(self) -> float:
        """How long the median peer takes to answer an exchange; 0 while nothing is known."""
        if self._looks == 0 or self._median_s == 0:
            means = sorted([m.whole.mean_s for m in self._peers.values() if m.whole.mean_s > 0])
            self._median_s = means[(len(means) - 1) // 2] if means else 0.0
        self._looks = (self._looks + 1) % _MEDIAN_KEPT
        return self._median_s

    def slowness(self, peer: str) -> float:
        """How many times as long as the median peer one takes to answer an exchange; or 1."""
        known, usual_s = self._peers.get(peer), self.usual_s()
        if known is None or known.whole.mean_s == 0 or usual_s == 0:
            return 1.0
        return max(known.whole.mean_s / usual_s, 1.0)

    def timeout_s(self, peer: str, *, whole: bool) -> float:
        """How long an answer of `peer` may take, judged by other peers while it is new; or 0."""
        known = self._peers.get(peer) or PeerRtt()
        mine = known.whole if whole else known.small
        if mine.mean_s > 0:
            # a whole exchange takes no less than a round trip, however lucky the first one was
            return max(mine.timeout_s(), known.small.timeout_s())
        all_known = [one.whole if whole else one.small for one in self._peers.values()]
        return max((known.timeout_s() for known in all_known), default=0.0) * 2.0**mine.misses


# --- rates ----------------------------------------------------------------------------------------

BURST_S = 1.0
"""What was not used is kept for so long: a cycle of training is not lost."""


class TokenBucket:
    """What one node may take of the LAN: a token bucket that may go into debt, and a promise.

        counted     what has moved, told as a running total; it can only be paid for afterwards
        promised    what an exchange that begins now is going to move (a virtual clock, as in the
                    generic cell rate algorithm, ITU-T I.371): the next one begins when that is
                    through

    Without the promise all that wants to begin would begin in the one moment without debt, and each
    would then get a share so small that its other end gives it up. A promise ends by itself, at the
    time at which it could have been kept: nobody holds our rate by being slow.

    Over any T seconds at most rate x (T + `BURST_S`) moves, and one piece for each payload that is
    on its way.

    Args:
        rate_bytes_per_s: sustained, > 0.
        now: seconds; the bucket is empty then, and owes nothing.
    """

    def __init__(self, rate_bytes_per_s: float, now: float) -> None:
        self.rate_bytes_per_s = rate_bytes_per_s
        self._left = 0.0
        self._at = now
        self._total = 0
        self._promised_until = now

    def counted(self, total: int, now: float) -> None:
        """So many bytes have moved in all, since the beginning."""
        earned = (now - self._at) * self.rate_bytes_per_s
        self._left = min(self._left + earned, BURST_S * self.rate_bytes_per_s)
        self._left -= total - self._total
        self._at, self._total = now, total

    def debt_s(self) -> float:
        """How long it takes, from when it was counted last, until what has moved is paid for."""
        return max(-self._left / self.rate_bytes_per_s, 0.0)

    def wait_s(self, now: float, counted: int = 0) -> float:
        """How long, from when it was counted last, until the next exchange may begin.

        Args:
            now: seconds.
            counted: bytes of that exchange that may have been counted before it was allowed.
        """
        owed_s = self.debt_s() - counted / self.rate_bytes_per_s
        return max(owed_s, self._promised_until - BURST_S - now, 0.0)

    def promise(self, nbytes: int, now: float) -> None:
        """An exchange begins that is going to move so many bytes."""
        self._promised_until = max(self._promised_until, now) + nbytes / self.rate_bytes_per_s

    def forgo(self, nbytes: int, now: float) -> None:
        """So many bytes that were promised are not going to move."""
        self._promised_until = max(self._promised_until - nbytes / self.rate_bytes_per_s, now)


FREE_PER_ADDRESS, FREE_PER_HOST, DOUBLINGS = 5, 32, 4
"""What lost packets, and several nodes of one host that are still starting, need; then a second's
pause, 16 at most, which is less than between two searches for one peer."""


class RateLimiter:
    """Token buckets by key: `per_s` sustained, twice as many (and one at least) in a burst.

    Args:
        per_s: sustained requests of one key a second.
        limit: keys told apart; beyond it the one that was quiet longest starts afresh.
    """

    def __init__(self, per_s: float, limit: int) -> None:
        self._per_s = per_s
        self._limit = limit
        self._buckets: dict[str, tuple[float, float]] = {}

    def allows(self, key: str, now: float) -> bool:
        """Take one token of `key`, if there is one."""
        burst = max(2 * self._per_s, 1.0)
        tokens, since = self._buckets.pop(key, (burst, now))
        tokens = min(tokens + (now - since) * self._per_s, burst)
        allowed = tokens >= 1
        if len(self._buckets) >= self._limit:
            del self._buckets[next(iter(self._buckets))]
        self._buckets[key] = (tokens - 1 if allowed else tokens, now)
        return allowed


class ContactBackoff:
    """Questions to where nobody ever answered: a few, then in ever longer pauses.

    Anybody can say that any number of members live at somebody else's address, or on somebody
    else's host; they share these questions. Where somebody answered once, nothing is held back.

    Args:
        free: questions without a pause.
        limit: addresses or hosts told apart, of either kind; beyond it the oldest is forgotten.
    """

    def __init__(self, free: int, limit: int) -> None:
        self._free, self._limit = free, limit
        self._answered: dict[str, None] = {}
        self._asked: dict[str, tuple[int, float]] = {}

    def allows(self, address: str, now: float, spoke: float = -math.inf) -> bool:
        """Whether to ask there now, which is counted.

        Args:
            spoke: when whoever is to be asked spoke to us last: a word is worth a question.
        """
        if address in self._answered:
            return True
        asked, last = self._asked.pop(address, (0, -math.inf))
        pause_s = 2.0 ** (asked - self._free) if asked >= self._free else 0.0
        allowed = now >= last + pause_s or spoke > last
        if allowed:
            asked, last = min(asked + 1, self._free + DOUBLINGS), now
        if len(self._asked) >= self._limit:
            del self._asked[next(iter(self._asked))]
        self._asked[address] = asked, last
        return allowed

    def answered(self, address: str) -> None:
        """Somebody of the protocol lives there."""
        if address not in self._answered:
            self._asked.pop(address, None)
            if len(self._answered) >= self._limit:
                del self._answered[next(iter(self._answered))]
            self._answered[address] = None


# --- pace -----------------------------------------------------------------------------------------


class StepController:
    """How many local steps a cycle takes, so that unequal devices take similar time for one.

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

    def took(self, steps: int, seconds: float) -> None:
        """Learn from a finished cycle; the first is cold, and forgotten with the second."""
        step_s = seconds / steps
        if self._step_s is None or self._is_cold:
            self._is_cold = self._step_s is None
            self._step_s = step_s
        else:
            self._step_s = 0.7 * self._step_s + 0.3 * step_s

    def pause(self, seconds: float) -> float:
        """How long a cycle that took `seconds` in all still has to wait."""
        return max(self._config.cycle_min_s - seconds, 0.0)


CHECKPOINT_BURST_S = 864.0
"""What may be written at once, in seconds of the rate: one per cent of a day."""

LOSS_S = 600.0
"""Of so much training nobody need be told that a crash loses it."""

_DAY_S = 86_400.0


class CheckpointPace:
    """When the next checkpoint is due: the more it costs, the later.

    Over any T seconds at most rate x (T + `CHECKPOINT_BURST_S`) bytes are written, and writing
    takes at most `checkpoint_share` of them. A clean stop asks nobody.

    Args:
        config: of the node.
        size: d, values of the model.
        now: seconds.
    """

    def __init__(self, config: NodeConfig, size: int, now: float) -> None:
        self._least_s = config.checkpoint_every_s
        self._share = config.checkpoint_share
        per_byte_s = _DAY_S / config.checkpoint_bytes_per_day
        weights_s = 4 * size * per_byte_s
        # with momentum and the weights that belong to it
        whole_s = 3 * weights_s if config.momentum else weights_s
        self.is_whole = whole_s <= LOSS_S
        self._size_s = self._cost_s = whole_s if self.is_whole else weights_s
        self._paid = now - CHECKPOINT_BURST_S
        self._rested = now + self._least_s

    def due(self) -> float:
        """When the next one may be written."""
        return max(self._rested, self._paid + self._cost_s)

    def loss_s(self) -> float:
        """How much training a crash may cost, as far as it is known before the disk is."""
        return max(self._least_s, self._size_s)

    def wrote(self, began: float, now: float) -> None:
        """One was written, or tried."""
        self._cost_s = max(self._size_s, (now - began) / self._share)
        self._paid = max(self._paid + self._cost_s, now - CHECKPOINT_BURST_S)
        self._rested = now + self._least_s
