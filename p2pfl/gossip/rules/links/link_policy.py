"""Link policy: what is sent to a peer, how long its reply may take, and what a transfer proves.

`core/links/links.py` holds the estimates; this file decides from them. Only the `on_*` methods and
`commit` change anything.
"""

from __future__ import annotations

import math

from p2pfl.config import GossipConfig, LimitsConfig
from p2pfl.core.codecs import AUTO, NEAR, Encoded, round_trip_nbytes, standalone
from p2pfl.core.lateness import is_due_to_stalls
from p2pfl.core.limits import put_bounded
from p2pfl.core.links import links
from p2pfl.core.links.cpu_load import IDLE, LoadMeter
from p2pfl.core.links.links import Basis, ExchangeChoice, PeerTimes
from p2pfl.core.parameters import LARGE_VALUES
from p2pfl.core.parameters.parts import units_in
from p2pfl.gossip.rules.links.budget import ExchangeBudget
from p2pfl.gossip.rules.links.repeats import Repeats
from p2pfl.gossip.rules.pace import Pace

LARGE_BYTES = 1 << 15

_TIMEOUT_MIN_S = 0.2
_FIRST_TIMEOUT_S = 2.0
_FIRST_RATE_BYTES_PER_S = 1e6
_LEAST_RATE_BYTES_PER_S = 4e3
_CLAIM_S = 10.0
_PLAN_EVERY_S = 10.0
_LOSSES_IN_A_ROW = 2
"""So many timeouts of small requests are taken for losses, further ones for congestion."""
_SLOW_REFUSAL_S = 0.5
"""A refusal may overtake the payload, so only one that takes this long tells a link's rate."""
_REMEASURE_EVERY = 16
"""So often a part goes uncompressed, in case the codec's own time makes a link seem slow."""
_CPU_MARGIN = 2.0
"""A transfer measures its link only if it takes so many times what the processors explain."""
_TRIAL_BYTES, _TRIAL_GROWTH, _TRIAL_S = 1 << 14, 3, 0.05
"""As in TCP's slow start, exchanges begin small and grow, until one measures the line or takes less
than so long. A swarm that began with `links.FIRST_BYTES` would jam slow lines for seconds."""
_NEAR_S = 0.5
"""The time that an exchange may take if it then carries the whole model, and not a part."""
_MEASURABLE_S = 0.01
"""A shorter transfer says little of its link."""
_HEADROOM = 2
"""So many transfers in a row must show that a link is the limit, where it was not before."""


