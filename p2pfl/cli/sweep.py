"""`p2pfl sweep`: one scenario over a grid of values, with many seeds, many runs at a time."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import click

from p2pfl.cli.completion import scenarios
from p2pfl.cli.options import (
    INTERRUPTED,
    StopSignals,
    UserPath,
    allow_code,
    json_result_option,
    require_packages,
)
from p2pfl.cli.output import echo, make_console
from p2pfl.errors import ConfigError
from p2pfl.support.text import printable
from p2pfl.support.units import count_text

if TYPE_CHECKING:
    from rich.console import Console

    from p2pfl.scenario.sweep.sweep import Sweep
    from p2pfl.scenario.sweep.sweep_table import Row
    from p2pfl.scenario.sweep.workers import Summary

_FAILURES = 5
_A_WEEK_S = 7 * 24 * 3600.0
"""Window of the time estimate: long enough to cover all runs, not only the latest."""


@click.command(
    epilog="""\b
Examples:
  p2pfl sweep ring-16 --seeds 20
  p2pfl sweep ring-16 --seeds 20 --over nodes=16,64,256
  p2pfl sweep ring-16 --over nodes=16,64 --over gossip.codec=float32,int8
  p2pfl sweep ring-16 --over churn.offline=0,0.3,0.6 --set churn.mode=on-off
  p2pfl sweep ring-16 --over nodes=1000,4000 --ray 10.0.0.7:6379   with Ray
  p2pfl sweep ring-16 --json --quiet | jq .cells

\b
Files in DIR:
  sweep.png    a panel for every figure that has an expectation
  curves.png   figures over time, with bands over the seeds; also curves.csv
  table.csv    a row for every cell: each figure's mean, half interval and n
  table.md     the main figures, to be pasted
  runs.csv     a row for every run, with the command that reproduces it
