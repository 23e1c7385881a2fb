"""Options, argument checks and signal handling shared by several commands."""

from __future__ import annotations

import math
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TypeVar

import click

from p2pfl import product_loader
from p2pfl.cli.completion import state_dirs
from p2pfl.errors import ConfigError
from p2pfl.support.files import read_bounded, user_path
from p2pfl.support.home import user_text_path
from p2pfl.support.system import stop_signals
from p2pfl.support.toml import parse_toml

F = TypeVar("F", bound=Callable[..., Any])

INTERRUPTED = 130
"""Exit code after Ctrl-C."""
PARTIAL = 3
"""Exit code of a node whose run has ended without a complete result."""

json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
json_list_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON list.")
json_result_option = click.option(
    "--json", "as_json", is_flag=True, help="Print one JSON object; all else to stderr."
)
quiet_option = click.option("--quiet", is_flag=True, help="Print only warnings and errors.")
allow_code = click.option(
    "--allow-code",
    is_flag=True,
    help="Allow running a Python file named in the input; it runs with all your permissions.",
)
running_node_argument = click.argument(
    "which", metavar="[NAME|STATE_DIR|ADDRESS]", required=False, shell_complete=state_dirs
)


def combine(*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Combine click options into one decorator, keeping their order in the help."""

    def decorate(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def missing_packages(*modules: str) -> str:
    """Return a message on which packages are missing and how to install them; "" if none is."""
    missing = [module for module in modules if find_spec(module) is None]
    verb = "is" if len(missing) == 1 else "are"
    message = f"{', '.join(missing)}, which {verb} not installed; pip install {' '.join(missing)}"
    return message if missing else ""


def require_packages(what: str, *modules: str) -> None:
    """Check that optional packages are installed.

    Raises:
        ConfigError: one is missing; the text says how to get it.
    """
    if missing := missing_packages(*modules):
        raise ConfigError(f"{what} needs {missing}")


@contextmanager
def interruptible() -> Iterator[None]:
    """Make every stop signal raise `KeyboardInterrupt` within the block."""
    before = {
        number: signal.signal(number, signal.default_int_handler) for number in stop_signals()
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


class StopSignals:
    """As `interruptible`, for a command that exits once it is interrupted.

    An exception at an arbitrary line can leave a lock held, or skip a clean-up. So after `defer`
    only `check` raises it, and signals after the first are ignored.
    """

    def __init__(self) -> None:
        self._has_come = self._is_deferred = False

    def __enter__(self) -> StopSignals:
        self._before = {number: signal.signal(number, self._note) for number in stop_signals()}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, signal.SIG_IGN if self._has_come else handler)

    def defer(self) -> None:
        """From now on, only take note of signals."""
        self._is_deferred = True

    def check(self) -> None:
        """Raise `KeyboardInterrupt` if a signal has come."""
        if self._has_come:
            raise KeyboardInterrupt

    def _note(self, *_: object) -> None:
        is_first, self._has_come = not self._has_come, True
        if is_first and not self._is_deferred:
            raise KeyboardInterrupt


def require_empty(folder: Path) -> Path:
    """Return `folder` if it is missing or empty, so that nothing is overwritten.

    Raises:
        ConfigError: it is not empty, or cannot be read.
    """
    try:
        is_empty = not any(folder.iterdir())
    except FileNotFoundError:
        return folder
    except OSError as error:
        raise ConfigError(f"--out {folder}: {error.strerror}; give a new folder") from None
    if not is_empty:
        raise ConfigError(f"--out {folder} is not empty; give a new folder")
    return folder


def read_config(path: str | Path | None) -> dict[str, Any]:
    """Read the TOML file given with `--config`; empty without one.

    Raises:
        ConfigError: it cannot be read, or is not TOML.
    """
    try:
        return {} if path is None else parse_toml(read_bounded(user_path(path)))
    except OSError as error:
        fix = "give the path of a TOML file"
        raise ConfigError(f"--config {path}: {error.strerror}; {fix}") from None
    except ConfigError as error:
        raise ConfigError(f"--config {path}: {error}") from None


def layout_of(task: str, swarm: str | None) -> str:
    """The digest of a task's model in a swarm; a task file is executed."""
    from p2pfl.learning.task import build_learner, find_task

    if product_loader.may_be_table(task) and product_loader.is_table(task):
        raise ConfigError(f"the model of {task} depends on all sites' tables; leave --task out")
    learner = build_learner(find_task(task, allow_code=True), swarm=swarm or "default", seed=0)
    return learner.layout.digest


class UserPath(click.Path):
    """The type of every path on the command line; a shell leaves the `~` of `--out=~/x` alone."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Expand a leading `~`, and then check the path."""
        return super().convert(user_text_path(os.fspath(value)), param, ctx)


class FloatRange(click.FloatRange):
    """A `click.FloatRange` that rejects NaN, which passes click's own bounds check."""

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse a number within the bounds.

        Raises:
            click.BadParameter: the value is not a number, or is out of bounds.
        """
        number: float = super().convert(value, param, ctx)
        if math.isnan(number):
            self.fail(f"{value!r} is not a number.", param, ctx)
        return number
