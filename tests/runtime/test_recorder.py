"""A node's counters."""

from __future__ import annotations

import math

from p2pfl.core.events import STALENESS_EDGES
from p2pfl.runtime.recorder import Counters


def test_only_exchanges_that_moved_something_enter_the_means():
    counters = Counters(limit=4)
    counters.exchange("initiator", "flow", 2.0, 10.0)
    counters.exchange("initiator", "busy", 9.0, None)
    assert (counters.staleness, counters.distance) == (2.0, 10.0)
    counters.exchange("responder", "flow", 3.0, 20.0)
    assert (counters.staleness, counters.distance) == (2.2, 12.0)


def test_a_distance_that_overflowed_does_not_spoil_the_mean_for_ever():
    counters = Counters(limit=4)
    counters.exchange("responder", "flow", 1.0, 5.0)
    counters.exchange("responder", "flow", 1.0, math.inf)
    counters.exchange("responder", "flow", 1.0, math.nan)
    assert counters.distance == 5.0
    assert counters.responder["flow"] == 3


def test_exchanges_are_counted_by_their_staleness_in_bins_whose_last_is_open():
    assert list(STALENESS_EDGES) == sorted(STALENESS_EDGES)
    counters = Counters(limit=4)
    for staleness in (0.0, 0.2, 0.25, 0.9, 1.0, 31.9, 32.0, 1e9, math.inf):
        counters.exchange("responder", "flow", staleness, 1.0)
    counters.exchange("initiator", "busy", 0.3, None)
    counters.exchange("initiator", "flow", 0.3, math.nan)
    assert counters.staleness_counts == [2, 1, 1, 1, 0, 0, 0, 1, 3]
    assert len(counters.staleness_counts) == len(STALENESS_EDGES) - 1


def test_peers_beyond_the_limit_share_one_entry():
    counters = Counters(limit=3)
    for k in range(1000):
        counters.count_peer_fault(f"stranger {k}", "rate")
    assert len(counters.by_peer) == 4
    assert counters.by_peer["others"] == {"rate": 997}
    counters.count_peer_fault("stranger 0", "rate")
    assert counters.by_peer["stranger 0"] == {"rate": 2}


def test_fault_reasons_per_peer_are_bounded():
    counters = Counters(limit=3)
    for k in range(1000):
        counters.count_peer_fault("a", f"version is {k}, expected 1")
    assert len(counters.by_peer["a"]) <= 40
    assert sum(counters.by_peer["a"].values()) == 1000
    counters.count_peer_fault("a", "version is 0, expected 1")
    assert counters.by_peer["a"]["version is 0, expected 1"] == 2
