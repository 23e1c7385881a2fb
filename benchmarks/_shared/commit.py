"""Runs today's benchmarks on the package of another commit, in a process of its own."""

from __future__ import annotations

import multiprocessing
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

from p2pfl.errors import ConfigError

ROOT = Path(__file__).resolve().parents[2]
_PACKAGE = "p2pfl", "scenarios", "topologies"


class Checkout(NamedTuple):
    """A copy of the package, and the process that imports it."""

    folder: Path
    worker: ProcessPoolExecutor

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        # the worker is spawned by the first job, and inherits the path of that moment
        with patch.object(sys, "path", [str(self.folder), *sys.path]):
            job = self.worker.submit(function, *arguments)
        return job.result()


@contextmanager
def checked_out(commit: str | None) -> Iterator[Checkout]:
    """Yield the package of a commit, or that of the working tree for None."""
    spawn = multiprocessing.get_context("spawn")
    end_at_ctrl_c = signal.signal, (signal.SIGINT, signal.SIG_DFL)
    with TemporaryDirectory() as folder, ProcessPoolExecutor(1, spawn, *end_at_ctrl_c) as worker:
        if commit is None:
            for part in _PACKAGE:
                shutil.copytree(ROOT / part, Path(folder, part))
        else:
            archive = Path(folder, "commit.zip")
            command = ["git", "archive", "-0", "-o", archive, "--end-of-options", commit, *_PACKAGE]
            if subprocess.run(command, cwd=ROOT, capture_output=True).returncode:
                raise ConfigError(f"git finds no commit '{commit}' of p2pfl in {ROOT}")
            shutil.unpack_archive(archive, folder)
        yield Checkout(Path(folder), worker)