class LinkPolicy:
    """The decisions of one node about its links.

    Args:
        size: of the model, in values.
        times: the estimates of the links.
        is_robust: robust mode judges whole models only.

    Attributes:
        meter: of this node's processor.
        repeats: tells exchanges that would bring nothing.
    """

    def __init__(
        self,
        size: int,
        times: PeerTimes,
        config: GossipConfig,
        limits: LimitsConfig,
        *,
        is_robust: bool,
    ) -> None:
        self.meter = LoadMeter()
        self.repeats = Repeats(size)
        self._size = size
        self._times = times
        self._config = config
        self._limits = limits
        self._is_robust = is_robust
        self._wants_whole: dict[str, None] = {}
        self._latest_budget: float = links.FIRST_BYTES
        self._latest_rate = 0.0
        self._partial_exchanges = 0
        self._trusted_for = 0
        self._initiated_at = -math.inf
        # a stall can pass for a slow line, and a large model has too few exchanges to find that out
        is_worth_a_trial = links.slow_bytes_per_s(size) > 0 and size <= LARGE_VALUES
        self._is_untried = config.codec == AUTO and not is_robust and is_worth_a_trial
        self._trial_bytes = min(_TRIAL_BYTES, round_trip_nbytes(NEAR, size))
        # Nothing says yet that compression pays, unless it makes a whole exchange of the trial.
        self._compresses_trial = self._trial_bytes < _TRIAL_BYTES

    # --- what to send ---------------------------------------------------------------------------

    @property
    def takes_turns(self) -> bool:
        """Whether the node's line is slow, or may be, so that its exchanges follow one another."""
        if self._is_untried and (self._may_jam() or not self._times.least_latency_s()):
            return True
        return self._times.is_slow

    def _may_jam(self) -> bool:
        """A tiny model jams only a line so slow that even probes take long."""
        is_tiny = round_trip_nbytes("float32", self._size) <= LARGE_BYTES
        return not is_tiny or self._times.least_latency_s() > _TRIAL_S / 2

    def needs_whole(self, peer: str) -> bool:
        """Whether either end is in robust mode."""
        return self._is_robust or peer in self._wants_whole

    def on_part_refused(self, peer: str) -> None:
        """Send only whole models to this peer from now on."""
        put_bounded(self._wants_whole, peer, None, self._limits.max_peers)

    def on_whole_accepted(self, peer: str) -> None:
        """Send parts again to a peer that needed one whole model."""
        self._wants_whole.pop(peer, None)

    def choose(self, peer: str, cycle_s: float, plan_bytes_per_s: float | None) -> ExchangeChoice:
        """Return how the next exchange with `peer` would be sent.

        Args:
            cycle_s: this node's mean cycle time.
            plan_bytes_per_s: the rate of its data plan, if it has one.
        """
        return self._choose(peer, self.budget_bytes(peer, cycle_s), plan_bytes_per_s)

    def _choose(self, peer: str, budget: float, plan_bytes_per_s: float | None) -> ExchangeChoice:
        codec = self._config.codec
        share = 1.0
        basis = Basis.CONFIGURED
        if codec == AUTO:
            rate, link = self._times.rate(peer), self._times.known(peer)
            basis = Basis.LINK_RATE
            if link and math.inf > link.rate_limit == link.rate:
                basis = Basis.RATE_LIMIT
            elif link and link.headroom:
                rate = math.inf
            if self._is_untried and rate == math.inf and self._may_jam():
                rate, budget = 0.0 if self._compresses_trial else rate, self._trial_bytes
            if plan_bytes_per_s is not None:
                rate = 0.0
                budget = min(budget, _PLAN_EVERY_S * plan_bytes_per_s)
                basis = Basis.DATA_PLAN
            rate = max(rate, min(rate * self._slowdown(link), links.MEDIUM_BYTES_PER_S))
            codec, share = links.choose(self._size, budget, rate)
        if self.needs_whole(peer):
            return ExchangeChoice(standalone(codec), 1.0, basis)
        return ExchangeChoice(codec, min(share, self._config.part), basis)

    def budgeted(self, peer: str, budget: ExchangeBudget, pace: Pace) -> ExchangeChoice | None:
        """Return the budget's choice for an exchange that begins; None leaves it to `commit`."""
        if self.needs_whole(peer):
            return None
        link = self._times.of(peer)
        rate = link.rate_limit if link.headroom else self._times.rate(peer)
        if link.rates:
            self._latest_rate = rate
        else:
            rate = min(rate, self._latest_rate)
        allowed = link.rate_limit / 2  # the node answers about as many exchanges as it begins
        choice = budget.choose(min(rate, allowed), link.latency_s, pace)
        if choice.basis is Basis.LINK_RATE and allowed <= rate:
            choice = choice._replace(basis=Basis.RATE_LIMIT)
        link.choice = choice
        return choice

    def last_choice(self, peer: str, seconds: float) -> ExchangeChoice:
        """Return an exchange of a node that leaves: as much as the link carries in this time.

        It is not in the near codec, whose ranges know nothing of the distance that low rank leaves.
        """
        rate = self._times.rate(peer)
        if not self._times.of(peer).rates:
            rate = min(rate, self._latest_rate)
        codec = "float32" if rate >= links.FAST_BYTES_PER_S else "int8"
        nbytes = max(rate * seconds, links.LEAST_BYTES)
        return ExchangeChoice(
            codec, min(nbytes / round_trip_nbytes(codec, self._size), 1.0), Basis.CONFIGURED
        )

    def may_carry_more(
        self, peer: str, choice: ExchangeChoice, budget: ExchangeBudget, pace: Pace
    ) -> bool:
        """Whether a higher rate would change the budget's choice, and the link may have one."""
        link = self._times.of(peer)
        if link.is_measured or choice.basis is Basis.RATE_LIMIT:
            return False
        ideal = budget.choose(link.rate_limit / 2, link.latency_s, pace)
        is_ideal = (ideal.codec, ideal.rank) == (choice.codec, choice.rank)
        return choice.basis is Basis.LINK_RATE or not is_ideal

    def commit(self, peer: str, cycle_s: float, plan_bytes_per_s: float | None) -> ExchangeChoice:
        """As `choose`, for an exchange that begins: unmeasured links inherit its budget."""
        link = self._times.of(peer)
        budget = self.budget_bytes(peer, cycle_s)
        link.choice = self._choose(peer, budget, plan_bytes_per_s)
        if link.rates:
            self._latest_budget = max(budget, links.FIRST_BYTES)
        return link.choice

    def shortest_cycle_s(self, peer: str, plan_bytes_per_s: float | None) -> float:
        """The cycle from which on an exchange has the whole model; 0 while that is not known."""
        rate, link = plan_bytes_per_s or math.inf, self._times.of(peer)
        if len(link.rates) > 1 and not link.headroom:  # the first transfer is a cold one
            rate = min(rate, self._times.rate(peer))
        densest = self._choose(peer, 0.0, plan_bytes_per_s).codec
        return self._config.exchanges_per_cycle * round_trip_nbytes(densest, self._size) / rate

    def equalises(self, peer: str) -> bool:
        """Whether an exchange like the latest with `peer` leaves nothing for a second one."""
        choice = self._times.of(peer).choice
        if choice is None or choice.codec == NEAR:
            return False
        is_whole = choice.share == 1 or units_in(self._size) == 1
        return is_whole and self._config.mixing_weight == 0.5 and not self._is_robust

    def on_partial_exchange(self, choice: ExchangeChoice) -> ExchangeChoice:
        """Return `choice`, or now and then as many bytes uncompressed (`_REMEASURE_EVERY`)."""
        self._partial_exchanges += 1
        is_measured = choice.basis not in (Basis.CONFIGURED, Basis.DATA_PLAN)
        if not is_measured or self._partial_exchanges % _REMEASURE_EVERY:
            return choice
        size = self._size
        ratio = round_trip_nbytes(choice.codec, size) / round_trip_nbytes("float32", size)
        return ExchangeChoice("float32", choice.share * ratio, choice.basis)

    def budget_bytes(self, peer: str, cycle_s: float) -> float:
        """The payload bytes that a link moves in an exchange's share of a cycle."""
        link = self._times.known(peer) or links.PeerRtt()
        rate = self._times.rate(peer)
        if rate == math.inf:
            return min(self._latest_budget, links.NEW_PEER_BYTES)
        seconds = cycle_s / self._config.exchanges_per_cycle
        # an exchange cannot be much shorter than the latency, however small it is
        seconds = max(seconds, links.SHORTEST_S, link.latency_s / 2)
        # nor should it be too short to measure the link
        seconds = max(seconds, _CPU_MARGIN * self._cpu_s(link, "float32", 0))
        if rate >= links.FAST_BYTES_PER_S:
            seconds = max(seconds, links.FAST_S)
        budget = rate * min(seconds, links.LONGEST_S)
        whole = round_trip_nbytes(NEAR, self._size)
        if whole <= rate * _NEAR_S and rate < min(links.MEDIUM_BYTES_PER_S, link.rate_limit):
            budget = max(budget, whole)
        if not link.rates:
            return min(budget, self._latest_budget, links.NEW_PEER_BYTES)
        return budget

    def _slowdown(self, link: links.PeerRtt | None) -> float:
        """On slow processors, near pays only on links that are as much slower; int8 is cheap."""
        return max(self.meter.load.slowdown, link.load.slowdown if link else 0.0, 1.0)

    def _cpu_s(self, link: links.PeerRtt | None, codec: str, size: int) -> float:
        """The time of an exchange that the processors of both ends explain."""
        own = self.meter.load
        own_s = own.exchange_s(codec, size) if own != IDLE else 0.0
        return own_s + (link.load.exchange_s(codec, size) if link and link.load != IDLE else 0.0)

    # --- what a transfer proves -----------------------------------------------------------------

    def on_payload(self, peer: str, sent: Encoded, seconds: float, stalled_s: float = 0.0) -> None:
        """An exchange was answered with a payload; one end did not run for `stalled_s` of it."""
        link = self._times.of(peer)
        link.whole.on_reply(seconds)
        link.timed_out = None
        nbytes = round_trip_nbytes(sent.codec, sent.size)
        is_faster = bool(link.rates) and nbytes > link.rate * seconds
        if is_faster or not is_due_to_stalls(seconds, stalled_s):
            self._on_transfer(peer, link, sent, nbytes, seconds)
        elif self._is_untried:
            self._grow_trial()

    def on_budgeted(self, peer: str, nbytes: int, seconds: float, stalled_s: float) -> None:
        """As `on_payload`, for an exchange that the budget chose.

        It may be so short that the latency or the processors explain its time. Then it shows only
        that the link can do at least so much. Where the processors work on a large model for a few
        bytes, that bound is no first estimate: it would make any link seem slow.
        """
        link = self._times.of(peer)
        link.whole.on_reply(seconds)
        link.timed_out = None
        cpu_s = self._cpu_s(link, link.choice.codec if link.choice else NEAR, self._size)
        is_held_up = seconds <= _CPU_MARGIN * cpu_s or is_due_to_stalls(seconds, stalled_s)
        link.is_measured = seconds > max(2 * link.latency_s, _MEASURABLE_S) and not is_held_up
        known_rate = link.rate if link.rates else self._latest_rate
        if is_held_up and not known_rate and self._size > LARGE_VALUES:
            return
        self._is_untried = False
        if link.is_measured or nbytes > seconds * known_rate:
            self._times.on_transfer(peer, nbytes, seconds)
            self._latest_rate = self._times.rate(peer)
            link.headroom = max(link.headroom - 1, 0)

    def on_timeout(self, peer: str, sent: Encoded, seconds: float, stalled_s: float = 0.0) -> None:
        """An exchange timed out, which lowers the link's rate unless it is a mere loss.

        A peer that had just been stalled when it was last heard has probably stalled again.
        """
        link = self._times.of(peer)
        if link.is_recovering or is_due_to_stalls(seconds, stalled_s):
            return
        both = round_trip_nbytes(sent.codec, sent.size)
        is_large = sent.nbytes > LARGE_BYTES
        if link.whole.misses >= _LOSSES_IN_A_ROW or (is_large and not link.rates):
            link.headroom = 0
            self._times.on_congestion(peer, both, seconds)
        elif is_large:
            self._on_transfer(peer, link, sent, both, seconds)

    def on_refusal(self, peer: str, sent: Encoded, seconds: float, stalled_s: float = 0.0) -> None:
        """An exchange was answered without a payload."""
        link = self._times.of(peer)
        if not link.rates and seconds - stalled_s > _SLOW_REFUSAL_S:
            self._on_transfer(peer, link, sent, sent.nbytes, seconds)

    def _grow_trial(self) -> None:
        self._trial_bytes *= _TRIAL_GROWTH
        self._is_untried = self._trial_bytes < links.FIRST_BYTES

    def _on_transfer(
        self, peer: str, link: links.PeerRtt, sent: Encoded, nbytes: int, seconds: float
    ) -> None:
        cpu_s = _CPU_MARGIN * self._cpu_s(link, sent.codec, sent.size)
        is_trial = self._is_untried and (sent.codec != "float32" or sent.size < self._size)
        self._is_untried = False
        if is_trial and seconds - cpu_s < _TRIAL_S:
            return  # it was too small to measure so fast a line
        if is_trial and seconds - cpu_s < 2 * link.latency_s:  # the latency hides the rate
            self._compresses_trial = True
            self._grow_trial()
            return
        is_cpu_bound = seconds < cpu_s
        if is_cpu_bound and sent.codec == NEAR and self._trusted_for:
            self._trusted_for -= 1
            return
        if not is_cpu_bound and sent.codec != NEAR and self._times.is_slow:
            self._trusted_for = _REMEASURE_EVERY  # each try of a higher rate jams a slow line
        self._times.on_transfer(peer, nbytes, seconds, is_cpu_bound=is_cpu_bound)
        if sent.size < self._size:  # or parts would go on until some peer is picked a second time
            self._latest_budget = max(self._latest_budget, self.budget_bytes(peer, 0.0))
        if is_cpu_bound and sent.codec == "float32":
            link.headroom = _HEADROOM
        elif link.headroom:
            link.headroom -= 1

    # --- what to tell peers ---------------------------------------------------------------------

    def on_initiated(self, now: float) -> None:
        """This node began an exchange or a pull."""
        self._initiated_at = now

    def claimed_bandwidth(self, now: float, *, is_paused: bool) -> int:
        """The bytes per second of a slow line, else 0.

        Peers leave the exchanges to a slow node, so it says so only while it starts some.
        """
        if not self._times.is_slow or is_paused or now - self._initiated_at > _CLAIM_S:
            return 0
        return math.ceil(self._times.bandwidth)

    # --- how long to wait -----------------------------------------------------------------------

    def timeout_s(self, peer: str, nbytes: int) -> float:
        """Return the timeout of a request that moves a payload of `nbytes` each way."""
        config = self._config
        longest = config.exchange_timeout_s + 2 * nbytes / self._limits.body_min_bytes_per_s
        longest = min(longest, config.dedup_window_s)
        usual = self._times.timeout_s(peer, whole=nbytes > 0)
        link = self._times.known(peer)
        # a rate that was raised for busy processors does not allow for them
        busy_s = 2 * _CPU_MARGIN * self._cpu_s(link, "float32", nbytes // 4) if nbytes else 0.0
        if usual == 0:
            first = _FIRST_TIMEOUT_S + 2 * nbytes / _FIRST_RATE_BYTES_PER_S
            return min(first * 2.0 ** self._times.of(peer).whole.misses + busy_s, longest)
        if nbytes:  # parts vary in size
            usual = max(usual, self._transfer_timeout_s(peer, nbytes) + busy_s)
        return min(max(usual, _TIMEOUT_MIN_S), longest)

    def _transfer_timeout_s(self, peer: str, nbytes: int) -> float:
        """Four round trips at the lowest recent rate, and more if giving up would waste much."""
        times = self._times
        rate = max(min((times.rate(peer), *times.of(peer).rates)), _LEAST_RATE_BYTES_PER_S)
        if nbytes <= LARGE_BYTES and not (self._is_untried and self._may_jam()):
            return 8 * nbytes / rate
        rate = rate if rate < math.inf else _FIRST_RATE_BYTES_PER_S
        return _FIRST_TIMEOUT_S + 8 * nbytes / rate
