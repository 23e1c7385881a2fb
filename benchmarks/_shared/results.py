"""Measurements that are paired by seed and can be interrupted, since finished runs are kept.

A run is found again by all that it depends on, which includes a digest of the code that made it.
"""

from __future__ import annotations

import hashlib
import json
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from p2pfl.config.configuring import parse_override, put
from p2pfl.errors import ConfigError

Figures = dict[str, float]


class Results:
    """One line of JSON for each run; several processes may append to it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._runs: dict[str, Figures] = {}
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
            lines = path.read_bytes().splitlines()
        except OSError as error:
            sys.exit(f"results cannot be kept in {path}: {error.strerror}")
        for number, line in enumerate(lines, 1):
            try:
                entry = json.loads(line)
                self._runs[_key(entry["run"])] = entry["figures"]
            except ValueError, KeyError, TypeError:
                sys.exit(f"line {number} of {path} is no result; delete it, or name another file")

    def find(self, run: Mapping[str, Any]) -> Figures | None:
        return self._runs.get(_key(run))

    def add(self, run: Mapping[str, Any], figures: Figures) -> None:
        self._runs[_key(run)] = figures
        with self._path.open("a") as file:
            file.write(json.dumps({"run": run, "figures": figures}) + "\n")


def _key(run: Mapping[str, Any]) -> str:
    return json.dumps(run, sort_keys=True)


@contextmanager
def resumable() -> Iterator[None]:
    """End a measurement with one sentence after Ctrl-C, a wrong setting or missing data."""
    try:
        yield
    except KeyboardInterrupt:
        print("interrupted; the same command goes on from the finished runs", file=sys.stderr)
        sys.exit(130)
    except ConfigError as error:
        sys.exit(str(error))
    except FileNotFoundError as error:
        if not str(error.filename).startswith("/usr/share/"):
            raise
        sys.exit(f"{error.filename} is missing; apt-get install dataset-fashion-mnist fortunes")


def join_options(keys: Sequence[str]) -> dict[str, Any]:
    """Turn the `KEY=VALUE` of --set into nested tables."""
    tables: dict[str, Any] = {}
    for key in keys:
        put(tables, *parse_override(key))
    return tables


def digest(files: Iterable[Path]) -> str:
    """Equal for equal contents, wherever the files lie."""
    contents = sorted(file.read_bytes() for file in files)
    return hashlib.sha256(b"\0".join(contents)).hexdigest()[:12]


def difference(ours: Sequence[float], theirs: Sequence[float]) -> tuple[float, float | None]:
    """Return the mean difference of runs paired by seed, and its standard error if there is one."""
    gaps = [one - other for one, other in zip(ours, theirs, strict=True)]
    if not all(map(math.isfinite, gaps)):
        return math.nan, None
    return fmean(gaps), stdev(gaps) / math.sqrt(len(gaps)) if len(gaps) > 1 else None


def best_rate(score: Callable[[float], float], rate: float) -> float:
    """Return a rate whose score is no worse than those of its half and its double."""
    while (best := max(rate, rate / 2, rate * 2, key=score)) != rate:
        rate = best
    return rate
