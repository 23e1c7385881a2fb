"""The choice of codec where processors are busy, against a model of a link and its two ends."""

import math
import struct

import numpy as np
import pytest

from p2pfl.config import GossipConfig, LimitsConfig
from p2pfl.core.codecs import LOW_RANK, Encoded, round_trip_nbytes
from p2pfl.core.links.cpu_load import Load, LoadMeter, claimed_load
from p2pfl.core.links.links import Basis, ExchangeChoice, PeerTimes, slow_bytes_per_s
from p2pfl.gossip.rules.links.link_policy import LinkPolicy

IDLE = Load(0.0, 1.0)
BUSY = Load(0.015, 8.0)
LOOPBACK = 2e9


class Link:
    def __init__(self, size, own=IDLE, peers=IDLE):
        self.size = size
        self.times = PeerTimes(8, slow_bytes_per_s(size))
        self.policy = LinkPolicy(size, self.times, GossipConfig(), LimitsConfig(), is_robust=False)
        self.policy.meter.load = own
        self.times.of("peer").load = peers
        self.loads = own, peers
        self.rng = np.random.default_rng(0)

    def exchanges(self, count, bytes_per_s):
        """Return the choices; the processors take from half to twice their usual time."""
        choices = []
        for _ in range(count):
            choices.append(choice := self.policy.commit("peer", 0.2, None))
            size = int(choice.share * self.size)
            seconds = sum(load.exchange_s(choice.codec, size) for load in self.loads)
            seconds *= 2 ** self.rng.uniform(-1, 1)
            seconds += round_trip_nbytes(choice.codec, size) / bytes_per_s
            self.policy.on_payload("peer", Encoded(choice.codec, size, np.empty(0)), seconds)
        return choices


@pytest.mark.parametrize("size", [100_000, 4_000_000])
@pytest.mark.parametrize("loads", [(BUSY, BUSY), (BUSY, IDLE), (IDLE, BUSY)])
def test_a_busy_processor_at_either_end_is_not_taken_for_a_slow_link(size, loads):
    link = Link(size, *loads)
    choices = link.exchanges(40, LOOPBACK)
    assert round_trip_nbytes(choices[0].codec, int(choices[0].share * size)) <= 1 << 18
    assert {choice.codec for choice in choices} == {"float32"}
    assert {choice.share for choice in choices[8:]} == {1}
    assert not link.times.is_slow


@pytest.mark.parametrize(("load", "stalled_s"), [(BUSY, 0.0), (Load(), 0.9)])
def test_a_first_exchange_of_low_rank_that_was_held_up_gives_the_link_no_rate(load, stalled_s):
    link = Link(20_000_000, load, load)
    link.times.of("peer").choice = ExchangeChoice(LOW_RANK, 1.0, Basis.LINK_RATE, 0.1, 12)
    link.policy.on_budgeted("peer", 150_000, 1.0, stalled_s)
    assert link.times.rate("peer") == math.inf
    assert link.policy.choose("peer", 0.2, None).codec == "float32"


def test_with_a_small_model_it_does_since_an_uncompressed_part_would_jam_a_thin_line():
    link = Link(100_000, BUSY, BUSY)
    link.policy.on_budgeted("peer", 10_000, 0.1, 0.0)
    assert link.policy.choose("peer", 0.2, None).codec == "near"


def test_a_node_claims_no_slow_line_for_a_transfer_that_busy_processors_explain():
    link = Link(20_000_000, BUSY, BUSY)
    link.policy.on_initiated(0.0)
    link.exchanges(1, LOOPBACK)
    assert link.times.rate("peer") < slow_bytes_per_s(link.size)
    assert link.policy.claimed_bandwidth(0.0, is_paused=False) == 0


@pytest.mark.parametrize(("bytes_per_s", "is_exact"), [(LOOPBACK, True), (1e6, False)])
def test_a_new_peer_gets_the_exact_model_once_one_link_has_proved_fast(bytes_per_s, is_exact):
    link = Link(100_000)
    link.exchanges(2, bytes_per_s)
    assert (link.policy.choose("other", 0.2, None)[:2] == ("float32", 1)) == is_exact


@pytest.mark.parametrize("latency_s", [0.0, 0.3])
def test_a_slow_link_is_compressed_after_one_small_trial(latency_s):
    link = Link(100_000)
    link.times.of("peer").latency_s = latency_s
    trial, second = link.exchanges(2, 50e3)
    assert round_trip_nbytes(trial.codec, int(trial.share * link.size)) <= 1 << 14
    assert second.codec == "near"


@pytest.mark.parametrize("load", [IDLE, BUSY])
def test_a_slow_link_is_compressed_however_busy_its_ends_are(load):
    link = Link(1_000_000, load, load)
    link.exchanges(10, LOOPBACK)
    assert {choice.codec for choice in link.exchanges(40, 125e3)[5:]} == {"near"}


@pytest.mark.parametrize("load", [IDLE, BUSY])
def test_the_time_of_a_codec_does_not_keep_a_link_slow_that_has_recovered(load):
    link = Link(4_000_000, load, load)
    link.exchanges(10, 125e3)
    assert link.exchanges(16, LOOPBACK)[-1][:2] == ("float32", 1)


def test_a_slow_processor_does_not_use_a_codec_that_takes_longer_than_it_saves():
    assert Link(4_000_000).exchanges(20, 2e6)[-1].codec == "near"
    choices = Link(4_000_000, IDLE, Load(0.0, 10.0)).exchanges(20, 2e6)
    assert "near" not in {choice.codec for choice in choices}


def test_a_rate_limit_is_spent_on_the_smallest_codec_though_bursts_hide_it():
    link = Link(1_000_000, Load(0.015, 1.0))
    link.times.of("peer").rate_limit = 1e6
    assert link.exchanges(10, LOOPBACK)[-1].codec == "near"


def test_one_late_timer_is_no_load_but_many_are():
    meter = LoadMeter()
    for late_s in (0.0005, 3600.0, 0.0):
        meter.on_timer(late_s)
    meter.on_encoded("near", 1 << 20, 0.0)
    assert meter.load.extensions() == {}
    for _ in range(20):
        meter.on_timer(0.021)
    assert claimed_load(meter.load.extensions()).delay_s == pytest.approx(0.02)


@pytest.mark.parametrize("value", [math.nan, math.inf, -1.0])
def test_a_claim_that_is_no_load_counts_as_none(value):
    assert claimed_load({"load": struct.pack("<ff", value, 1.0)}) == Load()
    assert claimed_load({"load": b"short"}) == Load()


def test_a_busy_processor_does_not_keep_jamming_a_slow_line():
    link = Link(10_000, BUSY, BUSY)
    codecs = [choice.codec for choice in link.exchanges(200, 50e3)]
    assert codecs[10:].count("near") > 0.85 * 190


def test_a_slow_processor_still_uses_int8_on_a_line_like_wifi():
    choices = Link(4_000_000, IDLE, Load(0.0, 4.0)).exchanges(20, 12e6)
    assert choices[-1].codec == "int8"


def test_one_cold_transfer_does_not_lengthen_the_cycles():
    policy = Link(2_000_000, Load(), Load()).policy
    policy.on_payload("peer", Encoded("float32", 33_000, np.empty(0)), 0.1)
    assert policy.choose("peer", 0.2, None).codec == "near"
    assert policy.shortest_cycle_s("peer", None) == 0
