"""The screen of `p2pfl watch`: a table of the nodes, curves, and what happened.

Rule of the file: widgets are textual's, curves plotext's. Texts are `rich.text.Text`, never markup:
names come from strangers.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing
from typing import ClassVar, TypeAlias

import plotext
from rich.text import Text
from textual import events
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Vertical, VerticalScroll
from textual.reactive import reactive
from textual.widget import Widget
from textual.widgets import DataTable, Footer, HelpPanel, Input, Sparkline, Static

from p2pfl.cli.watch import Snapshot
from p2pfl.cli.watch_view import View, clock
from p2pfl.dashboard.view import FIELDS

CURVES_MAX = 24
"""Of single nodes, as many as a plot can show."""

ROWS_MAX = 200
"""Of the table: to draw a thousand every few seconds takes too much of a processor."""

WIDE = 120
"""From so many columns on the panes stand in two columns."""

_EVENTS = {"happened": "what happened", "merged": "latest exchanges"}
_COLOURS = {
    "training": "green",
    "alone": "yellow",
    "throttled": "cyan",
    "suspect": "bold yellow",
    "dead": "bold red",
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
#filter { display: none; height: 1; border: none; }
.-wide #below {
    layout: horizontal;
    height: 1fr;
    #left, #right, Plot, #happened, #merged { height: 1fr; }
    #left { width: 3fr; }
    #right { width: 2fr; margin-left: 1; }
}
"""

Curve: TypeAlias = tuple[Iterable[tuple[float, float | None]], str, str | None]
"""Time and value of each point, colour, and name in the legend."""


