"""What the runs of a sweep read, so that a stored run is reused only while all of it is unchanged.

    files   the content of each file that Python opened, and the names in each folder that it listed
    task    the data and owners that a task file gives, which covers readers that Python does not
            see (HDF5, Parquet, a database)
    env     the environment variables that the user's code asked for by name

Installed packages and the system's files are left out. Paths in the working directory are relative,
so that a copy of a project checks its own files.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from importlib.util import source_from_cache
from pathlib import Path
from typing import Any

from blake3 import blake3

from p2pfl.errors import ConfigError
from p2pfl.learning.data.data import count
from p2pfl.learning.partition import OWNERS, Partition
from p2pfl.learning.task import find_task, read_data, task_file
from p2pfl.learning.task.held_out import first_row
from p2pfl.learning.task.loading import owners_of
from p2pfl.learning.task.modules import is_installed
from p2pfl.scenario.spec import Scenario

_SYSTEM = ("/proc/", "/sys/", "/dev/", "/etc/", "/usr/share/zoneinfo/")
_LOOK_UPS = [
    function.__code__
    for function in (os.getenv, os.environ.get, os.environ.setdefault, os.environ.__contains__)
]


class Stamps:
    """Digests of files and tasks, each as it was when it was first asked for."""

    def __init__(self) -> None:
        self.of_file = cache(_file_stamp)
        self._of_task = cache(_task_stamp)

    def of_task(self, scenario: Scenario) -> str:
        """That of a scenario's task file, which is run; empty if it has none or it fails."""
        task = scenario.task
        return "" if task.has_tables or task_file(task.name) is None else self._of_task(task.name)

    def change(self, inputs: Mapping[str, Any], scenario: Scenario) -> str:
        """Say which of a run's inputs has changed; empty if none has."""
        for path, stamp in inputs["files"].items():
            if self.of_file(path) != stamp:
                return f"{path} has changed"
        if inputs["task"] != self.of_task(scenario):  # first, since the task may set variables
            return f"what {scenario.task.name} gives has changed"
        for name, stamp in inputs["env"].items():
            if _variable_stamp(name) != stamp:
                return f"the environment variable {name} has changed"
        return ""


class Watcher:
    """Notes all that this process reads from now on.

    It forgets nothing between runs, since a run may use what an earlier one has left in a cache.
    """

    def __init__(self) -> None:
        self._stamps = Stamps()
        self._files: dict[str, str] = {}
        self._temporary: tuple[str, ...] = ()
        self._folder = f"{Path.cwd()}{os.sep}"
        self._here = threading.local()
        self._variables: set[str] = set()
        sys.addaudithook(self._on_event)
        _watch_environment(self._variables)

    def inputs(self, scenario: Scenario) -> dict[str, Any]:
        """The inputs of a run that is about to begin; its files are added while it reads them."""
        return {"task": self._stamps.of_task(scenario), "files": self._files}

    def variables(self, without: Iterable[str]) -> dict[str, str]:
        """Digests of the environment variables that were read so far."""
        return {name: _variable_stamp(name) for name in self._variables.difference(without)}

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("tempfile.mkdtemp", "tempfile.mkstemp"):
            self._temporary += (os.fsdecode(arguments[0]),)
        elif event == "open":
            self._note(arguments[0], is_written=bool(arguments[2] & (os.O_WRONLY | os.O_CREAT)))
        elif event == "os.rename":
            self._note(arguments[1], is_written=True)
        elif event == "sqlite3.connect":
            self._note(arguments[0])
        elif event in ("os.listdir", "os.scandir") and not _is_looking_for_modules():
            self._note(arguments[0] or os.curdir)

    def _note(self, name: Any, *, is_written: bool = False) -> None:
        if not isinstance(name, str | bytes | os.PathLike) or getattr(self._here, "stamps", False):
            return
        path = str(Path(os.fsdecode(name)).absolute())
        if is_installed(path) or path.startswith((*_SYSTEM, *self._temporary)):
            return
        if path.endswith(".pyc") and not is_written:
            with suppress(ValueError):
                path = source_from_cache(path)
        path = f"{path}{os.sep}".removeprefix(self._folder).removesuffix(os.sep) or os.curdir
        if is_written:
            self._files.pop(path, None)  # such as a cache that the task had looked for in vain
        elif path not in self._files:
            self._here.stamps = True  # which opens the file too
            try:
                self._files[path] = _file_stamp(path)
            finally:
                self._here.stamps = False


@cache
def watcher() -> Watcher:
    """The one of this process. It cannot be removed, so only a sweep's own workers may ask."""
    return Watcher()


def _watch_environment(names: set[str]) -> None:
    """Add the variables that the user's code reads to `names`; no audit event tells of them."""
    kind: Any = type(os.environ)
    read = kind.__getitem__

    def noting(environment: Any, name: Any) -> Any:
        frame: Any = sys._getframe(1)
        while frame.f_code in _LOOK_UPS:
            frame = frame.f_back
        file = frame.f_globals.get("__file__")
        if file and not is_installed(file):
            names.add(os.fsdecode(name))
        return read(environment, name)

    kind.__getitem__ = noting


def _variable_stamp(name: str) -> str:
    """A digest of its value; a short one, since that may be a password."""
    return blake3(ascii(os.getenv(name)).encode()).hexdigest(3)


def _is_looking_for_modules() -> bool:
    """Whether the caller of the audited function lists a folder only to import from it."""
    frame: Any = sys._getframe(2)
    while frame.f_globals.get("__name__") in ("glob", "contextlib"):
        frame = frame.f_back
    finders = "importlib", "_frozen_importlib", "pkgutil", is_installed.__module__
    return str(frame.f_globals.get("__name__")).startswith(finders)


def _file_stamp(name: str) -> str:
    """A digest of a file's content or of the names in a folder; empty if it is neither."""
    path, hashed = Path(name), blake3()
    with suppress(OSError, ValueError):
        if path.is_dir():
            names = sorted({entry.name for entry in path.iterdir()} - {"__pycache__"})
            return hashed.update(repr(names).encode()).hexdigest(8)
        if path.is_file():
            with path.open("rb") as file:
                while block := file.read(1 << 20):
                    hashed.update(block)
            return hashed.hexdigest(8)
    return ""


def _task_stamp(name: str) -> str:
    """A digest of a task's constants and data; of a `Dataset`, only its length and first sample."""
    try:
        task = find_task(name, allow_code=True)
        train, schema = read_data(task, "train_data")
        test, _ = read_data(task, "test_data", schema)
    except ConfigError:
        return ""  # the run reports it
    constants = task.learning_rate, task.batch_size, task.weight_decay, task.clip_norm
    hashed = blake3(repr((constants, count(train), count(test))).encode())
    with suppress(ConfigError):  # only runs with that partition fail
        if (owners := owners_of(task, Partition(OWNERS))) is not None and owners.ndim == 1:
            hashed.update(ascii(owners.tolist()).encode())
    for data in (train, test):
        if isinstance(data, tuple):
            hashed.update(data[0].tobytes()).update(data[1].tobytes())
        else:
            hashed.update(first_row(data))
    return hashed.hexdigest(8)
