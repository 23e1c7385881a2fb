from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from rich.cells import cell_len
from textual.pilot import Pilot

from p2pfl.cli.watch import Snapshot
from p2pfl.cli.watch_screen import ROWS_MAX, Nodes, Plot, WatchApp
from p2pfl.cli.watch_view import View
from tests.cli.watch_server import id_of, node_row, view

pytestmark = pytest.mark.slow

TIMEOUT_S = 90.0
SMALL, USUAL, LARGE = (30, 8), (80, 24), (200, 50)
PANES = ("nodes", "accuracy", "distance", "happened", "merged")


def text(app: WatchApp) -> str:
    """What is on the screen."""
    return "\n".join(strip.text for strip in app.screen._compositor.render_strips())


@asynccontextmanager
async def shown(
    *views: dict[str, Any], size: tuple[int, int] = LARGE
) -> AsyncIterator[tuple[WatchApp, Pilot[None]]]:
    """The screen, once the last of these views is drawn."""
    parsed = [View(json.loads(json.dumps(one))) for one in views]

    async def snapshots() -> AsyncGenerator[Snapshot]:
        yield Snapshot(None, "looking for nodes", is_live=False)
        for one in parsed:
            await asyncio.sleep(0)
            yield Snapshot(one, "following anna (h:1)", is_live=True)
        await asyncio.Event().wait()

    app = WatchApp(snapshots())
    async with asyncio.timeout(TIMEOUT_S), app.run_test(size=size) as pilot:
        await until(pilot, lambda: app._view is parsed[-1] if views else "looking" in text(app))
        await pilot.pause()
        yield app, pilot


async def until(pilot: Pilot[None], condition: Callable[[], object]) -> None:
    while not condition():
        await pilot.pause(0.02)


@pytest.mark.extended
async def test_a_large_screen_shows_the_whole_view() -> None:
    # markup in a text is text
    nodes = [
        node_row(0, is_self=True, name="[red]x[/]"),
        node_row(1, state="dead", refusals={"timeout": 3}, throttled="[bold"),
    ]
    found = view(0, 2, nodes=nodes, warnings=["its clock is wrong"], throttled=["[/]"])
    async with shown(found) as (app, pilot):
        await until(pilot, lambda: "q quit" in text(app))
        for part in (
            *("swarm 'kitchen'  2 nodes: 1 training, 1 dead", "following anna (h:1)"),
            *("its clock is wrong", "[/]", "faults: timeout ×3; throttled: [bold"),
            *("accuracy 0.875", "consensus distance", "mean", "[red]x[/] started"),
            *("exchanges by staleness, from 0, 0.25, 0.5, 1 cycles", "████████"),
            "boris: mixed with weight 0.42",
        ):
            assert part in text(app), text(app)
        # accuracy is drawn between 0 and 1
        drawn = text(app).partition("─accuracy")[2].splitlines()
        scale = {line[:4] for line in drawn if line[:1].isdigit()}
        assert {"0.00", "1.00"} <= scale, text(app)
        assert max(scale) == "1.00"


@pytest.mark.extended
async def test_a_plot_spans_the_most_distant_values_that_a_node_can_report() -> None:
    async with shown(view(0, 2)) as (app, pilot):
        points = [(0.0, 1.7e308), (60.0, -1.7e308)]
        app.query_one("#distance", Plot).curves = [(points, "cyan", "wild")]
        await until(pilot, lambda: "wild" in text(app))


@pytest.mark.extended
async def test_the_screen_follows_the_size_of_the_terminal_and_tab_shows_each_pane() -> None:
    async with shown() as (app, _):
        assert "looking for nodes" in text(app)
        assert "nothing was measured yet" in text(app)
    async with shown(view(0, 20)) as (app, pilot):
        for size in (SMALL, (119, 40), (120, 40), (1, 1), USUAL):
            await pilot.resize_terminal(*size)
            await pilot.pause()
            assert {cell_len(line) for line in text(app).splitlines()} == {size[0]}
            columns = {app.query_one(f"#{name}").region.x for name in PANES}
            assert len(columns) == (2 if size[0] >= 120 else 1)
        assert "anna" in text(app)
        seen = set()
        for _ in PANES:
            assert app.focused is not None
            seen.add(app.focused.id)
            assert app.focused.region.overlaps(app.query_one("#panes").region)
            await pilot.press("tab")
            await pilot.pause()
        assert {"nodes", "happened", "merged"} <= seen


async def test_the_cursor_stays_on_its_node_and_its_curve_stands_out() -> None:
    count = ROWS_MAX + 100
    async with shown(view(0, count), size=USUAL) as (app, pilot):
        table = app.query_one(Nodes)
        assert f"{ROWS_MAX} of {count} nodes" in str(table.border_title)
        await pilot.press("down", "j", "k")
        assert table.selected == id_of(1)
        assert "boris" in text(app).partition("accuracy")[2]
        await pilot.press("end")
        top, selected = table.scroll_offset, table.selected
        assert top.y > 0
        later = view(0, count, nodes=[node_row(one) for one in reversed(range(count))])
        app._show(Snapshot(View(later), "following anna", is_live=True))
        await pilot.pause()
        assert (table.scroll_offset, table.selected) == (top, selected)


async def test_views_that_arrive_while_one_is_drawn_are_skipped_but_for_the_newest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    drawn: list[Snapshot] = []
    show = WatchApp._show

    def count(app: WatchApp, snapshot: Snapshot) -> None:
        drawn.append(snapshot)
        show(app, snapshot)

    monkeypatch.setattr(WatchApp, "_show", count)
    # one view in each turn of the event loop, as on a device that is too slow for them
    views = [view(0, swarm=f"number-{number}") for number in range(30)]
    async with shown(*views, size=USUAL) as (app, pilot):
        await until(pilot, lambda: "swarm 'number-29'" in text(app))
    assert len(drawn) < len(views) / 2


async def test_the_help_explains_keys_and_columns() -> None:
    async with shown(view(0)) as (app, pilot):
        await pilot.press("question_mark")
        await until(pilot, lambda: "own model" in text(app))
        assert "dark or light" in text(app)
        await pilot.press("question_mark")
        await until(pilot, lambda: "own model" not in text(app))


@pytest.mark.parametrize("keys", [["ctrl+c"], ["tab", "q"]])
async def test_quitting_works_with_any_focus(keys: list[str]) -> None:
    async with shown(view(0)) as (app, pilot):
        await pilot.press(*keys)
        await until(pilot, lambda: not app.is_running)
    assert app.return_code == 0
