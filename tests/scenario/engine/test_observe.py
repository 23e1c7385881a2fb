"""From events to counts, as they happen in the simulator and from journals of real nodes."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from p2pfl.core.events import OVERLOADED, Cycle, Event, Exchanged, Notice, Started
from p2pfl.core.topology import parse_rule
from p2pfl.scenario.engine.observe import Recorder, from_journals, topology_links
from p2pfl.scenario.trace import STALENESS_EDGES
from tests.scenario.journals import write_journal


class Timeline:
    """A recorder of two nodes, and a clock that the test sets."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.recorder = Recorder(2, lambda: round(self.seconds * 1e9))

    def at(self, seconds: float, place: int, event: Event) -> None:
        self.seconds = seconds
        self.recorder.record(place, event)


def cycle(steps: int = 5, seconds: float = 0.1) -> Cycle:
    return Cycle(0.0, 1, steps, 5, 5, 0.5, seconds)


def started() -> Started:
    return Started(0.0, "ab", "n1", "r", "0" * 16, "h:1", 1, 0, False)


def exchanged(role: str, outcome: str, staleness: float = 0.0) -> Exchanged:
    return Exchanged(0.0, "bb", role, outcome, staleness=staleness)


def test_initiated_exchanges_count_by_outcome_and_answered_ones_by_staleness() -> None:
    timeline = Timeline()
    for outcome in ("flow", "flow", "busy"):
        timeline.at(1, 0, exchanged("initiator", outcome, 50.0))
    for staleness in (0.0, 0.3, 1.0, 99.9, 100.0, 1e6):
        timeline.at(1, 1, exchanged("responder", "flow", staleness))
    timeline.at(1, 1, exchanged("responder", "busy"))
    assert timeline.recorder.outcomes == {"flow": 2, "busy": 1}
    found = {
        edge: int(n) for edge, n in zip(STALENESS_EDGES, timeline.recorder.staleness, strict=True)
    }
    assert {edge: count for edge, count in found.items() if count} == {
        0.0: 1,
        0.25: 1,
        1.0: 1,
        30.0: 1,
        100.0: 2,
    }


def test_a_stall_is_the_longest_pause_between_two_cycles_of_a_node_that_was_up() -> None:
    timeline = Timeline()
    timeline.at(0, 0, started())
    for second in (2.0, 3.0, 6.5, 7.0):
        timeline.at(second, 0, cycle())
    assert timeline.recorder.stalls[0] == pytest.approx(3.5)
    timeline.recorder.on_down(0)
    timeline.seconds = 60.0
    timeline.recorder.on_resume(0)
    timeline.at(61.0, 0, cycle())
    assert timeline.recorder.stalls[0] == pytest.approx(3.5)
    timeline.seconds = 71.0
    timeline.recorder.end()
    assert timeline.recorder.stalls[0] == pytest.approx(10.0), "it stopped training"
    assert np.isnan(timeline.recorder.stalls[1]), "it never came"
    assert timeline.recorder.cycles.tolist() == [5, 0]


def test_journals_of_all_incarnations_are_counted_within_the_run(tmp_path: Path) -> None:
    first = write_journal(
        tmp_path / "a.sqlite",
        (1.0, cycle(50)),  # before time began
        (11.0, cycle(20, 0.5)),
        (11.1, exchanged("initiator", "flow")),
        (11.2, exchanged("initiator", "timeout")),
        (11.3, exchanged("responder", "flow", 0.3)),
    )
    second = write_journal(
        tmp_path / "b.sqlite",
        (14.5, cycle(10, 0.25)),
        (15.1, exchanged("initiator", "flow")),
        (99.0, exchanged("initiator", "flow")),  # after its end
    )
    broken = tmp_path / "broken.sqlite"
    broken.write_bytes(b"no journal at all" * 100)
    journals = [first, tmp_path / "none.sqlite", broken, second]
    found = from_journals([(journals, [(10.2, 12.0), (14.0, 17.0)]), ([], [])], 10.0, 20.0)
    assert found.outcomes == {"flow": 2, "timeout": 1}
    assert found.staleness.sum() == 1
    assert (found.steps[0], found.training_s[0]) == (30, 0.75)
    assert found.stalls[0] == pytest.approx(2.5), "the time between incarnations is no stall"
    assert np.isnan(found.stalls[1])


def test_links_and_overload_of_the_start_count_and_those_of_an_earlier_run_do_not(tmp_path):
    overloaded, flow = Notice(0.0, OVERLOADED, ""), Exchanged(0.0, "ab", "initiator", "flow")
    journals = [
        write_journal(tmp_path / "a.sqlite", (5.0, started()), (6.0, Notice(0.0, "other", ""))),
        write_journal(tmp_path / "b.sqlite", (7.0, flow), (8.0, overloaded)),
        write_journal(tmp_path / "c.sqlite", (1.0, flow), (2.0, overloaded)),
    ]
    found = from_journals([([one], []) for one in journals], 10.0, 20.0, launched=4.0)
    assert (found.start_links, found.overloaded) == ({(0, 1)}, {1})
    assert not found.outcomes


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("ring", {(0, 1), (0, 3), (1, 2), (2, 3)}),
        ("full", {(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3)}),
    ],
)
def test_links_are_those_of_the_rule(text: str, expected: set[tuple[int, int]]) -> None:
    ids = dict(enumerate("abcd"))
    found = topology_links(
        parse_rule(text), ids, ("n1", "n2", "n3", "n4"), np.random.default_rng(0)
    )
    assert set(found) == expected


def test_a_random_rule_gives_one_sample_of_links() -> None:
    ids = {place: f"{place:04}" for place in range(2000)}
    names = tuple(f"n{place}" for place in ids)
    found = topology_links(parse_rule("random-2"), ids, names, np.random.default_rng(0))
    assert 3900 < len(found) <= 4000
    assert topology_links(parse_rule("ring"), ids, names, np.random.default_rng(0)) == ()
