"""Parameter sweeps: one scenario over a grid of values, with many seeds, run in parallel.

    axis   a key of the scenario and the values it takes
    cell   one value of every axis, hence one scenario
    run    a cell with a seed; cells share their seeds, so that they differ in nothing else

    DIR/runs/ID/summary.json   of a run that is done, with its curves; written atomically
    DIR/runs/ID/error.log      of a run that failed: what it printed, and the traceback
    DIR/inputs/DIGEST.json     what some runs read (`inputs.py`); their summaries name it

A run that has a summary is skipped, so a sweep can be resumed or extended with more seeds. Its ID
includes a digest of its scenario and files (`sweep_ids.py`), so a result is never reused for other
settings. It is kept across upgrades, but not once its inputs have changed, or beside new runs that
it does not compare with. Another release's summary then stays, as `summary-VERSION.json`.

`workers.py` executes the runs, `sweep_table.py` aggregates their results.
"""

from __future__ import annotations

import itertools
import json
import re
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from os.path import isdir
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.config.configuring import from_mapping, parse_value
from p2pfl.config.old_keys import silently
from p2pfl.errors import CodeError, ConfigError
from p2pfl.node import check_config
from p2pfl.scenario.engine.caveats import caveats
from p2pfl.scenario.engine.churn import initially_absent, scenario_step_times
from p2pfl.scenario.load import common_config, load
from p2pfl.scenario.own_code import has_code, with_names_of
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.sweep.earlier_sweeps import INDEX_OF_0_1, defaults_of_0_1, has_same_files
from p2pfl.scenario.sweep.inputs import Stamps
from p2pfl.scenario.sweep.sweep_ids import digest, scenario_digest, settings
from p2pfl.scenario.sweep.workers import Summary, Workers, failure_reason
from p2pfl.support import shell
from p2pfl.support.atomic_write import atomic_write
from p2pfl.support.files import read_bounded
from p2pfl.support.formats import check_format
from p2pfl.support.system import LockFile

SUMMARY, ERROR, INPUTS = "summary.json", "error.log", "inputs"
FORMAT = 1
"""Version of a run's summary; those of 0.1 and 0.2 do not state it."""

_SLUG_CHARACTERS = 80
_CHECK_EVERY_S = 0.1


# --- the grid -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Axis:
    """One key and the values it takes.

    Attributes:
        key: dotted, as in `--set`.
        texts: the values as they were written.
        values: the same as TOML reads them.
    """

    key: str
    texts: tuple[str, ...]
    values: tuple[Any, ...]

    @property
    def is_numeric(self) -> bool:
        """Whether all values are numbers."""
        return all(type(value) in (int, float) for value in self.values)

    def __str__(self) -> str:
        return f"{self.key}={','.join(self.texts)}"


def parse_axis(text: str) -> Axis:
    """Parse `KEY=V,V,...`; commas inside brackets or quotes do not separate values.

    Raises:
        ConfigError: there is no key, no value, the same value twice, or the key is the seed.
    """
    key, equals, rest = text.partition("=")
    key, texts = key.strip(), _split(rest)
    if not equals or not key or not all(texts):
        raise ConfigError(f"--over {text}: expected KEY=VALUE,VALUE, as in nodes=16,64,256")
    if key == "seed":
        raise ConfigError(f"--over {text}: seeds are counted, not listed; give --seeds N")
    values = tuple(parse_value(part) for part in texts)
    for index, value in enumerate(values):
        if value in values[:index]:
            raise ConfigError(f"--over {text}: {texts[index]} is listed twice")
    return Axis(key, texts, values)


def _split(text: str) -> tuple[str, ...]:
    parts, depth, quote = [""], 0, ""
    for char in text:
        if quote:
            quote = "" if char == quote else quote
        elif char in "\"'":
            quote = char
        elif char == "," and depth == 0:
            parts.append("")
            continue
        else:
            depth += (char in "[{") - (char in "]}")
        parts[-1] += char
    return tuple(part.strip() for part in parts)


