"""The full-screen app of `p2pfl watch`: node table, plots and event lists.

Built on textual and plotext. Text is always `rich.text.Text`, never markup, because node names are
untrusted.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing
from typing import ClassVar

import plotext
from rich.text import Text
from textual import events
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Vertical, VerticalScroll
from textual.reactive import reactive
from textual.widget import Widget
from textual.widgets import DataTable, Footer, HelpPanel, Sparkline, Static

from p2pfl.cli.watch_view import Snapshot, View, clock
from p2pfl.dashboard.view import FIELDS

CURVES_MAX = 24
"""Maximum number of per-node curves in a plot."""

ROWS_MAX = 200
"""Maximum table rows: redrawing a thousand every few seconds costs too much CPU."""

WIDE = 120
"""Terminal width from which the panes are laid out in two columns."""

_REST_MAX_S = 5.0
"""A drawing can take any time if the process is suspended meanwhile; the rest after it must not."""

_EVENTS = {"happened": "timeline", "merged": "latest exchanges"}
_COLOURS = {
    "training": "green",
    "alone": "yellow",
    "idle": "yellow",
    "not mixing": "yellow",
    "slow": "yellow",
    "throttled": "cyan",
    "suspect": "bold yellow",
    "dead": "bold red",
    "absent": "red",
    "denied": "magenta",
    "locked out": "magenta",
}

_CSS = """
#head { height: auto; max-height: 35vh; }
#panes { scrollbar-size-vertical: 1; }
#below, #left, #right { height: auto; }
Nodes, Plot, Sparkline, #happened, #merged {
    border-top: solid $primary; border-title-color: $text-muted; height: 11;
    &:focus { border-top: heavy $accent; border-title-color: $accent; }
}
Nodes { height: auto; max-height: 45vh; }
Sparkline { height: 3; }
.-wide #below {
    layout: horizontal;
    height: 1fr;
    #left, #right, Plot, #happened, #merged { height: 1fr; }
    #left { width: 3fr; }
    #right { width: 2fr; margin-left: 1; }
}
"""

type Curve = tuple[Iterable[tuple[float, float | None]], str, str | None]
"""Time and value of each point, colour, and name in the legend."""


class Plot(Widget):
    """A time-series plot that fills its widget; later curves are drawn on top.

    Args:
        id: of the widget.
        title: above it.
        top: the scale goes from 0 to this at least; None: only as far as the values do.
    """

    curves: reactive[Sequence[Curve]] = reactive(())

    def __init__(
        self,
        id: str,  # noqa: A002 (Textual's name)
        title: str,
        top: float | None = None,
    ) -> None:
        super().__init__(id=id)
        self.border_title = title
        self._top = top

    def render(self) -> Text:
        """Draw the legend, the curves and the axes."""
        figure = plotext.figure
        figure.clear()
        figure.theme("colorless")
        figure.axes(False)
        plotext.terminal.limit(False, False)  # or it keeps the terminal's size at its import
        figure.plot_size(self.size.width, max(1, self.size.height - 1))
        # textual writes to standard error, whose encoding may lack braille
        encoding = (getattr(sys.__stderr__, "encoding", None) or "").lower()
        marker = "braille" if encoding.startswith("utf") else "*"
        times: list[float] = []
        values = [] if self._top is None else [0.0, self._top]
        legend = Text()  # plotext's own is a box, which would hide a small plot
        for points, colour, name in self.curves:
            # plotext fails if the range overflows, as a byzantine node's values can make it
            known = [(at, min(max(y, -1e300), 1e300)) for at, y in points if y is not None]
            if known:
                columns = zip(*known, strict=True)
                figure.draw(figure.signal(*columns, marker=plotext.marker(marker, colour)).lines())
                times += [known[0][0], known[-1][0]]
                values += [value for _, value in known]
                if name is not None:
                    legend += Text.from_ansi(plotext.colorize(f"{name}  ", colour).string())
        if not times:
            return Text("nothing was measured yet", "dim")
        if self._top is not None:
            figure.ruler("y").lim(min(values), max(values))
        steps = max(1, self.size.width // 20)
        ticks = [min(times) + (max(times) - min(times)) * i / steps for i in range(steps + 1)]
        figure.ruler("x").ticks(ticks, [clock(at) for at in ticks])
        legend.truncate(self.size.width)
        return Text.assemble(legend, "\n", Text.from_ansi(figure.build().string()))


class Nodes(DataTable[Text]):
    """The table of nodes; the cursor marks one of them."""

    HELP = "\n".join(f"- **{field.title}** {field.meaning}" for field in FIELDS)
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("j", "cursor_down", show=False),
        Binding("k", "cursor_up", show=False),
        Binding("home,g", "scroll_top", show=False),
        Binding("end,G", "scroll_bottom", show=False),
    ]

    @property
    def selected(self) -> str | None:
        """The node under the cursor."""
        return self.ordered_rows[self.cursor_row].key.value if self.row_count else None

    def fill(self, view: View, texts: Mapping[str, Sequence[str]]) -> None:
        """Replace the rows, keeping the selected node and the scroll position."""
        selected, (left, top) = self.selected, self.scroll_offset
        titles = [field.title for field in view.fields]
        if titles != [str(column.label) for column in self.ordered_columns]:
            self.clear(columns=True)
            self.add_columns(*map(Text, titles))
        self.clear()
        keys = [field.key for field in view.fields]
        state = keys.index("state")
        alarm = keys.index("alarm") if "alarm" in keys else None
        for node, row in texts.items():
            cells = [Text(text) for text in row]
            cells[state].stylize(_COLOURS.get(row[state], "dim"))
            if alarm is not None and row[alarm] not in ("none", "-"):
                cells[alarm].stylize("bold red")
            self.add_row(*cells, key=node)
        if selected is not None and selected in texts:
            self.move_cursor(row=list(texts).index(selected), scroll=False)
        self.scroll_to(left, top, animate=False, immediate=True)


class WatchApp(App[None]):
    """Draws the newest snapshot until the user quits."""

    CSS = _CSS
    ENABLE_COMMAND_PALETTE = False
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("q", "quit", "quit"),
        Binding("ctrl+c", "quit", "quit", show=False, priority=True),
        Binding("question_mark", "explain", "help"),
        Binding("escape", "hide_help_panel", show=False),
        Binding("d", "toggle_dark", "dark or light", show=False),
    ]

    def __init__(self, snapshots: AsyncGenerator[Snapshot]) -> None:
        super().__init__()
        self._snapshots = snapshots
        self._newest: asyncio.Queue[Snapshot] = asyncio.Queue(1)
        self._view: View | None = None

    def compose(self) -> ComposeResult:
        """Create the header, the panes and the footer."""
        yield Static(id="head")
        with VerticalScroll(id="panes", can_focus=False):
            yield Nodes(id="nodes", cursor_type="row")
            with Vertical(id="below"):
                with Vertical(id="left"):
                    yield Plot("accuracy", "accuracy", top=1.0)
                with Vertical(id="right"):
                    yield Plot("distance", "consensus distance")
                    yield Sparkline(id="staleness")
                    for name, title in _EVENTS.items():
                        with VerticalScroll(id=name) as pane:
                            pane.border_title = title
                            yield Static()
        yield Footer()

    def on_mount(self) -> None:
        """Start consuming snapshots."""
        self.query_one(Nodes).focus()
        self.run_worker(self._follow())
        self.run_worker(self._draw())

    def on_resize(self, event: events.Resize) -> None:
        """Switch between one and two columns of panes."""
        self.screen.set_class(event.size.width >= WIDE, "-wide")

    async def _follow(self) -> None:
        async with aclosing(self._snapshots) as snapshots:
            async for snapshot in snapshots:
                if self._newest.full():
                    self._newest.get_nowait()
                self._newest.put_nowait(snapshot)

    async def _draw(self) -> None:
        """Draw the newest snapshot, and then rest for as long as that took.

        A key needs many turns of the event loop to take effect. Without the rest, a device that
        draws more slowly than the views arrive would spend each of those turns on a drawing.
        """
        while True:
            snapshot = await self._newest.get()
            began, drawn = time.monotonic(), asyncio.Event()
            self._show(snapshot)
            self.call_after_refresh(drawn.set)
            await drawn.wait()
            await asyncio.sleep(min(time.monotonic() - began, _REST_MAX_S))

    def _show(self, snapshot: Snapshot) -> None:
        view, source, is_live = snapshot
        text = Text(f"swarm '{view.swarm}'  {view.counts}\n" if view else "", "bold")
        text.append(source, "not bold green" if is_live else "red")
        if view is not None:
            text.append("" if is_live else f"\nthese figures are from {clock(view.at)}", "red")
            text.append("".join(f"\n{line}" for line in view.progress))
            text.append("".join(f"\n{notice}" for notice in view.notices), "yellow")
            text.append(f"\n{view.figures}\n{view.traffic}", "not bold")
            for name, lines in (("happened", view.events), ("merged", view.exchanges)):
                log = "\n".join(f"{clock(at)}  {what}" for at, what in lines)
                self.query_one(f"#{name} > Static", Static).update(Text(log))
            distance = [(at, value) for at, *_, value in view.overall]
            self.query_one("#distance", Plot).curves = [(distance, "cyan", None)]
            stale, (edges, counts) = self.query_one(Sparkline), view.staleness
            stale.data = counts
            known = ", ".join(f"{edge:g}" for edge in edges if edge is not None)
            stale.border_title = f"exchanges by staleness, from {known} cycles"
            self._view = view
            table, shown = self.query_one(Nodes), view.rows(ROWS_MAX)
            table.fill(view, shown)
            table.border_title = f"{len(shown)} of {len(view.states)} nodes"
        self.query_one("#head", Static).update(text)

    def on_data_table_row_highlighted(self) -> None:
        """Draw the accuracy; the curve of the marked node stands out."""
        view, selected = self._view, self.query_one(Nodes).selected
        if view is None:
            return
        curves: list[Curve] = [
            (points, "blue", None) for points in list(view.accuracy.values())[:CURVES_MAX]
        ]
        if view.has_tenths:
            tenths = [(at, worst) for at, _, worst, _ in view.overall]
            curves.append((tenths, "orange", "worst tenth"))
        curves.append(([(at, mean) for at, mean, *_ in view.overall], "green", "mean"))
        if selected is not None:
            curves.append((view.accuracy[selected], "magenta", view.label(selected)))
        self.query_one("#accuracy", Plot).curves = curves

    # --- keys ------------------------------------------------------------------------------------

    def action_explain(self) -> None:
        """Show what keys and columns mean, or hide it."""
        if self.query(HelpPanel):
            self.action_hide_help_panel()
        else:
            self.action_show_help_panel()
