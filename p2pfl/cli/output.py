"""Output of commands: the answer on standard output, progress and errors on standard error.

Rule of the file: all text becomes printable here, because names, files and errors may be somebody
else's. A reader that went away (`| head`) ends a command quietly; a full disk is told as such.
Where the output is no terminal nothing is cut off or wrapped, because programs read there.
"""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import click

from p2pfl.errors import P2pflError
from p2pfl.text import printable

if TYPE_CHECKING:
    from rich.console import Console

_UNBOUNDED = 100_000
"""Columns of an output that is no terminal."""


class OutputError(P2pflError):
    """Standard output takes nothing more."""


class _Stream(io.TextIOWrapper):
    """A text stream that says which output it was that cannot be written."""

    def write(self, text: str) -> int:
        with self._blamed():
            return super().write(text)

    def flush(self) -> None:
        with self._blamed():
            super().flush()

    @contextmanager
    def _blamed(self) -> Iterator[None]:
        try:
            yield
        except BrokenPipeError:
            raise  # its reader is gone: click ends the command
        except OSError as error:
            with suppress(OSError, ValueError):  # what Python would still flush at its end
                os.dup2(os.open(os.devnull, os.O_WRONLY), self.fileno())
            what = "output" if self.name == "<stdout>" else "error"
            reason = error.strerror or error
            raise OutputError(f"standard {what} cannot be written: {reason}") from None


def prepare_streams() -> None:
    """Make standard output and error take every text: as far as they can write it, or if closed.

    To be called before any file is opened: it would get the number of a closed one, and what
    libraries print.
    """
    for name in ("stdin", "stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:
            mode = "r" if name == "stdin" else "w"
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115, PTH123
        elif name != "stdin" and type(stream) is io.TextIOWrapper:
            is_line = stream.line_buffering
            encoding, buffer = stream.encoding, stream.detach()
            ours = _Stream(buffer, encoding, errors="replace", line_buffering=is_line)
            setattr(sys, name, ours)
            # the first one has no buffer any more, and textual writes there
            setattr(sys, f"__{name}__", ours)


def echo(text: str, *, err: bool = False, nl: bool = True) -> None:
    """Print lines that are printable.

    Raises:
        OutputError: the output takes nothing more.
        BrokenPipeError: nobody reads it any more.
    """
    # named, because click takes an ASCII terminal for a misconfigured one of UTF-8
    out = sys.stderr if err else sys.stdout
    click.echo(printable(text, lines=True), out, nl=nl)  # noqa: TID251


def make_console(*, stderr: bool = False, quiet: bool = False) -> Console:
    """A console that is as wide as need be where its output is no terminal.

    Args:
        stderr: it is for progress, because the answer has standard output for itself.
        quiet: it prints nothing.
    """
    from rich.console import Console, ConsoleOptions, RenderableType
    from rich.segment import Segment

    class Printable(Console):
        """Its colours and layout are ours; the texts in it may be of others."""

        def render(
            self, renderable: RenderableType, options: ConsoleOptions | None = None
        ) -> Iterator[Segment]:
            for text, style, control in super().render(renderable, options):
                yield Segment(text if control else printable(text, lines=True), style, control)

    console = Printable(highlight=False, stderr=stderr, quiet=quiet)
    if not console.is_terminal and "COLUMNS" not in os.environ:
        console = Printable(highlight=False, stderr=stderr, quiet=quiet, width=_UNBOUNDED)
    return console


@contextmanager
def progress_note(text: str, *, quiet: bool = False) -> Iterator[None]:
    """Say on standard error what takes its time; on a terminal only until it is done."""
    if quiet:
        yield
        return
    is_terminal = sys.stderr.isatty()
    echo(f"{text} ...", err=True, nl=not is_terminal)
    try:
        yield
    finally:
        if is_terminal:
            click.echo("\r\x1b[K", err=True, nl=False)  # noqa: TID251 (our own)
