"""Estimating a scenario from journals, and replaying it."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.config import GossipConfig, NodeConfig, TrainConfig
from p2pfl.core.events import Cycle, Evaluated, Exchanged
from p2pfl.errors import ConfigError, StateError
from p2pfl.scenario.engine.churn import step_times
from p2pfl.scenario.load import load
from p2pfl.scenario.record import Recording, estimate, read_journals, write_scenario
from p2pfl.scenario.spec import Scenario, resolve_names
from p2pfl.storage.identity import JOURNAL
from p2pfl.storage.journal import SqliteJournal
from tests.scenario.journals import BOOTED, VALUES, WALL, FakeNode, write_journal


def record(*nodes: FakeNode, config: NodeConfig = NodeConfig()) -> Recording:  # noqa: B008 (frozen)
    return estimate([node.journal for node in nodes], config=config)


def replayed(found: Recording, folder: Path, name: str = "replay", **options: bool) -> Scenario:
    path = write_scenario(
        found, folder, name, task="digits-numpy", partition="dirichlet:0.1", **options
    )
    return load(str(path))


def churn_actions(scenario: Scenario) -> list[tuple[float, str, int]]:
    """All churn actions, sorted by time."""
    found = []
    for event in scenario.churn.events:
        for what in ("kill", "stop", "start"):
            if (who := getattr(event, what)) is not None:
                for place in resolve_names(who, scenario.nodes):
                    if event.lost_state:
                        found.append((event.at, "wipe", place))
                    found.append((event.at, what, place))
    return sorted(found, key=lambda action: action[0])


# --- uptime --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("recorded", "expected"),
    [
        (FakeNode("b").runs(0, 10).runs(14, 40), [(10, "kill"), (14, "start")]),
        (FakeNode("b").runs(0, 10), [(10, "kill")]),
        (FakeNode("b").runs(0, 10, stops=True).runs(11, 40), [(8.5, "stop"), (11, "start")]),
        (
            FakeNode("b").runs(0, 15).runs(20, 40, resumed=False),
            [(15, "kill"), (20, "wipe"), (20, "start")],
        ),
        (
            FakeNode("b").runs(8, 20).runs(24, 40),
            [(8, "start"), (20, "kill"), (24, "start")],
        ),
        (FakeNode("b").runs(0.9, 40), []),
        (FakeNode("b").runs(0, 40, stops=True), []),
        (FakeNode("b").runs(0, 41.5, stops=True), []),
    ],
    ids=["crash", "death", "stop", "lost state", "late", "together", "end", "late end"],
)
def test_absences_become_churn_events(
    recorded: FakeNode, expected: list[tuple[float, str]], tmp_path: Path
) -> None:
    scenario = replayed(record(FakeNode("a").runs(0, 40, stops=True), recorded), tmp_path)
    assert scenario.duration.seconds == pytest.approx(40, abs=0.3)
    found = churn_actions(scenario)
    assert [what for _, what, _ in found] == [what for _, what in expected]
    assert [at for at, _, _ in found] == pytest.approx([at for at, _ in expected], abs=0.3)
    assert {node for _, _, node in found} <= {1}


@pytest.mark.parametrize("asleep", [False, True])
def test_a_silence_is_a_pause_and_counts_as_sleep_if_the_nodes_clock_stopped(
    asleep: bool, tmp_path: Path
) -> None:
    silent = FakeNode("b").runs(0, 40, silent=(10, 26), asleep=asleep)
    found = record(FakeNode("a").runs(0, 40), silent)
    (away,) = found.nodes[1].absences
    assert away.how == ("slept" if asleep else "frozen")
    assert found.nodes[1].up_s(found.seconds) == pytest.approx(24, abs=0.5)
    scenario = replayed(found, tmp_path)
    (fault,) = scenario.faults.events
    assert (fault.pause, fault.at, fault.until) == (
        ("n2",),
        pytest.approx(10, abs=0.3),
        pytest.approx(26, abs=0.3),
    )
    assert churn_actions(scenario) == []


@pytest.mark.parametrize(("end", "died"), [(55, False), (65, True)])
def test_a_slow_node_may_be_silent_for_ten_of_its_cycles(end: float, died: bool) -> None:
    found = record(FakeNode("a").runs(0, end), FakeNode("b", period_s=2.0).runs(0, 40))
    assert [away.how for away in found.nodes[1].absences] == ["crashed"] * died


@pytest.mark.parametrize(("end", "died"), [(728, False), (732, True)])
def test_a_long_running_node_may_have_unflushed_events(end: float, died: bool) -> None:
    nodes = FakeNode("a", period_s=2.0).runs(0, end), FakeNode("b", period_s=2.0).runs(0, 700)
    assert [away.how for away in record(*nodes).nodes[1].absences] == ["crashed"] * died


def test_first_steps_and_evaluations_may_take_long_and_are_no_silence() -> None:
    slow, tested = FakeNode("b").runs(20, 40), FakeNode("c").runs(0, 40)
    wall, start = slow.events[0]
    slow.events[0] = (wall - 15, replace(start, at=start.at - 15))
    tested.events = [
        timed for timed in tested.events if not any(at < timed[0] - WALL < at + 4 for at in (9, 19))
    ]
    for at in (9, 19):
        measured = Evaluated(WALL + at + 3.9 - BOOTED, 1, 1, 0.1, 0.9, 100)
        tested.events.append((WALL + at + 3.9, measured))
    found = record(FakeNode("a").runs(0, 40), slow, tested)
    assert [node.absences for node in found.nodes] == [[], [], []]


@pytest.mark.extended
@settings(max_examples=60)
@given(
    st.lists(
        st.lists(st.tuples(st.integers(4, 20), st.integers(4, 20), st.booleans()), max_size=4),
        min_size=1,
        max_size=4,
    ),
    st.lists(st.integers(0, 15), min_size=4, max_size=4),
)
def test_any_uptime_schedule_is_reproduced(
    plans: list[list[tuple[int, int, bool]]], begins: list[int]
) -> None:
    runs, nodes = [[(0.0, 200.0)]], [FakeNode("a").runs(0, 200)]
    for number, plan in enumerate(plans):
        node, at, of_node = (
            FakeNode(f"b{number}"),
            float(begins[number]),
            list[tuple[float, float]](),
        )
        for up, away, stops in plan:
            node.runs(at, at + up, stops=stops)
            of_node.append((at, at + up))
            at += up + away
        nodes.append(node.runs(at, 200))
        runs.append([*of_node, (at, 200.0)])
    with TemporaryDirectory() as folder:
        scenario = replayed(record(*nodes), Path(folder))
        actions = churn_actions(scenario)
    absent = resolve_names(scenario.churn.absent or (), scenario.nodes)  # type: ignore[arg-type]
    for place, of_node in enumerate(runs):
        up: dict[float, bool] = {0.0: place not in absent}
        up |= {at: what == "start" for at, what, whom in actions if whom == place}
        for begin, end in of_node:
            assert up[max(at for at in up if at <= (begin + end) / 2)]
        for begin, _ in of_node[1:]:
            assert not up[max(at for at in up if at <= begin - 0.1)]
        assert list(up.values()) == [n % 2 == (place in absent) for n in range(len(up))]


# --- devices and network -------------------------------------------------------------------------


def test_step_times_are_each_nodes_median_without_its_cold_cycle(tmp_path: Path) -> None:
    frozen = FakeNode("a", step_s=0.002).runs(0, 20, silent=(4, 9))
    scenario = replayed(record(frozen, FakeNode("b", step_s=0.05).runs(0, 20)), tmp_path)
    times = step_times(scenario.compute, scenario.names, np.random.default_rng(0))
    assert times == pytest.approx([0.002, 0.05], rel=1e-3)


@pytest.mark.parametrize("jitter", [0.05, 0.4])
def test_jitter_is_the_sigma_of_its_logarithm(jitter: float) -> None:
    nodes = [FakeNode("a", jitter=jitter), FakeNode("b", step_s=0.1, jitter=jitter, seed=1)]
    found = record(*(node.runs(0, 200) for node in nodes))
    assert found.tables["compute"]["jitter"] == pytest.approx(jitter, rel=0.15)


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        # 100 and 50 steps would fit into the default's cycle, and are bounded
        ([FakeNode("a", 0.001, 25, 0.3), FakeNode("b", 0.002, 25, 0.3)], (25, 0.1, 0.3)),
        ([FakeNode("a", 0.01, 20, 0.5), FakeNode("b", 0.05, 8, 0.5)], (20, 0.4, 0.5)),
        # nodes that never wait give no pause longer than a cycle
        ([FakeNode("a", 0.01, 5, 0.05)], (5, 0.1, 0.05)),
    ],
)
def test_cycle_settings_are_estimated(nodes: list[FakeNode], expected: tuple[float, ...]) -> None:
    train = record(*(node.runs(0, 20) for node in nodes)).tables["node"]["train"]
    found = (train["steps_max"], train["cycle_target_s"], train["cycle_min_s"])
    assert found == pytest.approx(expected, rel=0.01)


def test_cycles_that_a_peer_has_called_do_not_shorten_the_estimated_pace():
    node, began = FakeNode("a").runs(0, 0), 0.1
    for number in range(40):
        steps, period_s = (6, 0.06) if number % 2 else (8, 0.1)
        seconds = steps * node.step_s
        node.record(began + seconds, Cycle, number, steps, number, number, 0.1, seconds)
        began += period_s
    assert record(node).tables["node"]["train"]["cycle_min_s"] == pytest.approx(0.1)


@pytest.mark.parametrize("every", [2.0, 6.0])
def test_the_evaluation_interval_is_estimated(every: float) -> None:
    node = FakeNode("a").runs(0, 60)
    cycles = [timed for timed in node.events if isinstance(timed[1], Cycle)]
    for wall, event in cycles[:: round(every / node.period_s)]:
        measured = Evaluated(event.at + 0.01, event.cycle, event.age, 0.1, 0.9, 100)
        node.events.append((wall + 0.01, measured))
    train = record(node).tables["node"]["train"]
    assert every - node.period_s <= train["evaluate_every_s"] <= every


@pytest.mark.parametrize(
    ("nbytes", "codec"), [(4 * VALUES, "float32"), (2 * VALUES, "float16"), (2600, "int8")]
)
def test_the_codec_is_inferred_from_the_size_of_what_was_sent(nbytes: int, codec: str) -> None:
    a, b = FakeNode("a").runs(0, 20), FakeNode("b").runs(0, 20)
    a.record(5, Exchanged, b.id, "initiator", "flow", 0.5, 0, 1.0, nbytes, nbytes, 0.01)
    assert record(a, b).tables["node"]["gossip"] == {"codec": codec}
    unknown = [replace(node.journal, values=None) for node in (a, b)]
    assert "gossip" not in estimate(unknown).tables["node"]


def test_configured_values_are_not_estimated(tmp_path: Path) -> None:
    config = NodeConfig(
        topology="ring",
        checkpoint_every_s=3.0,
        train=TrainConfig(steps_max=99),
        gossip=GossipConfig(codec="int8"),
    )
    scenario = replayed(record(FakeNode("a").runs(0, 20), config=config), tmp_path)
    assert scenario.topology == "ring"
    assert scenario.node.checkpoint_every_s == 3.0
    assert scenario.node.train.steps_max == 99
    assert scenario.node.gossip.codec == "int8"
    assert scenario.node.train.cycle_min_s == pytest.approx(0.2)


def test_latency_is_half_a_fast_round_trip_and_distant_nodes_get_their_own(tmp_path: Path) -> None:
    a, b, c = FakeNode("a"), FakeNode("b"), FakeNode("c", trip_s=0.2)
    found = record(a.runs(0, 60, peer=b), b.runs(0, 60, peer=a), c.runs(0, 60, peer=a))
    network = replayed(found, tmp_path).network
    assert network.latency_s == pytest.approx(0.005, rel=0.2)
    (far,) = network.nodes
    assert far.who == ("n3",)
    assert far.latency_s == pytest.approx(0.1, rel=0.2)


def test_loss_is_of_each_message_not_of_the_exchange() -> None:
    a, b = FakeNode("a"), FakeNode("b")
    outcomes = ["flow"] * 81 + ["timeout"] * 19  # 1 - 0.9^2
    found = record(a.runs(0, 100, peer=b, outcomes=outcomes), b.runs(0, 100))
    assert found.tables["network"]["loss_probability"] == pytest.approx(0.1, rel=0.1)
    assert (found.nodes[0].losses, found.nodes[0].asked) == pytest.approx((95, 500), abs=3)


def test_timeouts_of_absent_frozen_or_unknown_peers_are_not_losses() -> None:
    a, dead, frozen = FakeNode("a"), FakeNode("b"), FakeNode("c")
    a.runs(0, 60, peer=dead)
    for at in (21, 23, 24.5):
        for peer in (dead.id, frozen.id, "f" * 32):
            a.record(at, Exchanged, peer, "initiator", "timeout", 0, 0, 0, 0, 9640, 1.0)
        a.record(at, Exchanged, dead.id, "initiator", "unreachable", 0, 0, 0, 0, 9640, 0.0)
    dead.runs(0, 20.5).runs(25, 60)
    frozen.runs(0, 60, silent=(20, 26))
    found = record(a, dead, frozen)
    assert found.tables["network"]["loss_probability"] == 0
    assert found.nodes[0].losses == 0


# --- which journals -------------------------------------------------------------------------------


def test_journals_are_found_in_folders_each_once_and_while_they_are_written(tmp_path: Path) -> None:
    made = [FakeNode(f"node-{number}").runs(0, 10) for number in (10, 9)]
    folders = [node.save(tmp_path / "run") for node in made]
    writing = SqliteJournal(folders[0] / JOURNAL)
    writing.record(Cycle(1.0, 1, 1, 1, 1, 0.5, 0.1))
    writing.flush()
    journals = read_journals([tmp_path, *folders, folders[0] / JOURNAL])
    writing.close()
    assert [node.label for node in journals] == ["node-10", "node-9"]
    found = estimate(journals, until=WALL + 10)
    assert {node.name: node.label for node in found.nodes} == {"n1": "node-9", "n2": "node-10"}
    assert len(found.nodes[0].cycles) == pytest.approx(49, abs=1)


def test_a_missing_or_invalid_journal_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="has no journal in it; give state directories"):
        read_journals([tmp_path])
    with pytest.raises(ConfigError, match="is not a folder"):
        read_journals([tmp_path / "none"])
    orphan = FakeNode("a")
    orphan.record(1, Cycle, 1, 1, 1, 1, 0.5, 0.1)
    path = orphan.save(tmp_path)
    with pytest.raises(ConfigError, match="none of 1 journal holds the start of a node"):
        read_journals([path])
    (path / JOURNAL).write_bytes(b"this is no database, it is a text of some length" * 100)
    with pytest.raises(StateError, match=r"a[/\\]journal.sqlite cannot be read"):
        read_journals([path])
    for name, wall in {"b": math.inf, "c": -1.0}.items():
        node = FakeNode(name).runs(0, 10)
        node.events[3] = (wall, node.events[3][1])
        with pytest.raises(StateError, match="is no time since 1970"):
            read_journals([node.save(tmp_path)])


def test_rows_that_a_journal_dropped_are_no_silence(tmp_path: Path) -> None:
    write_journal(tmp_path / JOURNAL, *FakeNode("a").runs(0, 60).events, rows=50)
    found = estimate(read_journals([tmp_path]))
    assert found.seconds == pytest.approx(10, abs=0.5)
    assert found.nodes[0].absences == []
    assert "complete only since" in found.notes[0]


def test_only_what_lies_between_from_and_until_is_recorded() -> None:
    nodes = FakeNode("a").runs(0, 100), FakeNode("b").runs(0, 20).runs(30, 60)
    journals = [node.journal for node in nodes]
    found = estimate(journals, since=WALL + 25, until=WALL + 50)
    assert (found.zero, found.seconds) == (WALL + 25, 25)
    assert "2 nodes had trained before" in found.notes[0]
    assert found.nodes[1].joined == pytest.approx(5)
    assert [node.absences for node in found.nodes] == [[], []]
    assert len(found.nodes[0].cycles) == pytest.approx(125, abs=2)
    with pytest.raises(ConfigError, match="less than 1 s to record"):
        estimate(journals, since=WALL + 500)


@pytest.mark.parametrize(
    ("nodes", "match"),
    [
        ([FakeNode("a").runs(0, 0.1), FakeNode("b").runs(2, 2.1)], "there is no training cycle"),
        ([FakeNode("a").runs(0, 0.5)], "less than 1 s to record"),
        ([FakeNode("a").runs(0, 9), FakeNode("b", swarm="x").runs(0, 9)], "nodes of 2 swarms"),
        ([FakeNode("a").runs(0, 9), FakeNode("b", layout="x").runs(0, 9)], "nodes of 2 models"),
        (
            [FakeNode("a").runs(0, 9), FakeNode("a").runs(0, 5)],
            "/state/a and /state/a are of the same",
        ),
    ],
)
def test_unusable_journals_are_a_clear_error(nodes: list[FakeNode], match: str) -> None:
    with pytest.raises(ConfigError, match=match):
        record(*nodes)


def test_gaps_missing_peers_and_earlier_training_are_noted() -> None:
    a = FakeNode("a", age=77).runs(0, 20, resumed=True, peer=FakeNode("stranger")).runs(5000, 5020)
    notes = "\n".join(record(a).notes)
    assert "no node wrote anything for 4,980 s until" in notes
    assert "1 peer without a journal here" in notes
    assert "1 node had trained before" in notes


# --- the files ------------------------------------------------------------------------------------


def test_every_table_cites_its_evidence(tmp_path: Path) -> None:
    a, b = FakeNode("a"), FakeNode("b")
    found = record(a.runs(0, 60, peer=b), b.runs(0, 30).runs(33, 60, peer=a))
    cycles, asked = sum(len(n.cycles) for n in found.nodes), sum(n.asked for n in found.nodes)
    replayed(found, tmp_path)
    text = (tmp_path / "replay.toml").read_text(encoding="utf-8")
    for line in (
        f"its spread: {cycles} training cycles of 2 nodes in 60 s\n[compute]\n",
        "2,410 values were sent in 9,640 bytes\n[node.train]\n",
        f"0 of {asked} exchanges timed out though the peer was up\n[network]\n",
        "# n2 = b in /state/b\n",
    ):
        assert line in text.replace("\n# ", " ").replace(" n2 =", "\n# n2 =")


def test_an_existing_file_or_an_invalid_name_is_refused(tmp_path: Path) -> None:
    found = record(FakeNode("a").runs(0, 30))
    with pytest.raises(ConfigError, match="name"):
        replayed(found, tmp_path, "../evil")
    assert list(tmp_path.iterdir()) == []
    replayed(found, tmp_path)
    with pytest.raises(ConfigError, match="exists; give another --name or --out, or --overwrite"):
        replayed(found, tmp_path)
    replayed(found, tmp_path, overwrite=True)


def test_node_and_swarm_names_cannot_inject_toml(tmp_path: Path) -> None:
    evil = 'x"\n[task]\nname = "/tmp/evil.py"\u2028'
    scenario = replayed(record(FakeNode(evil, swarm=evil).runs(0, 20)), tmp_path)
    assert scenario.task.name == "digits-numpy"