"""
)
@click.argument("scenario", shell_complete=scenarios)
@click.option(
    "--seeds",
    type=click.IntRange(1, 10_000),
    default=5,
    show_default=True,
    help="Runs per cell, starting at the scenario's seed; more can be added later.",
)
@click.option(
    "--over",
    metavar="KEY=V,V,...",
    multiple=True,
    help="A key and the values it takes; repeat it to sweep all combinations.",
)
@click.option(
    "--set",
    "changes",
    metavar="KEY=VALUE",
    multiple=True,
    help="Change a key of the scenario, in all runs.",
)
@click.option(
    "--jobs",
    type=click.IntRange(1, 10_000),
    help="Runs at a time; default: one for every core, or all that Ray has room for.",
)
@click.option(
    "--ray",
    "address",
    metavar="ADDRESS",
    help="Run on this Ray cluster: HOST:PORT, ray://HOST:PORT or auto; local starts one here.",
)
@click.option(
    "--out",
    metavar="DIR",
    type=UserPath(file_okay=False, path_type=Path),
    help="Folder for all files; default: sweeps/NAME-DIGEST, which the same sweep reuses.",
)
@allow_code
@click.option("--reuse", is_flag=True, help="Keep finished runs even if their data have changed.")
@click.option("--strict", is_flag=True, help="Exit code 1 also if an expectation did not hold.")
@json_result_option
@click.option("--quiet", is_flag=True, help="Print neither progress nor table.")
def sweep(
    scenario: str,
    seeds: int,
    over: tuple[str, ...],
    changes: tuple[str, ...],
    jobs: int | None,
    address: str | None,
    out: Path | None,
    allow_code: bool,
    reuse: bool,
    strict: bool,
    as_json: bool,
    quiet: bool,
) -> None:
    """Run a scenario over a grid of values, with many seeds.

    SCENARIO is a file or a name. Each --over is an axis of the grid, each point of the grid is a
    cell, and all cells use the same seeds. The final table shows, per cell, each figure's mean and
    95% confidence interval, and how many runs met the expectations.

    Finished runs are kept until something that they read changes: repeat the command to resume an
    interrupted sweep and to retry failed runs. The exit code is 0 only if every run completed.
    """
    require_packages("a sweep", "loky", "matplotlib", "scipy")
    from p2pfl.scenario.sweep import sweep_curves, sweep_table
    from p2pfl.scenario.sweep.sweep import lock_folder, outdated, plan_sweep, version_of

    with redirect_stdout(sys.stderr):  # what the user's code prints is no part of the JSON
        plan = plan_sweep(scenario, over, changes, seeds, allow_code=allow_code)
    path = out if out is not None else Path("sweeps", f"{plan.name}-{plan.digest}")
    console = make_console(stderr=as_json, quiet=quiet)
    failed: dict[str, str] = {}
    try:
        with lock_folder(path):
            done = _finished_runs(plan, path, is_default=out is None)
            with redirect_stdout(sys.stderr):
                stale = {} if reuse else outdated(path, plan.runs, done)
            done = {name: summary for name, summary in done.items() if name not in stale}
            _print_plan(console, plan, path, len(done))
            for why, count in Counter(stale.values()).items():
                runs = count_text(count, "finished run")
                _print(console, f"{printable(why)}: computing {runs} again, which --reuse avoids")
            try:
                _run(console, plan, path, done, failed, jobs, address)
            except KeyboardInterrupt:
                _print(
                    console,
                    f"interrupted; {len(done)} of {len(plan.runs)} runs are kept in {path}, "
                    "the same command resumes the sweep",
                )
                sys.exit(INTERRUPTED)
            found = sweep_table.write(plan, done, failed, path)
            sweep_curves.write(plan, done, path)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error}; give another --out") from None
    _print_result(console, plan, found, failed, path)
    all_held = all(summary["ok"] for summary in done.values())
    if as_json:
        result = {
            "ok": not failed,
            "held": not failed and all_held,
            "name": plan.name,
            "folder": str(path),
            "command": plan.command,
            "runs": len(plan.runs),
            "seeds": list(plan.seeds),
            "over": {one.key: list(one.values) for one in plan.axes},
            "cells": sweep_table.as_json(found),
            "failed": failed,
            "versions": Counter(map(version_of, done.values())),
        }
        echo(json.dumps(result, allow_nan=False))
    sys.exit(1 if failed or (strict and not all_held) else 0)


def _finished_runs(plan: Sweep, path: Path, *, is_default: bool) -> dict[str, Summary]:
    """The summaries of the runs that need not be computed again, by id."""
    from p2pfl.scenario.sweep.sweep import read_runs_of_0_1, read_summaries

    done: dict[str, Summary] = {}
    # the default folder of 0.1 ends in another digest
    for folder in sorted(path.parent.glob(f"{plan.name}-*")) if is_default else [path]:
        done |= read_runs_of_0_1(folder, plan.runs)
    return done | read_summaries(path, plan.runs)


def _run(
    console: Console,
    plan: Sweep,
    path: Path,
    done: dict[str, Summary],
    failed: dict[str, str],
    jobs: int | None,
    address: str | None,
) -> None:
    """Execute the missing runs, print each outcome, and add it to `done` or `failed`."""
    from rich.progress import (
        BarColumn,
        Progress,
        TextColumn,
        TimeElapsedColumn,
        TimeRemainingColumn,
    )

    from p2pfl.scenario.sweep.sweep import execute_runs
    from p2pfl.scenario.sweep.workers import workers

    left = {run.id: run for run in plan.runs if run.id not in done}
    if not left:
        return
    bar = Progress(
        TextColumn("{task.completed}/{task.total} runs", style="bold"),
        TextColumn("{task.fields[lost]}", style="red"),
        BarColumn(bar_width=None, complete_style="cyan", finished_style="green"),
        TimeElapsedColumn(),
        TimeRemainingColumn(),
        console=console,
        expand=True,
        disable=not console.is_terminal,
        speed_estimate_period=_A_WEEK_S,
    )
    total = len(plan.runs)
    with StopSignals() as signals, workers(address, jobs) as ready, bar:
        signals.defer()
        if not console.is_terminal:
            _print(console, f"{len(left)} runs, {min(ready.jobs, len(left))} at a time")
        task = bar.add_task("", total=total, completed=len(done), lost="")
        for run, summary, reason in execute_runs(list(left.values()), ready, path, signals.check):
            del left[run.id]
            if summary is None:
                failed[run.id], how = reason, f"failed: {reason}"
            else:
                done[run.id] = summary
                how = f"{'held' if summary['ok'] else 'MISSED'}, {summary['wall_s']:.1f} s"
            ended, lost = total - len(left), f"{len(failed)} failed" if failed else ""
            bar.update(task, completed=ended, lost=lost)
            if summary is None or not console.is_terminal:
                index = f"{ended:{len(str(total))}d}/{total}"
                _print(console, f"{index}  {run}: {how}")


# --- output ---------------------------------------------------------------------------------------


def _print(console: Console, text: str) -> None:
    console.print(text, markup=False, soft_wrap=True)


def _print_plan(console: Console, plan: Sweep, path: Path, done: int) -> None:
    from rich.text import Text

    what = " × ".join(f"{one.key} {', '.join(one.texts)}" for one in plan.axes)
    console.print(Text.assemble(("p2pfl sweep", "bold"), f"  {plan.name}{what and ': '}{what}"))
    cells, seeds = count_text(len(plan.cells), "cell"), count_text(len(plan.seeds), "seed")
    before = f", {done} of them done before: they are kept" if done else ""
    _print(console, f"{cells} × {seeds} = {count_text(len(plan.runs), 'run')}{before}, in {path}")


def _print_result(
    console: Console, plan: Sweep, found: Sequence[Row], failed: Mapping[str, str], path: Path
) -> None:
    """Print the table, the failures and the paths of the output files."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    from p2pfl.scenario.sweep.sweep_curves import PICTURE as CURVES
    from p2pfl.scenario.sweep.sweep_table import (
        PICTURE,
        RUNS,
        TABLE,
        cells,
        lines_of,
        main_figures,
        notes,
    )

    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="bold")
    heads, names = cells(plan, found)[0], main_figures(plan, found)
    for index, head in enumerate(heads):
        side: Literal["left", "right"] = "left" if index < len(plan.axes) else "right"
        table.add_column(Text(head), justify=side, overflow="fold")
    for row in found:
        line, *baselines = lines_of(row, names)
        is_ok = row.held == row.runs and not row.failed
        table.add_row(*map(Text, line), style="" if is_ok else "red")
        for line in baselines:
            table.add_row(*map(Text, line), style="dim")
    console.print()
    console.print(table)
    console.print()
    console.print(Text("mean over seeds ± half the 95% confidence interval", style="dim"))
    for note in notes(found):
        _print(console, f"note    {printable(note)}")
    for name, reason in list(failed.items())[:_FAILURES]:
        console.print(Text(f"failed  {name}: {reason}", "red"), soft_wrap=True)
    if len(failed) > _FAILURES:
        console.print(Text(f"... and {len(failed) - _FAILURES} more", "red"))
    if failed:
        _print(console, "the same command tries them again; see runs/*/error.log")
    files = (name for name in (PICTURE, CURVES, TABLE, RUNS) if (path / name).exists())
    _print(console, f"files   {path}: {', '.join(files)}, ...")
