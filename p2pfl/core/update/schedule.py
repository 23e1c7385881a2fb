"""Learning-rate schedules, in step or not.

A node's *level* is its learning rate as a share of its peak, the highest so far. Levels travel with
exchanges, and decide two things:

- The momentum and the correction turn movement into a direction by dividing it by a rate. Flows are
  as large as the highest rate makes them, so both ends divide by the rate of the *highest* level.
- A low level counts like a slow pace. Below `LEVEL_MIN` of the highest, a node is *idle*: it has in
  effect left, and says so in every packet until its steps have made up for the shortfall.

Equal schedules never end at the same moment either, so users are told only of an idle node that is
*out of step*: it has been below for several updates, and for a tenth of its steps.

A loop may have missed its peak, as when it resumes. So loops also tell their rates, and one whose
rate is above `LEVEL_MIN` of theirs is never idle.
"""

from __future__ import annotations

import math
import struct

from p2pfl.core.limits import put_bounded
from p2pfl.core.update.stage import PACE_MIN, Factors, Stage, SwarmView
from p2pfl.core.wire.messages import Body, Exchange, Flow, Packet

LEVEL_MIN = PACE_MIN
"""Also the lowest level by which anything is divided, since the rate may return to its peak."""
_IDLE_BELOW = 0.999 * LEVEL_MIN
"""Many schedules step to a tenth, and rounding must not decide whether that is idle."""
_PAUSED_CYCLES = 10
"""After so many without a step, a node has no level; its last one would make its peers idle."""
_ALIKE = 2.0
"""What was learnt at one rate is safe at up to so many times that rate."""
_LEVEL_EXTENSION, _IDLE_EXTENSION = "level", "idle"
_OUT_OF_STEP, _IN_STEP = b"\x01", b"\x00"
"""What an idle node says."""
_LAG_UPDATES, _LAG_SHARE = 4, 0.1
"""A level is that of a past update and is compared at the next, so it is a few updates old."""
_FORMAT = struct.Struct("<f8x")
"""The level, padded to the length that a peer expects."""
_RATE_EXTENSION, _RATE_FORMAT = "rate", struct.Struct("<d")


def are_alike(rate: float, other: float) -> bool:
    """Whether a schedule that was at one rate may be the one that is now at the other."""
    return rate <= _ALIKE * other and other <= _ALIKE * rate


class SharedSchedule:
    """A learner's rates; the thread that trains calls `on_steps` and `on_update`.

    Attributes:
        rate: the mean of the latest update's steps.
        peak: the highest `rate` so far, or the argument.
        is_rising: the latest update has raised the peak, as in a warm-up.
        peak_steps: how many steps it took to reach the peak.
        kind: names the optimizer and what it trains; empty if that is not known.
    """

    def __init__(self, peak: float = 0.0) -> None:
        self.peak = peak
        self.rate = 0.0
        self._steps = 0
        self._mean = 0.0
        self.is_rising = True
        self.peak_steps = self._all_steps = 0
        self.kind = self._next_kind = ""

    def begin_anew(self, kind: str) -> None:
        """The next steps are of another `kind`, so the earlier rates say nothing about theirs."""
        self._next_kind = kind
        self._steps, self._mean = 0, 0.0

    def on_steps(self, steps: int, learning_rate: float) -> None:
        """Record steps at this rate."""
        self._steps += steps
        self._mean += steps / max(self._steps, 1) * (learning_rate - self._mean)

    def on_update(self) -> None:
        """The steps since the previous call have become an update."""
        peak = self.peak if self.kind in ("", self._next_kind) else 0.0
        self.rate, self.kind = self._mean, self._next_kind
        self.peak, self.is_rising = max(peak, self.rate), self.rate > 1.001 * peak
        self._all_steps += self._steps
        if self.is_rising:
            self.peak_steps = self._all_steps
        self._steps, self._mean = 0, 0.0


