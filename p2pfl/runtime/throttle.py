"""Throttles exchanges and training to limit the load on the network and the device.

- Rate limit, over both directions: own exchanges are deferred, incoming ones get `Busy`, and large
  payloads are paced. Small messages count but never wait, so membership is unaffected. Bytes that a
  peer sends before it receives `Busy` are neither read nor counted (one socket buffer per turn).
- Quiet hours: no training, and exchanges get `Busy` until they end. Probes, pulls and
  `QueryOutcome` are served as usual.
- Data plan: own cycles and exchanges wait for their share of it. Peers are asked to leave the
  exchanges to this node, and to probe it rarely; `peers/metered_syncs.py` covers documents.
- Battery or CPU load: no training, hence no own exchanges. Incoming ones are served, which takes
  milliseconds and keeps the model fresh.
- A pause by the node's program: no training, and an exchange now and then.

Work in progress is never interrupted. Each reason is reported once when it starts and ends.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from p2pfl.config import ThrottleConfig
from p2pfl.core.limits import TokenBucket
from p2pfl.ports import Clock, DeviceState, Traffic
from p2pfl.runtime.recorder import Recorder
from p2pfl.support.units import DAY_MIN, DAYS, WEEK_MIN, Hours, parse_hours

if TYPE_CHECKING:
    from p2pfl.core.links.data_plan import DataPlan

log = logging.getLogger(__name__)

THROTTLED = "throttled"
"""The notice kind for the start and end of throttling."""

RATE_LIMITED = "exchanges are limited to"
"""Begins the sentence on the rate limit."""

SAMPLE_EVERY_S = 5.0
"""Interval between samples of the device's state."""

_STEADY_SAMPLES = 3
"""Consecutive samples across the load threshold that switch the state; ignores spikes."""
_RELEASE = 0.75
_REPORT_FOR_S = 10.0
"""The rate limit is reported as active for this long after it last delayed an exchange."""
_BUSY_MIN_S = 0.05
_MODELS_PER_TURN = 3
"""The request, the reply, and the earlier request that got `Busy`."""
_NO_SAMPLE_RETRY_S = 1.0
_PLAN_RETRY_S = 60.0
_EXCHANGES_PER_TURN = 4
"""What a data plan saves up for each caller; the last gets `Busy`, which costs as much."""
_FRAMING, _ROUND_TRIP_BYTES, _HANDSHAKE_BYTES = 1.1, 1000, 4000
"""What a carrier counts besides message bodies: TCP/IP, HTTP, and TLS on a new connection."""


