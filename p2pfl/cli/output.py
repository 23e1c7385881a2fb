"""Command output: results on standard output, progress and errors on standard error.

All text is sanitised here, because names, files and errors may be untrusted. A closed pipe (`|
head`) ends a command quietly; a full disk is reported. Neither ends a node, whose output is
spooled. Output that is not a terminal is never truncated or wrapped, because programs read it.
"""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

import click

from p2pfl.errors import P2pflError
from p2pfl.support.text import SPELL_OUT, one_line, printable

if TYPE_CHECKING:
    from rich.console import Console

    from p2pfl.support.spool import Spool

_UNBOUNDED = 100_000
"""Width in columns of an output that is not a terminal."""


class OutputError(P2pflError):
    """Standard output or standard error cannot be written."""


class _Stream(io.TextIOWrapper):
    """A text stream that turns write errors into an `OutputError` naming the stream."""

    spool: Spool | None = None

    def write(self, text: str) -> int:
        if self.spool is not None:
            self.spool.write(text)
            return len(text)
        with self._translate_errors():
            return super().write(text)

    def flush(self) -> None:
        with self._translate_errors():
            super().flush()

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except BrokenPipeError:
            raise  # its reader is gone: click ends the command
        except OSError as error:
            with suppress(OSError, ValueError):  # discard what Python flushes at exit
                os.dup2(os.open(os.devnull, os.O_WRONLY), self.fileno())
            what = "output" if self.name == "<stdout>" else "error"
            reason = error.strerror or error
            raise OutputError(f"standard {what} cannot be written: {reason}") from None


def prepare_streams() -> None:
    """Spell out unencodable characters in output, and open closed standard streams on /dev/null.

    Call this before opening any file: the file would get the descriptor of a closed stream, and
    with it whatever libraries print.
    """
    for name in ("stdin", "stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:
            mode = "r" if name == "stdin" else "w"
            stream = open(os.devnull, mode, encoding="utf-8")  # noqa: SIM115, PTH123
            setattr(sys, name, stream)
        if name != "stdin" and type(stream) is io.TextIOWrapper:
            is_line = stream.line_buffering
            encoding, buffer = stream.encoding, stream.detach()
            wrapper = _Stream(buffer, encoding, errors=SPELL_OUT, line_buffering=is_line)
            setattr(sys, name, wrapper)
            # the original stream is detached now, and textual writes to it
            setattr(sys, f"__{name}__", wrapper)


def spool_streams(what: str) -> bool:
    """Let no later print block or fail, whoever makes it; return whether this call began that.

    Args:
        what: goes on if standard output cannot be written, as in `node`.
    """
    from p2pfl.support.spool import Spool

    out, err = sys.stdout, sys.stderr
    if not (isinstance(out, _Stream) and isinstance(err, _Stream)) or err.spool is not None:
        return False

    def warn(error: OSError) -> None:
        if not isinstance(error, BrokenPipeError):
            reason = f"standard output cannot be written: {error.strerror or error}"
            err.write(f"p2pfl: {reason}; the {what} goes on\n")

    out.flush()
    err.spool = Spool(err)
    # one queue keeps the order in one file; Windows gives pipes and consoles no identity
    is_one = os.fstat(out.fileno()).st_ino and os.path.sameopenfile(out.fileno(), err.fileno())
    out.spool = err.spool if is_one else Spool(out, warn)
    return True


def drain_streams() -> None:
    """Write what is spooled, unless the output is blocked; `os._exit` would lose it."""
    for spool in _spools():
        spool.drain()


def confirm(question: str, *, default: bool) -> bool:
    """Ask for yes or no, once the terminal has shown all that was printed before."""
    for spool in _spools():
        spool.drain(patience_s=None)
    return click.confirm(question, default=default)


def _spools() -> list[Spool]:
    streams = (one for one in (sys.__stdout__, sys.__stderr__) if isinstance(one, _Stream))
    return list(dict.fromkeys(one.spool for one in streams if one.spool is not None))


def echo(text: str, *, err: bool = False, nl: bool = True) -> None:
    """Print text with unprintable characters replaced.

    Raises:
        OutputError: the output cannot be written.
        BrokenPipeError: the reader closed the pipe.
    """
    # pass the stream, or click treats an ASCII terminal as a misconfigured UTF-8 one
    out = sys.stderr if err else sys.stdout
    try:
        click.echo(printable(text, lines=True), out, nl=nl)  # noqa: TID251
    except OSError:
        if not _spools():  # else a node's task has put a stream of its own in place of ours
            raise


def make_console(*, stderr: bool = False, quiet: bool = False) -> Console:
    """Create a rich console, of unlimited width if its output is not a terminal.

    Args:
        stderr: write to standard error, as progress does.
        quiet: print nothing.
    """
    from rich.console import Console, ConsoleOptions, RenderableType
    from rich.segment import Segment

    class Printable(Console):
        """A console that sanitises text but keeps its own colours and layout."""

        def render(
            self, renderable: RenderableType, options: ConsoleOptions | None = None
        ) -> Iterator[Segment]:
            for text, style, control in super().render(renderable, options):
                yield Segment(text if control else printable(text, lines=True), style, control)

    # users' names may look like markup or emoji codes, as "disk [/data]" and "rack:a:" do
    create = partial(
        Printable, markup=False, emoji=False, highlight=False, stderr=stderr, quiet=quiet
    )
    console = create()
    if not console.is_terminal and "COLUMNS" not in os.environ:
        console = create(width=_UNBOUNDED)
    return console


@contextmanager
def progress_note(text: str, *, quiet: bool = False) -> Iterator[None]:
    """Announce slow work on standard error; on a terminal, erase the note afterwards."""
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


def table_lines(rows: Sequence[Mapping[str, str]]) -> Iterator[str]:
    """Yield a header line and aligned rows; a wide character takes two columns."""
    from rich.cells import cell_len, set_cell_size

    cells = [list(rows[0]), *([one_line(cell) for cell in row.values()] for row in rows)]
    widths = [max(map(cell_len, column)) for column in zip(*cells, strict=True)]
    for line in cells:
        yield "  ".join(map(set_cell_size, line, widths, strict=False)).rstrip()


def open_in_browser(url: str) -> None:
    """Open a page, or say that this failed; blocks until some browsers exit."""
    import webbrowser

    if not webbrowser.open(url):
        echo("p2pfl: no browser could be started here; open the address yourself", err=True)
