"""What several commands check of what they were given."""

from __future__ import annotations

import math
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click

from p2pfl.errors import ConfigError

allow_code = click.option(
    "--allow-code",
    is_flag=True,
    help="Run a Python file that is named in what you were given: it can do all that you can.",
)


def missing_packages(*modules: str) -> str:
    """What is said of those packages that are not installed, and how to get them; "" if all are."""
    missing = [module for module in modules if find_spec(module) is None]
    there = f"{', '.join(missing)}, which is not installed; pip install {' '.join(missing)}"
    return there if missing else ""


def require_packages(what: str, *modules: str) -> None:
    """Check that packages are there before anything begins.

    Raises:
        ConfigError: one is missing; the text says how to get it.
    """
    if missing := missing_packages(*modules):
        raise ConfigError(f"{what} needs {missing}")


def stop_signals() -> list[signal.Signals]:
    """The signals that end a command in order.

    SIGHUP, which says that the terminal has closed, is none where `nohup` had it ignored.
    """
    ignored = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return [signal.SIGINT, signal.SIGTERM, *[signal.SIGHUP] * (not ignored)]


@contextmanager
def interruptible() -> Iterator[None]:
    """Let the other signals that stop a command end this block as Ctrl-C does."""
    before = {
        number: signal.signal(number, signal.default_int_handler) for number in stop_signals()
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def require_empty(folder: Path) -> Path:
    """A folder that does not exist yet, or is empty: nothing of another run is overwritten.

    Raises:
        ConfigError: something is in it.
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


class FloatRange(click.FloatRange):
    """As click's, which takes "nan" for a number within all bounds."""

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """A number within the bounds.

        Raises:
            click.BadParameter: it is none.
        """
        found: float = super().convert(value, param, ctx)
        if math.isnan(found):
            self.fail(f"{value!r} is no number.", param, ctx)
        return found
