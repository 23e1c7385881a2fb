"""One race of peers.py: its line, its processes and their outages. Scoring comes afterwards."""

from __future__ import annotations

import gc
import multiprocessing
import os
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import torch
from _peers import gossip, scores
from _peers.cases import Run
from _peers.track import POLL_S, Track
from _peers.work import WORKS, pause
from _shared.line import carried_bytes, enter_own_network, limit

from p2pfl.errors import ConfigError

_FORK = multiprocessing.get_context("fork")
_SERVER = -1
_PATIENCE_S = 900.0

Figures = dict[str, Any]


def race_together(runs: Sequence[Run]) -> list[Figures]:
    """Run the races at the same time, each on its own line, and score them when all are over."""
    _load_for_all(runs)
    gc.collect()
    gc.freeze()  # or a collection in a forked process would copy all these pages, on the clock
    with ExitStack() as stack:
        stack.callback(gc.unfreeze)
        folders = [Path(stack.enter_context(TemporaryDirectory(prefix="peers-"))) for _ in runs]
        pool = stack.enter_context(ProcessPoolExecutor(len(runs), _FORK))
        costs = list(pool.map(_race, runs, folders))
        return list(pool.map(_scored, runs, folders, costs))


def _load_for_all(runs: Sequence[Run]) -> None:
    """Do once what every process would, since forked ones inherit it."""
    torch.set_num_threads(1)
    import_module("p2pfl.build")
    for run in runs:
        import_module(f"_peers.{run.runner}")
        WORKS[run.case.work].data()
        torch.optim.AdamW(WORKS[run.case.work].model().parameters()).step()  # lazy imports


def _logged(log: Path, role: Callable[..., None], *arguments: Any) -> None:
    with log.open("a") as file:
        for stream in 1, 2:
            os.dup2(file.fileno(), stream)
    role(*arguments)


class Field:
    """The processes of a race, by rank."""

    def __init__(self, track: Track) -> None:
        self._track, self._runner = track, import_module(f"_peers.{track.run.runner}")
        self._running: dict[int, multiprocessing.process.BaseProcess] = {}
        self._cpu_of_killed_s = 0.0
        self.ranks = list(range(track.devices)) + [_SERVER] * hasattr(self._runner, "server")
        """The server is last, and so the first to be killed: it must finish no further round."""

    def start(self, rank: int) -> None:
        track, runner = self._track, self._runner
        role = (runner.server, track) if rank == _SERVER else (runner.device, track, rank)
        self._running[rank] = _FORK.Process(target=_logged, args=(self._log(rank), *role))
        self._running[rank].start()

    def kill(self, rank: int) -> None:
        if rank in self._running:
            self._cpu_of_killed_s += self._cpu_s(rank)
            for process in self._family(rank):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            self._running.pop(rank).join()

    def cpu_s(self) -> float:
        return self._cpu_of_killed_s + sum(map(self._cpu_s, self._running))

    def wait(self, is_over: Callable[[], bool]) -> None:
        """Wait for the condition. Raises ConfigError if a process fails, or the race hangs."""
        runner = self._track.run.runner
        for _ in range(int((_PATIENCE_S + self._track.run.case.seconds) / POLL_S)):
            if is_over():
                return
            for rank, process in self._running.items():
                if process.exitcode:
                    said = self.said(rank)
                    raise ConfigError(
                        f"a process of {runner} ended with {process.exitcode}:\n{said}"
                    )
            pause(POLL_S)
        raise ConfigError(f"{runner} is over {_PATIENCE_S:g} s late; run it on an idle machine")

    def said(self, rank: int) -> str:
        """Return the end of a process's output."""
        return self._log(rank).read_text(errors="replace")[-3000:]

    def _log(self, rank: int) -> Path:
        return self._track.folder / f"log{rank}"

    def _family(self, rank: int) -> list[psutil.Process]:
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(self._running[rank].pid)
            return [process, *process.children(recursive=True)]
        return []

    def _cpu_s(self, rank: int) -> float:
        total = 0.0
        for process in self._family(rank):
            with suppress(psutil.NoSuchProcess):
                total += sum(process.cpu_times()[:2])
        return total


def _race(run: Run, folder: Path) -> Figures:
    enter_own_network()
    limit(run.case.mbit)
    track = Track(run, folder)
    field = Field(track)
    with ExitStack() as stack:
        for rank in field.ranks:
            stack.callback(field.kill, rank)
            field.start(rank)
        if run.runner == "alone":
            field.wait(lambda: all(track.finished))
            return {"seconds": run.case.seconds, "steps": sum(track.steps)}
        costs = _timed(track, field)
    if run.runner == "gossip":  # nodes log only warnings, whereas the peers log every round
        sys.stderr.writelines(map(field.said, field.ranks))
    return costs


def _timed(track: Track, field: Field) -> Figures:
    case = track.run.case
    changes = [(one.killed, field.kill, one.rank) for one in case.outages]
    changes += [(one.started, field.start, one.rank) for one in case.outages]
    field.wait(lambda: track.has_begun)
    cpu_s, carried = field.cpu_s(), carried_bytes()
    psutil.cpu_percent()
    for share, change, rank in sorted(changes, key=lambda one: one[0]):
        field.wait(lambda due_s=share * case.seconds: track.seconds >= due_s)
        change(rank)
    field.wait(lambda: track.seconds >= case.seconds)
    load = {"cores": (field.cpu_s() - cpu_s) / track.seconds, "busy %": psutil.cpu_percent()}
    field.wait(lambda: all(track.finished))
    sent = (carried_bytes() - carried) / 1e6
    return {"seconds": track.seconds, "MB": sent, "steps": sum(track.steps), **load}


def _scored(run: Run, folder: Path, costs: Figures) -> Figures:
    if not run.case.is_exported:
        return costs | {"curve": scores.curve(run, folder)}
    for rank in range(len(WORKS[run.case.work].steps_s)) if run.runner == "gossip" else ():
        gossip.export(folder, costs["seconds"], rank)
    return costs | {"models": scores.by_text(run, folder)}
