"""The event log: its hash, its file, and detection of divergence."""

from __future__ import annotations

import gzip
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest

from p2pfl.core.events import Cycle, Evaluated, Event, Exchanged, Fault, MemberChanged
from p2pfl.errors import ConfigError
from p2pfl.scenario.replay import LOG, Diverged, EventLog, read
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.scenario.spec import Scenario

CYCLE = Cycle(at=1.0, cycle=1, steps=5, age=5, own_steps=5, loss=0.5, seconds=0.1)
EVENTS: list[tuple[int, int, Event]] = [
    (1_000_000_000, 0, CYCLE),
    (1_500_000_000, 1, MemberChanged(1.5, "ab", "alive", 1, "met")),
    (2_000_000_000, 0, Exchanged(2.0, "ab", "initiator", "flow", 0.5, 1.0, 3.25, 40, 40, 0.01)),
    (2_000_000_001, 1, Fault(2.0, "training", "loss is nan")),
    (3_000_000_000, 1, Evaluated(3.0, 2, 10, 0.25, 0.75, 100, {"f1": 0.5, "auc": 0.75})),
]


def filled(log: EventLog, entries: list[tuple[int, int, Event]] = EVENTS) -> EventLog:
    for ns, place, event in entries:
        log.add(ns, place, event)
    return log


def changed(index: int, **changes: Any) -> list[tuple[int, int, Event]]:
    ns, place, event = EVENTS[index]
    return [*EVENTS[:index], (ns, place, replace(event, **changes)), *EVENTS[index + 1 :]]


@pytest.mark.parametrize(
    ("other", "is_same"),
    [
        (EVENTS, True),
        (changed(4, at=99.0, metrics={"auc": np.float64(0.75), "f1": 0.5}), True),
        (EVENTS[:-1], False),
        ([EVENTS[1], EVENTS[0], *EVENTS[2:]], False),
        ([(1_000_000_001, *EVENTS[0][1:]), *EVENTS[1:]], False),
        ([(EVENTS[0][0], 2, EVENTS[0][2]), *EVENTS[1:]], False),
        (changed(0, loss=np.nextafter(0.5, 1)), False),
        (changed(4, metrics={"f1": 0.5, "auc": 0.76}), False),
        ([], False),
    ],
)
def test_the_hash_covers_everything_but_a_nodes_own_clock(
    other: list[tuple[int, int, Event]], is_same: bool
) -> None:
    assert (filled(EventLog(), other).digest() == filled(EventLog()).digest()) is is_same


def _written(folder: Path, entries: list[tuple[int, int, Event]] = EVENTS) -> Path:
    path = folder / LOG
    filled(EventLog(path), entries).close()
    return path


def test_a_log_round_trips(tmp_path: Path) -> None:
    found = list(read(_written(tmp_path)))
    assert [(one.ns, one.place) for one in found] == [(ns, place) for ns, place, _ in EVENTS]
    assert [one.kind for one in found] == [
        "cycle",
        "member-changed",
        "exchanged",
        "fault",
        "evaluated",
    ]
    assert str(found[3]) == ("2.000000001 s, node 2: fault kind='training', detail='loss is nan'")


def replayed(path: Path, entries: list[tuple[int, int, Event]]) -> None:
    filled(EventLog(recorded=read(path)), entries).close()


def test_the_first_difference_is_named_with_what_was_recorded(tmp_path: Path) -> None:
    path = _written(tmp_path)
    with pytest.raises(Diverged) as found:
        replayed(path, changed(2, outcome="busy"))
    text = str(found.value)
    assert text.startswith("event 3 differs: 2.000000000 s, node 1: exchanged peer='ab'")
    assert "outcome='busy'" in text
    assert "recorded was 2.000000000 s, node 1: exchanged" in text
    assert "outcome='flow'" in text


def test_an_extra_or_missing_event_is_a_divergence(tmp_path: Path) -> None:
    path = _written(tmp_path)
    with pytest.raises(Diverged, match=r"event 6 differs: .*; the record ends before it"):
        replayed(path, [*EVENTS, (4_000_000_000, 0, CYCLE)])
    with pytest.raises(Diverged, match=r"event 5 is missing; recorded was 3.000000000 s, node 2"):
        replayed(path, EVENTS[:-1])


def test_the_hidden_loss_of_a_private_node_is_no_difference(tmp_path: Path) -> None:
    entries = changed(0, loss=np.nan)
    replayed(_written(tmp_path, entries), entries)


@pytest.mark.slow
def test_a_difference_ends_the_simulation_and_is_not_logged_as_a_bug(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    values, shown = {"nodes": 3, "task": "averaging", "duration": {"seconds": 2}}, []
    simulate(Scenario(**values), events=tmp_path / LOG)
    faster = Scenario(**values, network={"latency_s": 0.001})
    with pytest.raises(Diverged, match="member-changed"):
        simulate(faster, shown.append, recorded=read(tmp_path / LOG))
    assert shown[-1].seconds < 1
    assert caplog.messages == []


def _items(*items: Any) -> bytes:
    packed = b"".join(msgpack.packb(item) for item in items)
    return gzip.compress(packed, mtime=0)  # test names must not depend on the second


@pytest.mark.parametrize(
    "data",
    [
        b"no gzip at all",
        _items("a string"),
        _items([1, 2, "cycle"]),
        _items(["x", 2, "cycle", []]),
        gzip.compress(b"\xc1\xc1", mtime=0),
    ],
)
def test_an_invalid_log_is_a_clear_error(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / LOG
    with pytest.raises(ConfigError, match="the run was made with --no-events"):
        list(read(path))
    path.write_bytes(data)
    with pytest.raises(ConfigError, match="cannot be read"):
        list(read(path))


@pytest.mark.parametrize("share", [0.1, 0.9, 0.99])
def test_a_truncated_log_is_detected_even_in_valid_gzip(tmp_path: Path, share: float) -> None:
    path = _written(tmp_path, EVENTS * 500)
    data, raw = path.read_bytes(), gzip.decompress(path.read_bytes())
    for broken in (data[: int(share * len(data))], gzip.compress(raw[:-3])):
        path.write_bytes(broken)
        with pytest.raises(ConfigError, match="cannot be read"):
            list(read(path))
