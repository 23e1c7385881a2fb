"""Terminal output of a run: live progress and the final result.

Drawing takes at most 1 % of the run's time, however slow the terminal. No thread is started,
because the simulator forbids foreign threads. Messages may be shown late but are not lost.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from rich import box
from rich.console import Console, Group, RenderableType
from rich.constrain import Constrain
from rich.live import Live
from rich.padding import Padding
from rich.progress_bar import ProgressBar
from rich.table import Column, Table
from rich.text import Text

from p2pfl.scenario.bottleneck import bottleneck
from p2pfl.scenario.checks import check_expectations, passed
from p2pfl.scenario.evidence import doubts, failures
from p2pfl.scenario.output.gains import gains
from p2pfl.scenario.output.wording import (
    bound_text,
    data_texts,
    figure_text,
    number,
    other_figures,
    percent,
    run_size_text,
    title,
)
from p2pfl.scenario.trace import NodeProgress, Progress, Trace
from p2pfl.support.units import count_text

_MESSAGES = 4
_NODES_IN_LINE = 5
_STYLES = {
    "training": "green",
    "alone": "green",
    "ended": "green",
    "killed": "bold red",
    "died": "bold red",
}
_STYLES |= {"frozen": "bold red", "starting": "yellow", "waiting": "dim", "away": "dim"}
_REDRAW_S, _LINE_EVERY_S = 0.2, 2.0
_COST_SHARE = 0.01
"""Maximum share of the run's time spent on drawing."""
_NOTES, _DOUBTS, _DEATHS, _GAINS = 5, 8, 3, 16
_VERDICT = ("bound", "measured", "")


@contextmanager
def progress_display(console: Console, title: str) -> Iterator[Callable[[Progress], None]]:
    """Yield a progress callback, which limits its own rate.

    On a terminal it is one screen, redrawn in place; elsewhere lines; nothing on a quiet console.
    """
    if console.quiet:
        yield lambda progress: None
        return
    display = _Screen(console, title) if console.is_terminal else _Lines(console, title)
    try:
        yield display.show
    finally:
        display.end()


class _Screen:
    """Redraws a few lines in place."""

    def __init__(self, console: Console, title: str) -> None:
        self._title = title
        self._live = Live(console=console, auto_refresh=False)
        self._messages: deque[str] = deque(maxlen=_MESSAGES)
        self._last: Progress | None = None
        self._next_at = 0.0
        self._live.start()

    def show(self, progress: Progress) -> None:
        """Record the progress, and redraw if due."""
        self._last = progress
        if progress.message:
            self._messages.append(message_line(progress))
        began = time.monotonic()
        if began >= self._next_at:
            self._draw(progress)
            ended = time.monotonic()
            self._next_at = ended + max(_REDRAW_S, (ended - began) / _COST_SHARE)

    def end(self) -> None:
        """Draw the final state and restore the cursor."""
        if self._last is not None:
            self._draw(self._last)
        self._live.stop()

    def _draw(self, progress: Progress) -> None:
        drawn = screen(self._title, progress, self._messages)
        # a terminal shows "^C" where the cursor is; on a new line it would shift what we draw over
        width = self._live.console.width - len("^C")
        self._live.update(Constrain(drawn, width), refresh=True)


class _Lines:
    """Prints every message, and a status line every few seconds."""

    def __init__(self, console: Console, title: str) -> None:
        self._console = console
        self._next_at = 0.0
        self._unprinted: Progress | None = None
        self._page = self._printed = ""
        self._print(title)

    def show(self, progress: Progress) -> None:
        """Print the message, if any, and the status line if due."""
        self._unprinted = progress
        if progress.page != self._page:
            self._page = progress.page
            self._print(page_line(progress.page))
        if progress.message:
            self._print(message_line(progress))
        now = time.monotonic()
        if now >= self._next_at:
            self._next_at = now + _LINE_EVERY_S
            self.end()

    def end(self) -> None:
        """Print the latest status line, unless it is unchanged."""
        if self._unprinted is not None and (text := status_line(self._unprinted)) != self._printed:
            self._print(text)
            self._printed = text
        self._unprinted = None

    def _print(self, text: str) -> None:
        self._console.print(text, markup=False, highlight=False, soft_wrap=True)


# --- rendering ------------------------------------------------------------------------------------


def page_line(page: str) -> str:
    """Format the address of the dashboard."""
    return f"watch it: {page} (every node's page shows the whole swarm)"


def message_line(progress: Progress) -> str:
    """Format the message with its time, in one line."""
    return f"{_when(progress)}  {' '.join(progress.message.split())}"


def status_line(progress: Progress) -> str:
    """Format the progress in one line; for few nodes, with the accuracy of each."""
    mean, distance = number(progress.mean), _short(progress.distance)
    if 0 < len(progress.nodes) <= _NODES_IN_LINE:
        nodes = "  ".join(f"{one.label or one.name} {_brief(one)}" for one in progress.nodes)
        return f"{_when(progress)}  mean {mean}  consensus distance {distance}  {nodes}"
    worst = number(progress.worst_tenth)
    return (
        f"{_percent(progress)}  {_when(progress)}  {progress.up} up  mean {mean}  "
        f"worst tenth {worst}  consensus distance {distance}  cycles {progress.cycles:.1f}"
    )