@dataclass(frozen=True, slots=True)
class Cell:
    """One point of the grid.

    Attributes:
        values: of every axis, by its key.
        scenario: with these values applied, and the first seed.
        changes: the equivalent arguments of `p2pfl run --set`.
        digest: of the scenario and its files, without the seed.
    """

    values: Mapping[str, Any]
    scenario: Scenario
    changes: tuple[str, ...]
    digest: str

    def __str__(self) -> str:
        return " ".join(f"{key}={value}" for key, value in self.values.items()) or (
            self.scenario.name
        )


@dataclass(frozen=True, slots=True)
class Run:
    """One cell with one seed.

    Attributes:
        id: the name of its folder.
        command: the command that reproduces this run.
    """

    id: str
    cell: Cell
    seed: int
    command: str

    def __str__(self) -> str:
        return f"{self.cell} seed={self.seed}"


@dataclass(frozen=True)
class Sweep:
    """The whole grid.

    Attributes:
        text: the scenario's path or name, as given.
        changes: `KEY=VALUE` each, for all cells.
        cells: in the order of the axes, the last one fastest.
        allow_code: whether Python files that the scenarios name may run.
    """

    text: str
    axes: tuple[Axis, ...]
    changes: tuple[str, ...]
    cells: tuple[Cell, ...]
    seeds: range
    allow_code: bool = False

    @property
    def name(self) -> str:
        """The scenario's name."""
        return self.cells[0].scenario.name

    @property
    def digest(self) -> str:
        """A digest of all cells, independent of the seeds and of how values were spelled."""
        return digest(sorted(cell.digest for cell in self.cells))

    @property
    def command(self) -> str:
        """The command that reproduces the sweep."""
        options = [("--seeds", str(len(self.seeds)))]
        options += [("--over", str(one)) for one in self.axes]
        return self._command("sweep", options, self.changes)

    def _command(
        self, name: str, options: Iterable[tuple[str, str]], changes: Iterable[str]
    ) -> str:
        words = itertools.chain(*options, *(("--set", change) for change in changes))
        code = ["--allow-code"] * self.allow_code
        return shell.join(["p2pfl", name, self.text, *words, *code])

    @cached_property
    def runs(self) -> tuple[Run, ...]:
        """All runs, seed by seed, so that an interrupted sweep has results for every cell."""
        return tuple(
            Run(
                f"{_slug(cell)}-seed{seed}-{cell.digest}",
                cell,
                seed,
                self._command("run", [("--seed", str(seed))], cell.changes),
            )
            for seed in self.seeds
            for cell in self.cells
        )


def plan_sweep(
    text: str,
    over: Sequence[str],
    changes: Sequence[str] = (),
    seeds: int = 1,
    *,
    allow_code: bool = False,
) -> Sweep:
    """Build the grid of a sweep; every cell is validated before anything runs.

    Args:
        text: path or name of the scenario.
        over: `KEY=V,V,...` each.
        changes: `KEY=VALUE` each, for all cells.
        seeds: how many, counted from the scenario's own.
        allow_code: as in `load`.

    Raises:
        CodeError: as in `load`.
        ConfigError: there is no such scenario, a key is unknown or given twice, or a value cannot
            be used.
    """
    axes = tuple(parse_axis(one) for one in over)
    keys = [change.partition("=")[0].strip() for change in changes]
    for index, one in enumerate(axes):
        if one.key in (other.key for other in axes[:index]):
            raise ConfigError(f"--over {one.key} is given twice; list its values in one")
        if one.key in keys:
            raise ConfigError(f"'{one.key}' is in --over and in --set; it can only be in one")
    # load without the axes first, so that other errors are not blamed on --over
    first = load(text, changes, allow_code=allow_code).seed
    cells = []
    for texts in itertools.product(*(one.texts for one in axes)):
        swept = [f"{one.key}={word}" for one, word in zip(axes, texts, strict=True)]
        try:
            scenario = load(text, [*changes, *swept], allow_code=allow_code)
            _check_playable(scenario)
        except CodeError:
            raise
        except ConfigError as error:
            raise ConfigError(
                f"--over {' '.join(swept)}: {error}" if swept else str(error)
            ) from None
        values = {one.key: parse_value(word) for one, word in zip(axes, texts, strict=True)}
        cells.append(Cell(values, scenario, (*changes, *swept), scenario_digest(scenario)))
    return Sweep(text, axes, tuple(changes), tuple(cells), range(first, first + seeds), allow_code)