class Plot(Widget):
    """Curves over time, drawn for the room that there is; the last ones are on top.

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
        """The curves, with their scales."""
        plotext.clear_figure()
        plotext.theme("clear")
        plotext.frame(False)
        plotext.plotsize(*self.size)
        # textual writes by standard error; a terminal may show no more than Latin-1
        encoding = (getattr(sys.__stderr__, "encoding", None) or "").lower()
        marker = "braille" if encoding.startswith("utf") else "*"
        times: list[float] = []
        values = [] if self._top is None else [0.0, self._top]
        for points, colour, name in self.curves:
            known = [point for point in points if point[1] is not None]
            if known:
                plotext.plot(*zip(*known, strict=True), marker=marker, color=colour, label=name)
                times += [known[0][0], known[-1][0]]
                values += [value for _, value in known if value is not None]
        if not times:
            return Text("nothing was measured yet", "dim")
        if self._top is not None:
            # a curve that lies outside, as a liar's may, would end plotext
            plotext.ylim(min(values), max(values))
        steps = max(1, self.size.width // 20)
        ticks = [min(times) + (max(times) - min(times)) * i / steps for i in range(steps + 1)]
        plotext.xticks(ticks, [clock(at) for at in ticks])
        return Text.from_ansi(plotext.build())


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
    def marked(self) -> str | None:
        """The node under the cursor."""
        return self.ordered_rows[self.cursor_row].key.value if self.row_count else None

    def fill(self, view: View, texts: Mapping[str, Sequence[str]]) -> None:
        """Show these rows; the cursor stays on its node, and what is seen stays where it is."""
        marked, (left, top) = self.marked, self.scroll_offset
        titles = [field.title for field in view.fields]
        if titles != [str(column.label) for column in self.ordered_columns]:
            self.clear(columns=True)
            self.add_columns(*map(Text, titles))
        self.clear()
        state = [field.key for field in view.fields].index("state")
        for node, row in texts.items():
            cells = [Text(text) for text in row]
            cells[state].stylize(_COLOURS.get(row[state], "dim"))
            self.add_row(*cells, key=node)
        if marked is not None and marked in texts:
            self.move_cursor(row=list(texts).index(marked), scroll=False)
        self.scroll_to(left, top, animate=False, immediate=True)


class WatchApp(App[None]):
    """The screen: it draws what comes until somebody quits."""

    CSS = _CSS
    ENABLE_COMMAND_PALETTE = False
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("q", "quit", "quit"),
        Binding("ctrl+c", "quit", "quit", show=False, priority=True),
        Binding("question_mark", "explain", "help"),
        Binding("s", "sort(1)", "sort"),
        Binding("S", "sort(-1)", "sort by the column before", show=False),
        Binding("r", "reverse", "reverse"),
        # before all others, so that the letters that come with it are not keys of the table
        Binding("slash", "filter", "filter", priority=True),
        Binding("escape", "unfilter", "all nodes", show=False),
        Binding("d", "toggle_dark", "dark or light", show=False),
    ]

    def __init__(self, snapshots: AsyncGenerator[Snapshot, None]) -> None:
        super().__init__()
        self._snapshots = snapshots
        self._view: View | None = None
        self._sorted_by, self._is_reversed = 0, False

    def compose(self) -> ComposeResult:
        """A head, the panes, and the keys."""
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
        yield Input(id="filter", placeholder="part of a row")
        yield Footer()

    def on_mount(self) -> None:
        """Begin to follow."""
        self.query_one(Nodes).focus()
        self.run_worker(self._follow())

    def on_resize(self, event: events.Resize) -> None:
        """One column of panes, or two."""
        self.screen.set_class(event.size.width >= WIDE, "-wide")

    async def _follow(self) -> None:
        async with aclosing(self._snapshots) as snapshots:
            async for snapshot in snapshots:
                self._show(snapshot)

    def _show(self, snapshot: Snapshot) -> None:
        view, source, is_live = snapshot
        text = Text(f"swarm '{view.swarm}'  {view.counted}\n" if view else "", "bold")
        text.append(source, "not bold green" if is_live else "red")
        if view is not None:
            text.append("".join(f"\n{notice}" for notice in view.notices), "yellow")
            text.append(f"\n{view.figures}\n{view.traffic}", "not bold")
            for name, lines in (("happened", view.events), ("merged", view.exchanges)):
                told = "\n".join(f"{clock(at)}  {what}" for at, what in lines)
                self.query_one(f"#{name} > Static", Static).update(Text(told))
            distance = [(at, value) for at, *_, value in view.overall]
            self.query_one("#distance", Plot).curves = [(distance, "cyan", None)]
            stale, (edges, counts) = self.query_one(Sparkline), view.staleness
            stale.data = counts
            known = ", ".join(f"{edge:g}" for edge in edges if edge is not None)
            stale.border_title = f"exchanges by staleness, from {known} cycles"
            self._view = view
            self._arrange()
        self.query_one("#head", Static).update(text)

    def _arrange(self) -> None:
        """Fill the table as it is sorted and filtered now."""
        view = self._view
        if view is not None:
            by, wanted = self._sorted_by % len(view.fields), self.query_one(Input).value
            shown = view.rows(by, is_reversed=self._is_reversed, wanted=wanted, most=ROWS_MAX)
            table = self.query_one(Nodes)
            table.fill(view, shown)
            way = "falling" if self._is_reversed else "rising"
            table.border_title = (
                f"{len(shown)} of {len(view.states)} nodes, {view.fields[by].title} {way}"
            )

    def on_data_table_row_highlighted(self) -> None:
        """Draw the accuracy; the curve of the marked node stands out."""
        view, marked = self._view, self.query_one(Nodes).marked
        if view is None:
            return
        curves: list[Curve] = [
            (points, "blue", None) for points in list(view.accuracy.values())[:CURVES_MAX]
        ]
        curves.append(([(at, worst) for at, _, worst, _ in view.overall], "orange", "worst tenth"))
        curves.append(([(at, mean) for at, mean, *_ in view.overall], "green", "mean"))
        if marked is not None:
            curves.append((view.accuracy[marked], "magenta", view.label(marked)))
        self.query_one("#accuracy", Plot).curves = curves

    # --- keys ------------------------------------------------------------------------------------

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool:
        """A slash is a letter where one writes."""
        return not (action == "filter" and isinstance(self.focused, Input))

    def action_sort(self, step: int) -> None:
        """Sort by another column."""
        self._sorted_by += step
        self._arrange()

    def action_reverse(self) -> None:
        """Sort the other way round."""
        self._is_reversed = not self._is_reversed
        self._arrange()

    def on_data_table_header_selected(self, event: DataTable.HeaderSelected) -> None:
        """Sort by the column that was clicked on; the same again: the other way round."""
        self._is_reversed = event.column_index == self._sorted_by and not self._is_reversed
        self._sorted_by = event.column_index
        self._arrange()

    def action_filter(self) -> None:
        """Ask for what rows must contain."""
        asked = self.query_one(Input)
        asked.display = True
        self.screen.set_focus(asked)

    def action_unfilter(self) -> None:
        """Show all nodes again, and no help."""
        asked = self.query_one(Input)
        asked.value, asked.display = "", False
        self.query_one(Nodes).focus()
        self.action_hide_help_panel()

    def on_input_changed(self) -> None:
        """Choose while it is typed."""
        self._arrange()

    def on_input_submitted(self) -> None:
        """Go on in the table."""
        self.query_one(Nodes).focus()

    def action_explain(self) -> None:
        """Show what keys and columns mean, or hide it."""
        if self.query(HelpPanel):
            self.action_hide_help_panel()
        else:
            self.action_show_help_panel()
