"""Parameter sweeps: one scenario over a grid of values, with many seeds, run in parallel.

    axis   a key of the scenario and the values it takes
    cell   one value of every axis, hence one scenario
    run    a cell with a seed; cells share their seeds, so that they differ in nothing else

    DIR/runs/ID/summary.json   of a run that is done; appears whole or not at all
    DIR/runs/ID/error.log      of a run that failed: what it printed, and the traceback

A run that has its summary is not run again: so an interrupted sweep goes on, and more seeds cost
only themselves. Its ID holds a digest of everything that decides the result, so that no run is
taken for one of another scenario.

`workers.py` runs them, `sweep_table.py` compares what they gave.
"""

from __future__ import annotations

import fcntl
import hashlib
import itertools
import json
import re
import shlex
import traceback
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import p2pfl
from p2pfl.configuring import parse_value
from p2pfl.errors import CodeError, ConfigError
from p2pfl.files import read_bounded
from p2pfl.lan.atomic_write import atomic_write
from p2pfl.scenario.load import load
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.workers import Summary, Workers, failure_reason

SUMMARY, ERROR = "summary.json", "error.log"

_SLUG_CHARACTERS = 80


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
        """Whether its values can stand on a scale."""
        return all(type(value) in (int, float) for value in self.values)

    def __str__(self) -> str:
        return f"{self.key}={','.join(self.texts)}"