def _check_playable(scenario: Scenario) -> None:
    """Raise the `ConfigError` with which each run of a cell would end, short of its task's data."""
    config = common_config(scenario)
    with_names_of(scenario.task.name, lambda: check_config(config))
    scenario.task.split()
    for read in (caveats, initially_absent, scenario_step_times):
        read(scenario)


def _slug(cell: Cell) -> str:
    """A portable file name for a cell."""
    text = "-".join(f"{key.rpartition('.')[2]}={value}" for key, value in cell.values.items())
    text = re.sub(r"[^A-Za-z0-9=.+-]+", "_", text or cell.scenario.name)
    return text[:_SLUG_CHARACTERS].strip(".")


# --- the folder ---------------------------------------------------------------------------------


@contextmanager
def lock_folder(path: Path) -> Iterator[None]:
    """Create or reopen a sweep's folder, and lock it exclusively.

    Raises:
        ConfigError: it holds something else, or another process has locked it.
        OSError: it cannot be written.
    """
    mark = path / ".lock"
    if path.exists() and not path.is_dir():
        raise ConfigError(f"{path} is a file; give a folder")
    if path.is_dir() and not mark.exists() and any(path.iterdir()):
        raise ConfigError(f"{path} is not empty and holds no sweep; give a new folder")
    path.mkdir(parents=True, exist_ok=True)
    with closing(LockFile(mark)) as lock:
        if not lock.acquire():
            raise ConfigError(f"another sweep is running in {path}")
        yield


def read_summaries(path: Path, runs: Iterable[Run]) -> dict[str, Summary]:
    """Read the summaries of finished runs by id, skipping unreadable ones.

    Raises:
        ConfigError: a later version of p2pfl wrote one.
    """
    found = {run.id: _read_summary(path / "runs" / run.id / SUMMARY) for run in runs}
    return {name: summary for name, summary in found.items() if summary is not None}


def _read_summary(path: Path) -> Summary | None:
    try:
        summary = json.loads(read_bounded(path))
    except OSError, ValueError, RecursionError:
        return None
    if not isinstance(summary, dict):
        return None
    check_format(summary.get("format"), FORMAT, path)
    return summary if isinstance(summary.get("figures"), dict) else None


def outdated(path: Path, runs: Sequence[Run], done: Mapping[str, Summary]) -> dict[str, str]:
    """Say, by id, why finished runs may no longer be what their scenario gives."""
    stamps = Stamps()

    def why(scenario: Scenario, inputs: object) -> str:
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            stored = json.loads(read_bounded(path / INPUTS / f"{inputs}.json"))
            return stamps.change(stored, scenario)
        task = scenario.task
        has_folders = task.has_tables and any(map(isdir, task.tables or [task.name]))
        # all other files are in the run's id
        return "there is no record of the files read" if has_code(scenario) or has_folders else ""

    finished = (run for run in runs if run.id in done)
    reasons = {run.id: why(run.cell.scenario, done[run.id].get("inputs")) for run in finished}
    old = [run for run in runs if run.id in done and _is_before((0, 19), done[run.id])]
    if len(old) < len(runs) or any(reasons.values()):
        for run in old:
            reasons[run.id] = reasons[run.id] or "runs before 0.19 do not compare with new ones"
    return {name: reason for name, reason in reasons.items() if reason}


