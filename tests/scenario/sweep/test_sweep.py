"""Sweep grids, their folders, and the tables and plots of synthetic results."""

from __future__ import annotations

import csv
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from matplotlib.image import imread

from p2pfl.errors import ConfigError
from p2pfl.scenario.sweep.sweep import (
    Run,
    Sweep,
    lock_folder,
    parse_axis,
    plan_sweep,
    read_summaries,
)
from p2pfl.scenario.sweep.sweep_table import (
    Estimate,
    as_json,
    draw,
    estimate,
    main_figures,
    markdown,
    rows,
    write,
)

SCENARIO = """
description = "a ring"
nodes = 8
seed = 3
task = "averaging"
topology = "ring"
[duration]
cycles = 20
[expect]
consensus_distance = "<= 0.5"
stall_s = "<= 3"
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "ring.toml"
    path.write_text(SCENARIO, encoding="utf-8")
    return path


def grid(file: Path, *over: str, seeds: int = 2, changes: Sequence[str] = ()) -> Sweep:
    return plan_sweep(str(file), over, changes, seeds)


def fake_summary(
    run: Run, distance: float | str | None = 0.1, *, ok: bool = True
) -> dict[str, Any]:
    return {
        "ok": ok,
        "figures": {"consensus_distance": distance, "stall_s": 1.0 + run.seed, "recovery_s": None},
        "wall_s": 0.5,
        "event_hash": "ab",
    }


# --- the grid -----------------------------------------------------------------------------------


def test_the_grid_is_a_product_of_its_axes_and_runs_seed_by_seed(file: Path) -> None:
    sweep = grid(file, "nodes=4,8", "gossip.codec=float32,int8")
    assert [str(cell) for cell in sweep.cells] == [
        "nodes=4 gossip.codec=float32",
        "nodes=4 gossip.codec=int8",
        "nodes=8 gossip.codec=float32",
        "nodes=8 gossip.codec=int8",
    ]
    assert [run.seed for run in sweep.runs] == [3] * 4 + [4] * 4
    assert [run.cell for run in sweep.runs] == [*sweep.cells, *sweep.cells]
    last = sweep.cells[-1].scenario
    assert (last.nodes, last.node.gossip.codec) == (8, "int8")


def test_a_run_says_the_command_that_reproduces_it(file: Path) -> None:
    run = grid(file, "nodes=4,8", changes=["task.size=7"]).runs[-1]
    assert run.command == f"p2pfl run {file} --seed 4 --set task.size=7 --set nodes=8"


def test_ids_are_folder_names_and_no_two_are_equal(file: Path) -> None:
    sweep = grid(file, "topology=ring,random-2", "task.name=iid,IID,a/b,a:b", seeds=3)
    ids = [run.id.lower() for run in sweep.runs]
    assert len(set(ids)) == len(ids) == 24
    assert not any(set(one) & set("/\\: ") for one in ids)


def test_a_comma_in_brackets_or_quotes_separates_nothing() -> None:
    assert parse_axis("compute.factors=[1, 2],[3]").values == ([1, 2], [3])
    assert parse_axis("k='a,b',c").values == ("a,b", "c")
    assert parse_axis("churn.offline = 0, 0.5").values == (0, 0.5)


@pytest.mark.parametrize(
    ("over", "sentence"),
    [
        (["topologie=ring"], "--over topologie=ring: .*unknown key 'topologie', did you mean"),
        (["gossip.codek=int8"], r"unknown key 'node\.gossip\.codek', did you mean 'codec'"),
        (["nodes=4,many"], "--over nodes=many: .*'nodes' is 'many'"),
        (["nodes"], "--over nodes: expected KEY=VALUE,VALUE"),
        (["nodes=4,,8"], "expected KEY=VALUE,VALUE"),
        (["nodes=4,8,4"], "4 is listed twice"),
        (["nodes=4", "nodes=8"], "--over nodes is given twice"),
        (["task.size=4"], "'task.size' is in --over and in --set"),
        (["seed=1,2"], "give --seeds N"),
    ],
)
def test_a_mistaken_axis_is_named(file: Path, over: list[str], sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        plan_sweep(str(file), over, ["task.size=5"])
    with pytest.raises(ConfigError, match=r"^(?!.*--over).*unknown key 'tsk'"):
        plan_sweep(str(file), over[:0], ["tsk=1"])


# --- what is run again --------------------------------------------------------------------------


def test_description_axis_order_and_more_seeds_keep_run_ids(file: Path) -> None:
    one = grid(file, "nodes=4,8")
    file.write_text(SCENARIO.replace("a ring", "another text"), encoding="utf-8")
    other = grid(file, "nodes=8,4", seeds=9, changes=['topology="ring"'])
    assert one.digest == other.digest
    assert {run.id for run in one.runs} < {run.id for run in other.runs}


def test_a_changed_scenario_or_input_file_changes_run_ids(file: Path) -> None:
    trace = file.parent / "steps.csv"
    changes = ["compute.distribution=trace", "compute.trace=steps.csv"]
    found = [grid(file, changes=["task.size=7"])]
    for text in ("step_s\n0.1\n", "step_s\n0.2\n"):
        trace.write_text(text, encoding="utf-8")
        found.append(grid(file, changes=changes))
    file.write_text(SCENARIO.replace("0.5", "0.4"), encoding="utf-8")
    found.append(grid(file, changes=changes))
    assert len({sweep.digest for sweep in found}) == 4
    assert len({sweep.runs[0].id for sweep in found}) == 4


def test_a_summary_that_is_damaged_is_none(file: Path) -> None:
    (run, *_) = grid(file).runs
    summary = file.parent / "runs" / run.id / "summary.json"
    summary.parent.mkdir(parents=True)
    for text in ('{"figures": {"mean', "[1]", "[" * 10**5):
        summary.write_text(text)
        assert read_summaries(file.parent, [run]) == {}
    summary.write_text('{"figures": {}}')
    assert list(read_summaries(file.parent, [run])) == [run.id]


def test_an_unrelated_or_locked_folder_is_refused(file: Path) -> None:
    with (
        pytest.raises(ConfigError, match="is not empty and holds no sweep"),
        lock_folder(file.parent),
    ):
        pass
    assert [one.name for one in file.parent.iterdir()] == ["ring.toml"]
    path = file.parent / "out"
    with (
        lock_folder(path),
        pytest.raises(ConfigError, match="another sweep is running in"),
        lock_folder(path),
    ):
        pass
    with lock_folder(path):
        pass


# --- means and intervals ------------------------------------------------------------------------


def test_confidence_intervals_match_the_t_table() -> None:
    found = estimate([5.0, 6.0, 7.0, 8.0, 9.0])
    # 2.7764 · 1.5811 / √5, by the table of the NIST/SEMATECH e-Handbook, 1.3.6.7.2
    assert (found.mean, found.half) == (7.0, pytest.approx(1.9632, abs=1e-4))
    assert estimate([4.0]).half is None
    assert estimate([4.0, 4.0]).half == 0.0
    assert (estimate([4.0, math.inf]).mean, estimate([4.0, math.inf]).half) == (math.inf, None)


@pytest.mark.parametrize(
    ("mean", "half", "text"),
    [
        (0.95312, 0.00412, "0.9531 ±0.0041"),
        (0.95312, None, "0.9531"),
        (0.5, 0.0, "0.5"),
        (44620.7, 983.8, "44,621 ±984"),
        (1.234e-6, 2.1e-8, "1.234e-06 ±2.1e-08"),
        (math.inf, None, "inf"),
    ],
)
def test_a_figure_has_four_digits_and_its_interval_two(
    mean: float, half: float | None, text: str
) -> None:
    assert str(Estimate((mean,), mean, half)) == text


# --- tables -------------------------------------------------------------------------------------


def test_a_row_counts_runs_and_omits_unmeasured_figures(file: Path) -> None:
    sweep = grid(file, "nodes=4,8", seeds=4)
    runs = [run for run in sweep.runs if run.cell is sweep.cells[0]]
    done = {
        runs[0].id: fake_summary(runs[0], 0.1),
        runs[1].id: fake_summary(runs[1], None, ok=False),
        runs[2].id: fake_summary(runs[2], 0.3),
    }
    first, second = rows(sweep, done, [runs[3].id])
    assert (first.runs, first.failed, first.held, first.held_share) == (3, 1, 2, 2 / 3)
    assert first.figures["consensus_distance"].values == (0.1, 0.3)
    assert first.text("consensus_distance").endswith("(n=2)")
    assert "recovery_s" not in first.figures
    assert (second.runs, second.held_share, dict(second.figures)) == (0, None, {})
    assert second.text("consensus_distance") == "-"


def test_a_run_that_never_recovered_is_not_forgotten_in_the_mean(file: Path) -> None:
    sweep = grid(file)
    done = {
        run.id: {**fake_summary(run), "figures": {"recovery_s": value}}
        for run, value in zip(sweep.runs, (2.0, "inf"), strict=True)
    }
    found = rows(sweep, done)
    assert found[0].figures["recovery_s"].mean == math.inf
    assert as_json(found)[0]["figures"]["recovery_s"] == {"mean": "inf", "ci95": None, "n": 2}


def test_main_figures_are_the_expected_ones_or_the_defaults(file: Path) -> None:
    bare = SCENARIO.partition("[expect]")[0]
    for text, names in (
        (SCENARIO, ["consensus_distance", "stall_s"]),
        (bare, ["consensus_distance"]),
    ):
        file.write_text(text, encoding="utf-8")
        sweep = grid(file)
        assert (
            main_figures(sweep, rows(sweep, {run.id: fake_summary(run) for run in sweep.runs}))
            == names
        )


@pytest.mark.slow
def test_tables_have_a_line_for_every_cell_and_every_run_that_was_tried(file: Path) -> None:
    sweep = grid(file, "nodes=4,8")
    done = {run.id: fake_summary(run) for run in sweep.runs[1:]}
    failed = {sweep.runs[0].id: "oh no"}
    found = write(sweep, done, failed, file.parent)
    cells, runs = (
        list(csv.DictReader((file.parent / name).read_text().splitlines()))
        for name in ("table.csv", "runs.csv")
    )
    assert [(one["nodes"], one["runs"], one["failed"]) for one in cells] == [
        ("4", "1", "1"),
        ("8", "2", "0"),
    ]
    assert (cells[1]["stall_s"], cells[1]["stall_s_n"]) == ("4.5", "2")
    assert [one["state"] for one in runs] == ["failed", "done", "done", "done"]
    assert (runs[0]["error"], runs[0]["held"], runs[1]["held"]) == ("oh no", "", "True")
    text = markdown(sweep, found)
    assert "| nodes | runs | held | mean consensus distance (<= 0.5) |" in text
    assert "| 4 | 1 (1 failed) | 1/1 | 0.1 | 5 |" in text


# --- the picture --------------------------------------------------------------------------------


@pytest.mark.ci_cases("over2")
@pytest.mark.slow
@pytest.mark.parametrize(
    "over",
    [
        [],
        ["nodes=4,64"],
        ["gossip.codec=float32,int8", "network.loss_probability=0,0.1,0.2", "nodes=4,8"],
    ],
)
def test_whatever_the_axes_there_is_a_picture(file: Path, over: list[str]) -> None:
    sweep = grid(file, *over, seeds=3)
    done = {
        run.id: fake_summary(run, 10.0 ** (place % 4 - 2))
        for place, run in enumerate(sweep.runs[:-1])
    }
    path = file.parent / "picture.png"
    draw(sweep, rows(sweep, done), path)
    assert imread(path).std() > 0.01
    draw(sweep, rows(sweep, {}), path)
    assert imread(path).std() > 0


def test_results_of_a_swarm_that_never_rests_are_not_reused_for_one_that_does(file: Path) -> None:
    assert grid(file, changes=["train.rest_s=120"]).digest != grid(file).digest


def test_an_edge_list_may_be_longer_than_a_file_name(file: Path) -> None:
    links = ",".join(f"n01--n{other:02}" for other in range(2, 41))
    assert grid(file, changes=["nodes=40", f"topology=edges:{links}"]).runs
