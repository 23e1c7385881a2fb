"""Status gossip: versions, bounds, the shared clock and swarm-wide statistics."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.exchange.mixing import consensus_distance as exact_distance
from p2pfl.core.replication.status import StatusGossip, consensus_distance, summary
from p2pfl.core.wire import Value, pack_values
from p2pfl.core.wire.messages import NodeStatus


def node(place: int) -> str:
    return f"{place:08x}"


def status(of: int, version: int = 1, ago_s: float = 0.0, **values: Value) -> NodeStatus:
    return NodeStatus(node(of), 1, version, ago_s, pack_values(values))


def gossip(place: int = 99, *, max_forwarded: int = 4, limit: int = 100) -> StatusGossip:
    """The table of a node for which every id except 666 is live."""
    return StatusGossip(
        node(place),
        1,
        max_forwarded=max_forwarded,
        limit=limit,
        is_live=lambda other: other != node(666),
    )


def known(table: StatusGossip) -> dict[str, Mapping[str, Value]]:
    return {one.status.node: one.values for one in table.others()}


def test_a_status_reaches_all_nodes_with_its_age_and_unknown_keys() -> None:
    rng, tables = np.random.default_rng(1), [gossip(place) for place in range(30)]
    tables[0].write({"favourite_colour": "green"}, 0.0)
    for second in range(1, 15):
        for table in tables:
            to = int(rng.integers(30))
            tables[to].receive(table.piggyback(node(to), float(second)), float(second))
    for table in tables[1:]:
        (found,) = table.others()
        assert found.values["favourite_colour"] == "green"
        assert found.written_at == 0.0
        # forwarded four times by each and no more
        assert table.piggyback(node(0), 20.0) == ()


def test_the_own_status_is_sent_first_then_the_most_recently_received() -> None:
    table = gossip(max_forwarded=2)
    assert table.is_due(0.0)
    table.write({}, 0.0)
    assert (table.is_due(0.9), table.is_due(1.0)) == (False, True)
    for place in range(5):
        table.receive((status(place),), 1.0)
    sent = [[one.node for one in table.piggyback(node(4), 2.0)] for _ in range(3)]
    assert sent == [[node(99), node(3), node(2)], [node(99), node(1), node(0)], sent[0]]
    assert [one.node for one in table.piggyback(node(4), 2.0, brief=True)] == [node(99), node(1)]


def test_a_status_that_is_old_our_own_or_of_a_dead_node_is_ignored() -> None:
    table = gossip()
    table.receive((status(1, 5, age=5), status(99, 9), status(666)), 1.0)
    table.receive((status(1, 4, age=4),), 2.0)
    assert [one["age"] for one in known(table).values()] == [5]


def test_a_forgery_lasts_no_longer_than_it_is_repeated() -> None:
    table = gossip()
    table.receive((replace(status(1, 2**62, accuracy=0.0), incarnation=2**62),), 0.0)
    table.receive((status(1, 7, accuracy=0.9),), 9.0)
    assert known(table)[node(1)]["accuracy"] == 0.0
    table.receive((status(1, 8, accuracy=0.9),), 10.0)
    assert known(table)[node(1)]["accuracy"] == 0.9


def test_a_full_table_evicts_the_least_recently_updated_node() -> None:
    table = gossip(limit=3)
    for place in (0, 1, 2, 0, 3, 4):
        table.receive((status(place, version=place + len(known(table))),), 0.0)
    assert set(known(table)) == {node(0), node(3), node(4)}


def test_the_shared_clock_follows_the_most_advanced_plausible_clock() -> None:
    ahead, behind, table = gossip(1), gossip(2), gossip(3)
    ahead.write({}, 5000.0)
    behind.receive(ahead.piggyback(node(2), 5002.0), 12.0)  # this device was started later
    assert behind.shared_clock(13.0) == pytest.approx(5003.0)
    behind.write({}, 14.0)
    ahead.receive(behind.piggyback(node(1), 14.0), 5004.0)
    assert ahead.shared_clock(5004.0) == 5004.0
    table.receive((status(5, clock_ms=2**62), status(6, ago_s=1e99, clock_ms=1)), 7.0)
    assert table.shared_clock(7.0) == 7.0


def test_the_summary_aggregates_all_statuses() -> None:
    accuracy = [0.9, 0.05, 0.1, *np.linspace(0.5, 0.99, 17)]
    states: list[dict[str, Value]] = [{"accuracy": each, "loss": 2.0} for each in accuracy]
    found = summary([*states, {"accuracy": None}, {"accuracy": "high", "loss": 5.0}])
    assert found["count"] == 22
    assert found["reporting"] == pytest.approx(20 / 22)
    assert found["mean_accuracy"] == pytest.approx(np.mean(accuracy))
    assert found["worst_tenth_accuracy"] == pytest.approx(0.075)
    assert found["mean_loss"] == pytest.approx(45 / 21)
    assert found["histogram"]["edges"] == [place / 20 for place in range(21)]
    assert found["histogram"]["share"] == pytest.approx(np.histogram(accuracy, 20, (0, 1))[0] / 20)
    nothing = summary([{}])
    assert (nothing["count"], nothing["reporting"], nothing["mean_accuracy"]) == (1, 0.0, None)


def test_sketches_of_different_moments_are_never_compared() -> None:
    rng = np.random.default_rng(2)
    models = rng.normal(size=(40, 32)).astype(np.float32)
    states = [
        {"moment": place % 2, "sketch": (model + 1000.0 * (place % 2)).tolist()}
        for place, model in enumerate(models)
    ]
    assert consensus_distance(states) == pytest.approx(exact_distance(models), rel=0.02)
    assert consensus_distance(states[:2]) is None
    assert consensus_distance(states[:1]) == 0.0
    broken = [{"moment": 1, "sketch": [1.0]}, {"moment": 1, "sketch": ["x"] * 32}, {"moment": 1.5}]
    assert consensus_distance([*states, *broken]) == consensus_distance(states)


def test_the_nodes_of_one_process_parse_a_state_once() -> None:
    first, second = gossip(98), gossip(99)
    for table in (first, second):
        table.receive([status(1, loss=0.5)], 0.0)
    assert first.values_of(node(1)) == {"loss": 0.5}
    assert first.values_of(node(1)) is second.values_of(node(1))