class Schedule(Stage):
    """The stage that sets `Factors.rate`, and knows who is idle.

    Args:
        own: kept up by the learner; with None, the rates are those that its updates state.
        saved: `Checkpoint.rates`.
        is_shared: if not, the node tells nothing, and takes its peers to be at their peaks.
        limit: how many peers are remembered.

    Attributes:
        own: the rates of this node's learner.
        idle_peers: those whose latest packet said that they are idle, and whether out of step.
        factor: the operator's, which all rates include.
    """

    def __init__(
        self,
        own: SharedSchedule | None = None,
        saved: tuple[float, float] | None = None,
        *,
        is_shared: bool = False,
        limit: int = 1,
    ) -> None:
        self.is_shared = is_shared
        self.idle_peers: dict[str, bool] = {}
        self.own = own or SharedSchedule()
        self._reads_updates = own is None
        self._saved = saved
        self._limit = limit
        self.factor = 1.0
        self._learnt_at = saved[1] if saved else 0.0
        self._level = 0.0
        self._level_until = math.inf
        self._steps = self._update_steps = 0
        self._shortfall = 0.0
        self._lag_updates = self._lag_steps = 0
        self._is_out_of_step = False
        # of the exchanges since the previous update; without any, of the latest that had some
        self._peers_level = self._peers_rate = 0.0
        self._has_silent_peer = False
        self._has_news = self._has_exchanged = False

    @property
    def is_idle(self) -> bool:
        """Whether this node's steps have been too short, beside its peers', to count."""
        if self.is_shared and self._steps and not self.own.peak:
            # From its first packet on, or the untrained model would be the last one of all.
            # But learners without a rate state 0 on every node.
            return self._peers_level > 0 or not self._has_exchanged
        return self._shortfall > 0

    def out_of_step(self, me: str) -> set[str]:
        """Return the idle members whose schedule is not that of the others; `me` is this one."""
        return {
            one for one, holds in {**self.idle_peers, me: self._is_out_of_step}.items() if holds
        }

    @property
    def rates(self) -> tuple[float, float] | None:
        """The latest rate and the peak; None before the first step ever."""
        return (self.own.rate, self.own.peak) if self._steps else self._saved

    @property
    def unscaled_rates(self) -> tuple[float, float] | None:
        """See `Checkpoint.rates`; they lack the operator's factor, as a node does at its start."""
        rates = self.rates
        return rates and (rates[0] / self.factor, rates[1] / self.factor)

    def rescale(self, factor: float) -> bool:
        """Take an operator's factor on all rates; return whether m and c were learnt far below.

        The level stays as it is. Otherwise a lowered rate would look decayed, and the node idle
        beside a newcomer that has never had a higher one.
        """
        ratio, self.factor = factor / self.factor, factor
        if ratio == 1:
            return False
        self.own.rate *= ratio
        self.own.peak *= ratio
        self._peers_rate *= ratio
        self._saved = self._saved and (self._saved[0] * ratio, self._saved[1] * ratio)
        self._learnt_at *= ratio
        return ratio > _ALIKE

    def on_update(self, steps: int, learning_rate: float) -> bool:
        """Record an update; return whether the peak has outgrown what m and c were learnt at."""
        own = self.own
        if self._reads_updates:
            own.on_steps(steps, learning_rate)
            own.on_update()
        if self._saved and not self._steps:
            rate, peak = self._saved
            if are_alike(own.rate, rate):  # the schedule goes on
                own.peak = max(own.peak, peak)
        self._steps += steps
        self._update_steps = steps
        self._level = own.rate / own.peak if own.rate > 0 else 0.0
        has_outgrown = own.peak > _ALIKE * self._learnt_at
        self._learnt_at = own.peak if has_outgrown else min(self._learnt_at, own.peak)
        return has_outgrown

    def adjust(self, factors: Factors, swarm: SwarmView) -> None:
        """Compare the own level with the highest."""
        had_news, self._has_news = self._has_news, False
        if not swarm.trainers:
            self._peers_level = 0.0
        peak = self.own.peak
        ahead = min(self._peers_level, self._peers_rate / peak if peak else 1.0)
        missing = self._update_steps * (_IDLE_BELOW * ahead - self._level)
        self._shortfall = max(self._shortfall + missing, 0.0)
        if not self._shortfall:
            self._lag_updates, self._lag_steps, self._is_out_of_step = 0, 0, False
        elif missing > 0:
            self._lag_updates += had_news
            self._lag_steps += self._update_steps
            is_long = self._lag_steps > _LAG_SHARE * self._steps
            self._is_out_of_step |= is_long and self._lag_updates > _LAG_UPDATES
        is_known = self.is_shared and not self._has_silent_peer
        highest = max(self._level, self._peers_level, LEVEL_MIN) if is_known else 1.0
        factors.rate = highest / self._level if self._level else 0.0

    def on_cycle(self, steps: int, cycle_s: float, round_trip_s: float, now: float) -> None:
        """Note for how long the level holds."""
        self._level_until = now + _PAUSED_CYCLES * cycle_s

    def extensions(self, body: Body, request: Packet | None, now: float) -> dict[str, bytes]:
        """The level with the weights, and in any packet that the node is idle."""
        lag = _OUT_OF_STEP if self._is_out_of_step else _IN_STEP
        found = {_IDLE_EXTENSION: lag} if self.is_idle else {}
        has_level = self._steps > 0 and now <= self._level_until
        if self.is_shared and has_level and isinstance(body, Exchange | Flow):
            found[_LEVEL_EXTENSION] = _FORMAT.pack(self._level)
            if self.own.kind:
                found[_RATE_EXTENSION] = _RATE_FORMAT.pack(self.own.rate)
        return found

    def on_packet(self, packet: Packet, now: float) -> None:
        """Note the sender's level. One that tells none, as a host, may pass on the highest."""
        if _IDLE_EXTENSION in packet.extensions and self.is_shared:
            is_out_of_step = packet.extensions[_IDLE_EXTENSION] != _IN_STEP
            put_bounded(self.idle_peers, packet.sender, is_out_of_step, self._limit)
        else:
            self.idle_peers.pop(packet.sender, None)
        if not (self.is_shared and isinstance(packet.body, Exchange | Flow)):
            return
        self._has_exchanged = True
        if not self._has_news:
            self._has_news, self._peers_level, self._has_silent_peer = True, 0.0, False
            self._peers_rate = 0.0
        data = packet.extensions.get(_LEVEL_EXTENSION, b"")
        level = _FORMAT.unpack(data)[0] if len(data) == _FORMAT.size else math.nan
        if 0 <= level <= 1:
            self._peers_level = max(self._peers_level, level)
            data = packet.extensions.get(_RATE_EXTENSION, b"")
            rate = _RATE_FORMAT.unpack(data)[0] if len(data) == _RATE_FORMAT.size else math.nan
            self._peers_rate = max(self._peers_rate, rate if rate >= 0 else math.inf)
        else:
            self._has_silent_peer = True