def parse_axis(text: str) -> Axis:
    """The axis of a `KEY=V,V,...`; a comma inside brackets or quotes separates nothing.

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
    for place, value in enumerate(values):
        if value in values[:place]:
            raise ConfigError(f"--over {text}: {texts[place]} stands there twice")
    return Axis(key, texts, values)


def _split(text: str) -> tuple[str, ...]:
    parts, depth, quote = [""], 0, ""
    for sign in text:
        if quote:
            quote = "" if sign == quote else quote
        elif sign in "\"'":
            quote = sign
        elif sign == "," and depth == 0:
            parts.append("")
            continue
        else:
            depth += (sign in "[{") - (sign in "]}")
        parts[-1] += sign
    return tuple(part.strip() for part in parts)


@dataclass(frozen=True, slots=True)
class Cell:
    """One point of the grid.

    Attributes:
        values: of every axis, by its key.
        scenario: what they make of the scenario; its seed is the first one.
        changes: what `p2pfl run --set` needs to do the same.
        digest: of everything that decides the results but the seed.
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
        command: what does it alone.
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
        text: the scenario as it was asked for.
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
        """Of the scenario."""
        return self.cells[0].scenario.name

    @property
    def digest(self) -> str:
        """Of all cells; neither the seeds nor the words in which they were asked for count."""
        return _digest(sorted(cell.digest for cell in self.cells))

    @property
    def command(self) -> str:
        """What does all of it."""
        options = [("--seeds", str(len(self.seeds)))]
        options += [("--over", str(one)) for one in self.axes]
        return self._command("sweep", options, self.changes)

    def _command(
        self, name: str, options: Iterable[tuple[str, str]], changes: Iterable[str]
    ) -> str:
        words = itertools.chain(*options, *(("--set", change) for change in changes))
        code = ["--allow-code"] * self.allow_code
        return shlex.join(["p2pfl", name, self.text, *words, *code])

    @cached_property
    def runs(self) -> tuple[Run, ...]:
        """All of them, seed by seed: an interrupted sweep knows something of every cell."""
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
    """The grid of a scenario; every cell is validated before anything runs.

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
    for place, one in enumerate(axes):
        if one.key in (other.key for other in axes[:place]):
            raise ConfigError(f"--over {one.key} is given twice; list its values in one")
        if one.key in keys:
            raise ConfigError(f"'{one.key}' is in --over and in --set; it can only be in one")
    # what is wrong already without the axes is no fault of theirs
    first = load(text, changes, allow_code=allow_code).seed
    cells = []
    for texts in itertools.product(*(one.texts for one in axes)):
        swept = [f"{one.key}={word}" for one, word in zip(axes, texts, strict=True)]
        try:
            scenario = load(text, [*changes, *swept], allow_code=allow_code)
        except CodeError:
            raise
        except ConfigError as error:
            raise ConfigError(f"--over {' '.join(swept)}: {error}") from None
        values = {one.key: parse_value(word) for one, word in zip(axes, texts, strict=True)}
        cells.append(Cell(values, scenario, (*changes, *swept), _deciding(scenario)))
    return Sweep(text, axes, tuple(changes), tuple(cells), range(first, first + seeds), allow_code)


def _deciding(scenario: Scenario) -> str:
    """A digest of what decides a scenario's results: its keys, its files, the program's version."""
    meant = scenario.model_dump(mode="json", by_alias=True, exclude={"seed", "description"})
    named = (scenario.task.name, scenario.topology, scenario.compute.trace, scenario.churn.trace)
    paths = [Path(name) for name in named if name is not None and Path(name).is_file()]
    files = [hashlib.sha256(path.read_bytes()).hexdigest() for path in paths]
    return _digest([meant, files, p2pfl.__version__])


def _digest(value: Any) -> str:
    text = json.dumps(value, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:8]


def _slug(cell: Cell) -> str:
    """A cell in characters that every file system takes."""
    text = "-".join(f"{key.rpartition('.')[2]}={value}" for key, value in cell.values.items())
    text = re.sub(r"[^A-Za-z0-9=.+-]+", "_", text or cell.scenario.name)
    return text[:_SLUG_CHARACTERS].strip(".")


# --- the folder ---------------------------------------------------------------------------------


@contextmanager
def lock_folder(path: Path) -> Iterator[None]:
    """Have the folder of a sweep, new or of an earlier start, to ourselves.

    Raises:
        ConfigError: it holds something else, or another process works in it.
        OSError: it cannot be written.
    """
    mark = path / ".lock"
    if path.exists() and not path.is_dir():
        raise ConfigError(f"{path} is a file; give a folder")
    if path.is_dir() and not mark.exists() and any(path.iterdir()):
        raise ConfigError(f"{path} is not empty and holds no sweep; give a new folder")
    path.mkdir(parents=True, exist_ok=True)
    with mark.open("ab") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ConfigError(f"another sweep works in {path} just now") from None
        yield


def read_summaries(path: Path, runs: Iterable[Run]) -> dict[str, Summary]:
    """Summaries of the runs that are done, by id; one that cannot be read is none."""
    found: dict[str, Summary] = {}
    for run in runs:
        with suppress(OSError, ValueError, RecursionError):
            summary = json.loads(read_bounded(path / "runs" / run.id / SUMMARY))
            if isinstance(summary, dict) and isinstance(summary.get("figures"), dict):
                found[run.id] = summary
    return found


# --- running ------------------------------------------------------------------------------------


class Outcome(NamedTuple):
    """How a run ended: with a summary, or None and the reason in a line."""

    run: Run
    summary: Summary | None
    reason: str


def execute_runs(runs: Iterable[Run], workers: Workers, path: Path) -> Iterator[Outcome]:
    """Run them in this order, keep what they give in `path`, and tell of each that has ended.

    Raises:
        OSError: a result cannot be written.
    """
    left, under_way = deque(runs), dict[Future[Summary], Run]()
    while left or under_way:
        while left and len(under_way) < workers.jobs:
            run = left.popleft()
            folder = path / "runs" / run.id
            folder.mkdir(parents=True, exist_ok=True)
            scenario = run.cell.scenario.model_copy(update={"seed": run.seed})
            under_way[workers.submit(scenario, run.command, folder / ERROR)] = run
        for future in wait(under_way, return_when=FIRST_COMPLETED).done:
            run = under_way.pop(future)
            yield _kept(run, future, path / "runs" / run.id)


def _kept(run: Run, future: Future[Summary], folder: Path) -> Outcome:
    if error := future.exception():
        with (folder / ERROR).open("a", encoding="utf-8") as log:
            log.writelines(traceback.format_exception(error))
        return Outcome(run, None, failure_reason(error))
    summary = future.result()
    with atomic_write(folder / SUMMARY) as file:
        file.write(json.dumps(summary, indent=2, allow_nan=False).encode() + b"\n")
    (folder / ERROR).unlink(missing_ok=True)
    return Outcome(run, summary, "")