class Throttle:
    """Decides when exchanges and training cycles may start.

    Args:
        config: the limits.
        traffic: the transport's counters; a rate limit installs its pacing hook there.
        recorder: gets a notice when a reason starts or ends.
        clock: monotonic seconds.
        plan: the saved account of `config.data_plan`; a new one if None.

    Attributes:
        energy_j: used by the whole machine since the node started; None if unavailable.
        throttled: one sentence per active reason.
        is_held: the node's program has paused its training.
    """

    def __init__(
        self,
        config: ThrottleConfig,
        traffic: Traffic,
        recorder: Recorder,
        clock: Clock,
        plan: DataPlan | None = None,
    ) -> None:
        if plan is None and config.data_plan:
            from p2pfl.core.links.data_plan import DataPlan

            plan = DataPlan(config.data_plan, clock)
        self.plan = plan
        self._plan_charged = 0
        self._contacted_at: dict[str, float] = {}
        self.energy_j: float | None = None
        self.throttled: list[str] = []
        self.is_held = False
        self._recorder = recorder
        self._config = config
        self._traffic = traffic
        self._clock = clock
        self._bucket: TokenBucket | None = None
        if config.rate_bytes_per_s > 0:
            self._bucket = TokenBucket(config.rate_bytes_per_s, clock())
            traffic.is_paced, traffic.pause_s = True, self._pause_s
        self._waited_at: float | None = None
        self._turns_until = self._backed_off_until = clock()
        self._quiet: list[Hours] = [parse_hours(text) for text in config.quiet_hours]
        self._sample: DeviceState | None = None
        self._sampled_at = 0.0
        self._is_loaded = False
        self._samples_beyond = 0
        self._may_train = asyncio.Event()
        if not config.needs_monitor:
            self._may_train.set()
        self._reported: dict[str, str] = {}

    @property
    def is_bounded(self) -> bool:
        """Whether a rate limit is set."""
        return self._bucket is not None

    @property
    def is_quiet(self) -> bool:
        """Whether the quiet hours are in force."""
        return self._quiet_s(self._clock()) > 0

    # --- the LAN --------------------------------------------------------------------------------

    def _pause_s(self) -> float:
        """How long the next piece of a payload has to wait."""
        return 0.0 if self._bucket is None else self._charge(self._bucket).debt_s()

    def _charge(self, bucket: TokenBucket) -> TokenBucket:
        bucket.charge(self._traffic.bytes_in + self._traffic.bytes_out, self._clock())
        return bucket

    def on_round_trip(self, *, has_handshake: bool) -> None:
        """Charge the overhead of a request and its reply to the data plan."""
        if self.plan is not None:
            self.plan.charge(_ROUND_TRIP_BYTES + _HANDSHAKE_BYTES * has_handshake)

    def can_afford(self, nbytes: float, debt: float = 1.0) -> bool:
        """Whether the data plan has so many bytes; see `DataPlan.allows`."""
        if self.plan is None:
            return True
        total = self._traffic.bytes_in + self._traffic.bytes_out
        self.plan.charge(_FRAMING * (total - self._plan_charged))
        self._plan_charged = total
        return self.plan.allows(_FRAMING * nbytes, debt)

    def on_download(self) -> None:
        """Spread what a download has cost so far over the rest of the data plan."""
        if self.plan is not None and self.can_afford(0):
            self.plan.spread()

    @property
    def contact_every_s(self) -> float:
        """The interval at which round trips take a tenth of the data plan's pace; else 0."""
        if self.plan is None:
            return 0.0
        return 10 * (_ROUND_TRIP_BYTES + _HANDSHAKE_BYTES) / self.plan.rate_bytes_per_s

    def may_contact(self, purpose: str) -> bool:
        """Whether a probe or a search is due; with a data plan each gets a tenth of the pace."""
        if self.plan is None:
            return True
        if self._clock() - self._contacted_at.get(purpose, -math.inf) < self.contact_every_s:
            return False
        self._contacted_at[purpose] = self._clock()
        return self.can_afford(0)

    @property
    def waits_for_plan(self) -> bool:
        """Whether the data plan is ahead of its even pace."""
        return self.plan is not None and not self.can_afford(0, debt=0)

    def defers_exchange(self) -> bool:
        """Whether an own exchange has to wait; a delay is remembered for `report`."""
        now = self._clock()
        if self._quiet_s(now) > 0 or self._rate_wait_s(now) > 0 or self.waits_for_plan:
            return True
        return now < max(self._turns_until, self._backed_off_until)

    def holds_updates_back(self) -> bool:
        """Whether the rate limit or the data plan has no room for the updates of a run now."""
        return self._rate_wait_s(self._clock()) > 0 or self.waits_for_plan

    def busy_s(self, nbytes: int, callers: int = 0) -> float:
        """Return how long an incoming exchange of `nbytes` has to wait; 0 to accept it.

        Each peer gets its own turn. Otherwise all would retry at once, sending models in vain, and
        our own exchanges would always go first.

        Args:
            callers: the members that keep asking, because this node cannot call them.
        """
        now = self._clock()
        if self.plan is not None and not self.can_afford(nbytes, debt=0.001):
            exchange_bytes = 2 * nbytes + _ROUND_TRIP_BYTES + _HANDSHAKE_BYTES
            turn_s = _EXCHANGES_PER_TURN * exchange_bytes / self.plan.rate_bytes_per_s
            return max(_PLAN_RETRY_S, callers * turn_s)
        quiet_s = self._quiet_s(now)
        if quiet_s > 0 or self._bucket is None:
            return quiet_s
        # the transport may have counted the request already
        wait_s = self._rate_wait_s(now, nbytes)
        if wait_s == 0:
            return 0.0
        turn = max(now + max(wait_s, _BUSY_MIN_S), self._turns_until)
        self._turns_until = turn + _MODELS_PER_TURN * nbytes / self._bucket.rate_bytes_per_s
        return turn - now

    def _rate_wait_s(self, now: float, counted: int = 0) -> float:
        if self._bucket is None:
            return 0.0
        wait_s = self._charge(self._bucket).wait_s(now, counted)
        if wait_s > 0:
            self._waited_at = now
        return wait_s

    def reserve(self, nbytes: int) -> None:
        """Reserve bandwidth for a request and a reply of `nbytes` each."""
        if self._bucket is not None:
            self._bucket.reserve(2 * nbytes, self._clock())

    def refund(self, nbytes: int, jitter: float) -> None:
        """Cancel the reservation of an exchange that was refused or never sent.

        Args:
            nbytes: as passed to `reserve`.
            jitter: backoff, from 0 to 1 exchange durations. Without it, rate-limited nodes in
                lockstep would refuse each other forever.
        """
        if self._bucket is not None:
            now, both = self._clock(), 2 * nbytes
            self._bucket.refund(both, now)
            wait_s = self._charge(self._bucket).wait_s(now)
            self._turns_until = now
            self._backed_off_until = now + wait_s + jitter * both / self._bucket.rate_bytes_per_s

    def transfer_s(self, nbytes: int) -> float:
        """Return the extra timeout for a paced exchange, allowing for concurrent ones."""
        return 0.0 if self._bucket is None else 4 * nbytes / self._bucket.rate_bytes_per_s

    # --- the device -----------------------------------------------------------------------------

    @property
    def is_paused(self) -> bool:
        """Whether the next training cycle has to wait."""
        return self.is_held or not self._may_train.is_set()

    async def may_train(self) -> None:
        """Wait until training may go on."""
        await self._may_train.wait()

    def on_sample(self, sample: DeviceState) -> None:
        """Pause or resume training according to a new sample of the device."""
        now = self._clock()
        is_first, self._sample, self._sampled_at = self._sample is None, sample, now
        if sample.energy_j is not None:
            self.energy_j = sample.energy_j
        self._track_load(sample.load, is_first=is_first)
        if self._pause_reasons(now):
            self._may_train.clear()
        else:
            self._may_train.set()

    def _track_load(self, load: float | None, *, is_first: bool) -> None:
        bound = self._config.only_when_load_below
        if bound is None or load is None:
            return
        is_beyond = load < _RELEASE * bound if self._is_loaded else load >= bound
        self._samples_beyond = self._samples_beyond + 1 if is_beyond else 0
        if self._samples_beyond >= _STEADY_SAMPLES or (is_first and is_beyond):
            self._is_loaded = not self._is_loaded
            self._samples_beyond = 0

    def _pause_reasons(self, now: float) -> dict[str, str]:
        """Return a message for each reason that pauses training."""
        if self._sample is None:
            return {}
        found = {}
        left_min, texts = self._quiet_left(now)
        if texts:
            until = _clock_time(self._minute(now) + left_min, with_day=left_min > DAY_MIN)
            until = f" until {until}" if left_min < WEEK_MIN else " indefinitely"
            found["quiet"] = f"training and exchanges paused{until}: quiet hours {', '.join(texts)}"
        if self._config.only_on_ac and self._sample.is_on_battery:
            found["battery"] = "training paused: on battery (only_on_ac)"
        bound = self._config.only_when_load_below
        if self._is_loaded and bound is not None and self._sample.load is not None:
            found["load"] = (
                f"training paused: other programs take {100 * self._sample.load:.0f} % of the "
                f"processor (only_when_load_below = {bound:g})"
            )
        return found

    def _minute(self, now: float) -> float:
        assert self._sample is not None
        return (self._sample.minute + (now - self._sampled_at) / 60) % WEEK_MIN

    def _quiet_left(self, now: float) -> tuple[float, list[str]]:
        """Return the minutes of quiet hours left, across adjoining ranges, and those ranges."""
        minute, left, texts = self._minute(now), 0.0, list[str]()
        while left < WEEK_MIN:
            found = [(one.left_min((minute + left) % WEEK_MIN), one.text) for one in self._quiet]
            more, text = max(found, default=(0.0, ""))
            if more == 0:
                break
            left += more
            if text not in texts:
                texts.append(text)
        return left, texts

    def _quiet_s(self, now: float) -> float:
        if not self._quiet:
            return 0.0
        if self._sample is None:
            return _NO_SAMPLE_RETRY_S
        return 60 * self._quiet_left(now)[0]

    # --- reporting -------------------------------------------------------------------------------

    @property
    def is_only_rate_limited(self) -> bool:
        """Whether only the rate limit is active, so training and mixing continue."""
        return self._reported.keys() == {"rate"}

    def report(self) -> None:
        """Update `throttled`, and record a notice for each reason that started or ended."""
        if self._bucket is None and not self._config.needs_monitor:
            return
        reasons = self._reasons()
        self.throttled = list(reasons.values())
        begun = [text for reason, text in reasons.items() if reason not in self._reported]
        over = [_OVER[reason] for reason in self._reported if reason not in reasons]
        self._reported = reasons
        for detail in begun + over:
            log.info("%s", detail)
            self._recorder.notice(THROTTLED, detail)

    def _reasons(self) -> dict[str, str]:
        now = self._clock()
        found = self._pause_reasons(now)
        if self._bucket is not None:
            self._charge(self._bucket)
            if self._waited_at is not None and now - self._waited_at < _REPORT_FOR_S:
                found["rate"] = f"{RATE_LIMITED} {self._bucket.rate_bytes_per_s / 1e6:.3g} MB/s"
        return found


_OVER: Mapping[str, str] = {
    "quiet": "quiet hours are over",
    "battery": "not on battery any more",
    "load": "processor load is below the limit again",
    "rate": "the rate limit no longer delays exchanges",
}


def _clock_time(minute: float, *, with_day: bool) -> str:
    day, of_day = divmod(round(minute) % WEEK_MIN, DAY_MIN)
    text = f"{of_day // 60:02d}:{of_day % 60:02d}"
    return f"{DAYS[day]} {text}" if with_day else text