def screen(title: str, progress: Progress, messages: Iterable[str]) -> RenderableType:
    """Render the progress for a terminal."""
    bar = Table.grid(Column(ratio=1), Column(no_wrap=True), padding=(0, 2), expand=True)
    bar.add_row(
        ProgressBar(1.0, progress.done, complete_style="cyan", finished_style="green"),
        f"{_percent(progress)}  {progress.seconds:.1f} s" if progress.has_begun else "starting",
    )
    parts: list[RenderableType] = [_row((title, "bold"))]
    if progress.page:
        parts.append(Text(page_line(progress.page), "cyan", overflow="fold"))  # never cut off
    parts += [
        bar,
        _row(
            "accuracy  mean ",
            (number(progress.mean), "bold green"),
            "  worst tenth ",
            (number(progress.worst_tenth), "bold"),
        ),
        _row(
            (f"{progress.up:,}", "bold"),
            " up   consensus distance ",
            (_short(progress.distance), "bold"),
            "   cycles ",
            (f"{progress.cycles:.1f}", "bold"),
        ),
    ]
    if progress.nodes:
        parts.append(_nodes(progress.nodes))
    parts += [_row((text, "yellow")) for text in messages]
    return Padding(Group(*parts), (0, 1))


def _row(*parts: str | tuple[str, str]) -> Text:
    return Text.assemble(*parts, no_wrap=True, overflow="ellipsis")


def _table(*columns: Column) -> Table:
    return Table(
        *columns,
        box=box.SIMPLE_HEAD,
        show_edge=False,
        pad_edge=False,
        header_style="bold",
    )


def _nodes(nodes: Iterable[NodeProgress]) -> Table:
    """A row for each node."""
    table = _table(
        Column("node"),
        Column("state", min_width=8),
        Column("accuracy", justify="right"),
        Column("age", justify="right", min_width=7),
    )
    for one in nodes:
        state = Text(one.state, _STYLES.get(one.state, "yellow"))
        age = "-" if one.age is None else f"{one.age:,}"
        table.add_row(Text(one.label or one.name), state, number(one.accuracy), age)
    return table


def _brief(node: NodeProgress) -> str:
    return node.state if node.accuracy is None else number(node.accuracy)


def _when(progress: Progress) -> str:
    return f"t={progress.seconds:5.1f} s" if progress.has_begun else "starting "


def _percent(progress: Progress) -> str:
    return f"{int(100 * progress.done):3d} %"


def _short(value: float | None) -> str:
    return "-" if value is None else f"{value:.3g}"


# --- the result -----------------------------------------------------------------------------------


def print_result(trace: Trace, console: Console, files: list[Path], again: str) -> None:
    """Print the verdicts, the other figures and the paths of the output files.

    Args:
        files: the files written.
        again: how to reproduce the run; printed if it failed.
    """
    console.print()
    if verdicts := check_expectations(trace):
        table = _table(Column("expected"), *(Column(c, no_wrap=True) for c in _VERDICT))
        for one in verdicts:
            mark = Text("held", "green") if one.held else Text("MISSED", "bold red")
            bound, value = bound_text(one.name, one.bound), figure_text(one.name, one.value)
            table.add_row(title(one.name), bound, value, mark)
        console.print(table)
        console.print()
    if compared := gains(trace, _GAINS):
        first, *others = map(Text, compared.head)
        table = _table(Column(first), *(Column(head, justify="right") for head in others))
        for row in compared.rows:
            table.add_row(*map(Text, row.cells))
        console.print(Text(compared.verdict), table, "")
    for name, exit_report in list(trace.deaths.items())[:_DEATHS]:
        console.print(Text(f"{name} exited unexpectedly", "bold red"))
        lines = exit_report.splitlines()[-12:]
        console.print(Text("\n".join(f"  {row}" for row in lines)), soft_wrap=True)
    if len(trace.deaths) > _DEATHS:
        console.print(f"and {len(trace.deaths) - _DEATHS} more, in the report")
    if trace.deaths:
        console.print()
    grid = Table.grid(padding=(0, 2))
    for name, text in _details(trace):
        grid.add_row(Text(name), Text(text))
    console.print(grid)
    console.print()
    if limit := bottleneck(trace):
        console.print(Text(limit.sentence), soft_wrap=True)
    for text in doubts(trace)[:_DOUBTS]:
        console.print(Text(f"warning: {text}", "yellow"), soft_wrap=True)
    ok, held = passed(trace), sum(one.held for one in verdicts)
    head = Text("PASSED", "bold green") if ok else Text("FAILED", "bold red")
    why = f"{held} of {len(verdicts)} expectations held" if verdicts else "nothing was expected"
    if count := len(trace.deaths):
        why += f", {count_text(count, 'node')} died"
    if trace.unready:
        why += f"; {len(trace.unready)} of {trace.scenario.nodes} nodes had not finished starting"
    why += "".join(f", but {text}" for text in failures(trace))
    console.print(head.append(f"  {why}", "default not bold"))
    # never wrapped, so that they can be copied
    for path in files:
        console.print(Text(f"  {path}"), soft_wrap=True)
    if not ok:
        console.print(Text(again), soft_wrap=True)


def _details(trace: Trace) -> Iterator[tuple[str, str]]:
    """Yield (label, text) for the measurements that have no expectation."""
    yield from other_figures(trace).items()
    if total := sum(trace.outcomes.values()):
        parts = sorted(trace.outcomes.items(), key=lambda item: -item[1])
        ended = ", ".join(f"{percent(count / total)} {how}" for how, count in parts if count)
        yield "exchanges", f"{total:,}: {ended}"
    yield "ran", run_size_text(trace)
    if trace.event_hash is not None:
        yield "event hash", f"{trace.event_hash[:16]} of {trace.events or 0:,} events"
    yield from (("data of", text) for text in data_texts(trace))
    warned = doubts(trace)[:_DOUBTS]
    notes = [note for note in trace.notes if note not in warned]
    yield from (("note", note) for note in notes[:_NOTES])
    if len(notes) > _NOTES:
        yield "note", f"and {len(notes) - _NOTES} more, in the report"
