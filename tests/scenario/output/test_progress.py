"""Terminal output of a run, and its cost."""

from __future__ import annotations

import io
import re
import threading
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest
from rich.console import Console

from p2pfl.scenario.output import progress as shown
from p2pfl.scenario.output.progress import (
    print_result,
    progress_display,
    screen,
    status_line,
)
from p2pfl.scenario.trace import NodeProgress, Progress, Trace
from tests.scenario.traces import made, made_scenario

NODES = (NodeProgress("n1", "training", 0.95, 1200), NodeProgress("n2", "killed"))
HALF = Progress(0.5, 30.0, 19, 0.91, 0.85, 0.123, 41.5)


def console(*, terminal: bool = False, width: int = 80) -> Console:
    return Console(width=width, file=io.StringIO(), force_terminal=terminal, color_system=None)


def written(on: Console) -> str:
    assert isinstance(on.file, io.StringIO)
    return on.file.getvalue()


class Clock:
    """A clock that advances by `step` whenever it is read."""

    def __init__(self, step: float) -> None:
        self.step, self.now = step, 100.0

    def monotonic(self) -> float:
        self.now += self.step
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    found = Clock(0.01)
    monkeypatch.setattr(shown, "time", found)
    return found


# --- while it runs ------------------------------------------------------------------------------


def test_a_pipe_gets_a_line_every_two_seconds_and_every_message(clock: Clock) -> None:
    on = console()
    with progress_display(on, "made-up") as show:
        for i in range(1000):  # ten seconds
            show(replace(HALF, done=i / 1000, message=f"n{i} is [red]killed" * (i < 20)))
    lines = written(on).splitlines()
    assert lines[0] == "made-up"
    assert sum("is [red]killed" in line for line in lines) == 20
    assert 5 <= len(lines) - 21 <= 7
    assert lines[-1].startswith(" 99 %")


def test_quiet_shows_nothing() -> None:
    on = console(terminal=True)
    on.quiet = True
    with progress_display(on, "made-up") as show:
        show(HALF)
    assert written(on) == ""


def test_the_last_frame_is_drawn_despite_the_rate_limit(clock: Clock) -> None:
    on = console(terminal=True)
    with progress_display(on, "made-up") as show:
        for i in range(5):
            show(replace(HALF, cycles=1000.0 + i, message=f"event {i}"))
    text = written(on)
    assert "1004.0" in text
    assert "event 4" in text
    assert "1002.0" not in text


def test_drawing_takes_no_more_than_a_hundredth_of_the_time(clock: Clock) -> None:
    """However slow the terminal is: here each drawing takes a second."""
    on = console(terminal=True)
    drawings = []

    def slow(*_: object) -> str:
        drawings.append(clock.now)
        clock.now += 1.0
        return "drawn"

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shown, "screen", slow)
        with progress_display(on, "made-up") as show:
            for _ in range(50_000):
                show(HALF)
    pauses = [after - before for before, after in pairwise(drawings[:-1])]  # the last is the end
    assert pauses
    assert min(pauses) >= 100.0


def test_the_cursor_comes_back_when_the_run_fails_and_no_thread_is_started() -> None:
    on, before = console(terminal=True), set(threading.enumerate())
    with pytest.raises(RuntimeError), progress_display(on, "made-up") as show:
        show(HALF)
        assert set(threading.enumerate()) <= before
        raise RuntimeError
    text = written(on)
    assert text.rfind("\x1b[?25h") > text.rfind("\x1b[?25l") >= 0


def test_the_screen_leaves_room_for_an_echoed_ctrl_c() -> None:
    on = console(terminal=True, width=60)
    with progress_display(on, "made-up") as show:
        show(HALF)
    drawn = re.split(r"\x1b\[[?0-9;]*[A-Za-z]|[\r\n]+", written(on))
    assert max(map(len, drawn)) == 58


@pytest.mark.parametrize("count", [5, 6, 16])
def test_a_status_line_fits_a_log(count: int) -> None:
    nodes = tuple(NodeProgress(f"n{at}", "training", 0.5) for at in range(count))
    assert len(status_line(Progress(0.5, 30.0, count, 0.5, 0.5, 0.123, 9.0, nodes=nodes))) <= 100


