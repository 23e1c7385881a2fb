"""Untrusted text is sanitised in output and logs; unusual streams crash no command."""

from __future__ import annotations

import io
import logging
import sys

import pytest
from rich.live import Live
from rich.table import Table
from rich.text import Text

from p2pfl.cli import _Formatter
from p2pfl.cli.output import echo, make_console, prepare_streams, table_lines
from tests.cli.commands import failure

HOSTILE = "a\x1b[2K\rb\x9b1m\u202ec\u2066d\u2028e\x85f"
SHOWN = "a?[2K?b?1m?c?d?e?f"


def test_echo_replaces_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    echo(f"two\n{HOSTILE}")
    assert capsys.readouterr().out == f"two\n{SHOWN}\n"


@pytest.mark.parametrize(
    "arguments", [[HOSTILE], ["watch\x1b\u202e"], ["run", HOSTILE], [f"--{HOSTILE}"]]
)
def test_errors_are_printable_those_of_click_too(arguments: list[str]) -> None:
    assert all(line.isprintable() for line in failure(*arguments).split("\n"))


def test_tables_are_printable_and_keep_their_colours(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", out := io.StringIO())
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm-256color")
    table = Table("name")
    table.add_row(Text("a\x1b[2Kb\u202ec", "red"))
    table.add_row("long enough")
    console = make_console()
    console.print(table)
    with Live(table, console=console, auto_refresh=False):
        pass
    assert out.getvalue().count("\x1b[31ma?[2Kb?c") >= 2


def test_a_log_record_is_one_printable_line_and_its_traceback_is_printable_too() -> None:
    form = _Formatter("%(levelname)s %(message)s")
    record = logging.makeLogRecord({"levelname": "INFO", "msg": "%s\n%s", "args": (HOSTILE, "x")})
    assert form.format(record) == "INFO a?[2K b?1m?c?d e f x"
    try:
        raise ValueError(HOSTILE)
    except ValueError:
        record.exc_info = sys.exc_info()
    first, *trace = form.format(record).split("\n")
    assert first == "INFO a?[2K b?1m?c?d e f x"
    assert trace[-1] == f"ValueError: {SHOWN}"


@pytest.mark.parametrize("encoding", ["cp1252", "cp850", "ascii"])
def test_unencodable_characters_are_spelt_out(
    encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(out := io.BytesIO(), encoding))
    prepare_streams()
    echo("東 → 西: ≥ 0.9 ✓, ≤ 2 ✗")
    assert out.getvalue().splitlines() == [rb"\u6771 -> \u897f: >= 0.9 ok, <= 2 X"]


def test_closed_standard_streams_are_tolerated(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("stdin", "stdout", "stderr"):
        monkeypatch.setattr(sys, name, None)
    prepare_streams()
    echo("nobody hears it")
    sys.stdout.flush()
    assert sys.stdin.read() == ""
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        stream.close()


def test_wide_and_combining_characters_keep_the_columns_aligned() -> None:
    rows = [{"name": name, "id": "1"} for name in ("東京大学", "e\u0301", "anna")]
    expected = ["name      id", "東京大学  1", "e\u0301         1", "anna      1"]
    assert list(table_lines(rows)) == expected