def _is_before(release: tuple[int, int], summary: Summary) -> bool:
    """Whether a run was computed before this release; False if it names no version."""
    found = re.match(r"(\d{1,9})\.(\d{1,9})\.", version_of(summary))
    return found is not None and (int(found[1]), int(found[2])) < release


def version_of(summary: Summary) -> str:
    """The version of p2pfl that computed a run."""
    return str(summary.get("versions", {}).get("p2pfl", "?"))


def read_runs_of_0_1(folder: Path, runs: Iterable[Run]) -> dict[str, Summary]:
    """The summaries of these runs by id, if the folder is that of a sweep of 0.1.

    It named its runs without a digest, so they are found by the settings in their summaries.
    """
    try:
        if not has_same_files(json.loads(read_bounded(folder / INDEX_OF_0_1))):
            return {}
    except OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return {}
    defaults = defaults_of_0_1()
    finished: dict[tuple[str, int], Summary] = {}
    for path in folder.glob(f"runs/*/{SUMMARY}"):
        summary = _read_summary(path)
        if summary is not None and version_of(summary).startswith("0.1."):
            with suppress(ConfigError), silently():
                scenario = from_mapping(summary.get("config", {}), Scenario)
                finished[digest(settings(scenario, defaults)), scenario.seed] = summary
    keys = {run.id: (digest(settings(run.cell.scenario, defaults)), run.seed) for run in runs}
    return {name: finished[key] for name, key in keys.items() if key in finished}


# --- running ------------------------------------------------------------------------------------


class Outcome(NamedTuple):
    """The result of a run: its summary, or None and a one-line reason."""

    run: Run
    summary: Summary | None
    reason: str


def execute_runs(
    runs: Iterable[Run], workers: Workers, path: Path, check: Callable[[], None] = lambda: None
) -> Iterator[Outcome]:
    """Submit the runs in order, store their results in `path`, and yield each as it ends.

    Args:
        check: is called often, where an exception does no harm.

    Raises:
        OSError: a result cannot be written.
    """
    left, running = deque(runs), dict[Future[Summary], Run]()
    while left or running:
        check()
        while left and len(running) < workers.jobs:
            run = left.popleft()
            folder = path / "runs" / run.id
            folder.mkdir(parents=True, exist_ok=True)
            scenario = run.cell.scenario.model_copy(update={"seed": run.seed})
            running[workers.submit(scenario, run.command, folder / ERROR)] = run
        for future in wait(running, _CHECK_EVERY_S, FIRST_COMPLETED).done:
            check()  # the signal may have reached the worker too, which is no failure of its run
            run = running.pop(future)
            yield _store(run, future, path / "runs" / run.id)


def _store(run: Run, future: Future[Summary], folder: Path) -> Outcome:
    if error := future.exception():
        with (folder / ERROR).open("a", encoding="utf-8") as log:
            log.writelines(traceback.format_exception(error))
        return Outcome(run, None, failure_reason(error))
    inputs = future.result()["inputs"]
    summary = {**future.result(), "inputs": digest(inputs)}
    record = folder.parents[1] / INPUTS / f"{summary['inputs']}.json"
    record.parent.mkdir(exist_ok=True)
    with atomic_write(record) as file:
        file.write(json.dumps(inputs, indent=2).encode())
    text = json.dumps({"format": FORMAT, **summary}, indent=2, allow_nan=False)
    earlier = _read_summary(folder / SUMMARY)
    if earlier and version_of(earlier) != version_of(summary):  # this release cannot repeat it
        version = re.sub(r"[^\w.]", "_", version_of(earlier))
        (folder / SUMMARY).replace(folder / f"summary-{version}.json")
    with atomic_write(folder / SUMMARY) as file:
        file.write(text.encode() + b"\n")
    (folder / ERROR).unlink(missing_ok=True)
    return Outcome(run, summary, "")