def test_the_status_line_shows_figures_and_a_dash_for_unknown_ones() -> None:
    found = "19 up  mean 0.910  worst tenth 0.850  consensus distance 0.123  cycles 41.5"
    assert status_line(HALF) == f" 50 %  t= 30.0 s  {found}"
    assert "mean -" in status_line(Progress(0.0, 0.0, 0, None, None, None, 0.0))


@pytest.mark.parametrize("width", [40, 60, 80, 200])
def test_the_screen_fits(width: int) -> None:
    on = console(width=width)
    messages = ["t= 12.0 s  " + "partition of very many nodes " * 9] * 4
    on.print(screen("made-up " * 20, HALF, messages))
    lines = written(on).splitlines()
    assert len(lines) == 8
    assert max(map(len, lines)) <= width


def test_few_nodes_have_a_row_each_and_the_page_is_shown() -> None:
    on, page = console(), "http://127.0.0.1:40000/"
    on.print(screen("made-up", replace(HALF, nodes=NODES, page=page), []))
    text = written(on)
    assert page in text
    (first,), (second,) = (
        [line for line in text.splitlines() if name in line] for name in ("n1", "n2")
    )
    assert "training" in first
    assert "0.950" in first
    assert "1,200" in first
    assert "killed" in second


def test_without_a_terminal_the_page_is_shown_once_and_each_node_by_its_accuracy() -> None:
    on, page = console(), "http://127.0.0.1:40000/"
    early = replace(HALF, has_begun=False, nodes=NODES)
    with progress_display(on, "made-up") as show:
        for one in (early, replace(early, page=page), replace(HALF, nodes=NODES, page=page)):
            show(one)
    lines = written(on).splitlines()
    assert sum(page in line for line in lines) == 1
    assert lines[1].startswith("starting")
    assert lines[-1].startswith("t= 30.0 s")
    assert lines[-1].endswith("n1 0.950  n2 killed")


# --- at the end ---------------------------------------------------------------------------------


def result_text(
    trace: Trace, again: str = "replay it with: p2pfl replay runs/a", width: int = 80
) -> str:
    on = console(width=width)
    print_result(trace, on, [Path("runs/a/report.html")], again)
    return written(on)


def test_a_run_that_passed_is_shown_without_how_to_repeat_it() -> None:
    text = result_text(made(notes=("latency of [links] is ignored",)))
    assert "PASSED  6 of 6 expectations held" in text
    assert str(Path("runs/a/report.html")) in text
    assert "latency of [links] is ignored" in text
    assert "94.6% responder" in text
    assert "replay it with" not in text
    assert "MISSED" not in text


def test_a_run_that_failed_is_shown_with_the_command_in_one_line() -> None:
    expect = {"mean_accuracy": ">= 0.99", "bytes_per_node_per_s": "<= 50000"}
    long = "run it again with: p2pfl run made-up " + "--set gossip.codec=int8 " * 9
    text = result_text(made(scenario=made_scenario(expect=expect)), long)
    assert "FAILED  0 of 2 expectations held" in text
    assert text.count("MISSED") == 2
    assert "≤ 50 kB/s" in text
    assert long.rstrip() in text


def test_the_verdict_tells_of_nodes_that_were_still_starting() -> None:
    for mode, verdict in (("none", "FAILED"), ("on-off", "PASSED")):
        scenario = made_scenario(expect={}, churn={"mode": mode})
        text = result_text(made(scenario=scenario, unready=("n01", "n02")))
        assert f"{verdict}  nothing was expected; 2 of 20 nodes had not finished starting" in text


def test_deaths_are_shown_with_their_exit_reports_as_they_are() -> None:
    deaths = {f"n{i:02d}": "[red]line\n" * 40 + "ValueError: [x]" for i in range(1, 6)}
    text = result_text(made(deaths=deaths))
    assert "n01 exited unexpectedly" in text
    assert "ValueError: [x]" in text
    assert "and 2 more, in the report" in text
    assert "5 nodes died" in text
    assert len(text.splitlines()) < 80
