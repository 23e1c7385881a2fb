"""Follows a document step by step, on three emulated laptops.

The reader has three laptops on one network: hosts of a `Lan` (network namespaces), which nothing
can leave. A command runs on the first one unless its comment says "second" or "third". Each has a
home of its own; the folder they work in is common, as if files had been carried over. A laptop has
one terminal: starting a node ends the one that ran there (Ctrl-C), unless the comment says "another
terminal"; so does reading what a node has left, which would otherwise have to wait for its first
checkpoint. Nodes with `--members` get no Ctrl-C then: the reader waits until they have ended by
themselves. Commands that need no network run in this process.

What a document says that a command prints is compared: every line must be there, with any numbers.
A line "..." stands for any lines, one that ends in "..." for any line that begins so, "^C" for
Ctrl-C. What looks at a swarm is asked again until it sees it so, because that takes a moment.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from p2pfl.cli import cli
from p2pfl.cli.topology import resolve_rule
from p2pfl.errors import P2pflError
from p2pfl.scenario.load import load
from p2pfl.scenario.sweep.sweep import plan_sweep
from tests.docs.plan import EDITED, ELSEWHERE, FINISHED, PARSED, SCRIPTS, SHORT, matching
from tests.docs.reading import ROOT, Cell, Command, Listing, Step
from tests.integration.netns import Lan

TIMEOUT_S = 90.0
"""How long anything may take on a busy machine."""
RUN_TIMEOUT_S = 480.0
"""How long a run that ends by itself may take there."""
LAPTOPS = {"first": 0, "second": 1, "third": 2}
ADDRESSES = ("192.168.1.5", "192.168.1.6", "192.168.1.7")
"""The laptops' addresses, as in the documentation."""

STANDARD, STANDARD_PORT = f"{ADDRESSES[0]}:4000", "--port 4000"
"""The address that documents use for a node without --port."""

QUERIES = ("peers", "status", "doctor", "page")
RUNNING = ("node", "watch")
"""Commands that need a network: those that end by themselves, and those that run until Ctrl-C."""
READING = ("export", "predict", "record", "report", "stats")
"""Commands that read a node's state directory."""

_CRASH_OR_WARNING = re.compile(r"Traceback|Exception ignored|Warning: ")
_RETRY_S = 0.3
_CTRL_C = "^C"
_LATER = re.compile(r"\d\d:\d\d:\d\d  ")
"""What a node prints only after some seconds of training is not waited for."""


# --- comparing output ----------------------------------------------------------------------------


def normalised(line: str) -> str:
    """A line without what differs from run to run: numbers, ids, widths of columns."""
    line = re.sub(r"-\d{8}-\d{6}-[0-9a-f]{4}\b", "-#", line)  # of a run's folder
    line = re.sub(r"\b([0-9a-f]{4} ){7}[0-9a-f]{4}\b", "#", line)
    line = re.sub(r"\b(?=[a-f]*\d)[0-9a-f]{4,}\b", "#", line)
    line = re.sub(r"((?<!\S)[<≤≥±+~-])?\d[\d,.:]*(e[+-]?\d+)?", "#", line)
    line = re.sub(r"# ?([kMG]?B|[num]?s)\b", "#", line)
    return " ".join(re.sub(r"[─━┃│┏┓┗┛╭╮╰╯┡┩]+", " ", line).split())


def missing_lines(shown: Iterable[str], printed: str) -> list[str]:
    """Lines that should have been printed and were not."""
    there = [normalised(line) for line in printed.splitlines()]
    wanted = [line for line in shown if line.strip() not in ("", "...", _CTRL_C)]
    return [line for line in wanted if not any(_is(normalised(line), one) for one in there)]


def assert_printed(where: object, shown: Iterable[str] | None, printed: str) -> None:
    lost = missing_lines(shown or (), printed)
    assert not lost, f"{where}: it does not print {lost}, but:\n{printed}"


def _is(wanted: str, line: str) -> bool:
    if wanted.endswith("..."):
        return line.startswith(wanted.removesuffix("...").rstrip())
    return wanted == line


# --- parsing commands ----------------------------------------------------------------------------


def find_command(words: Sequence[str]) -> tuple[click.Command, list[str]]:
    """The subcommand that the words begin with, and its arguments."""
    command, rest = cli, list(words)
    while rest and isinstance(command, click.Group):
        _, command, rest = command.resolve_command(click.Context(command), rest)
    return command, rest


def parsed(words: Sequence[str]) -> click.Context:
    """Parse a command without running it.

    Raises:
        click.ClickException: the command is invalid.
    """
    command, rest = find_command(words)
    assert not isinstance(command, click.Group), words
    return command.make_context(command.name, rest)


def validate(words: Sequence[str]) -> None:
    """Parse a command, and read the scenario or topology that it names."""
    with parsed(words) as context:
        given = context.params
    if words[0] == "run" and not given["scenario"].startswith("recordings/"):
        load(given["scenario"], given["changes"], given["seed"])
    elif words[0] == "sweep":
        plan_sweep(given["scenario"], given["over"], given["changes"], given["seeds"])
    elif tuple(words[:2]) == ("topology", "show"):
        resolve_rule(given["rule_or_file"])


# --- running commands ----------------------------------------------------------------------------


def kind_of(text: str) -> str | None:
    """Classify a command: "running" until Ctrl-C, a "query", or None if it needs no network."""
    if matching(text, SCRIPTS):
        return "running"
    if matching(text, ELSEWHERE) or matching(text, PARSED) or text.startswith(("make ", "python ")):
        return None
    if not text.startswith("p2pfl "):
        return "query"
    words = text.split()[1:]
    if words[0] == "page" and "--prometheus" not in words:
        return "running"
    if words[0] in QUERIES or ({"--once", "--json"} & set(words) and words[0] == "watch"):
        return "query"
    return "running" if words[0] in RUNNING else None


@dataclass
class Node:
    """A process that runs until Ctrl-C."""

    command: Command
    host: int
    process: subprocess.Popen[bytes]
    out: Path
    errors: Path

    @property
    def stdout(self) -> str:
        return self.out.read_text(encoding="utf-8")

    @property
    def port(self) -> int:
        """The port from its banner."""
        found = re.search(r"^status: .*(?:://localhost|\(at \S+):(\d+)", self.stdout, re.M)
        assert found is not None, f"{self.command}:\n{self.stdout}"
        return int(found[1])

    def interrupt(self) -> None:
        """Press Ctrl-C and expect a clean exit."""
        self.process.send_signal(signal.SIGINT)
        self.ended()

    def ended(self, timeout_s: float = TIMEOUT_S) -> None:
        """Wait for a clean exit."""
        code = self.process.wait(timeout_s)
        stderr = self.errors.read_text(encoding="utf-8")
        assert code == 0, f"{self.command}: exit code {code}\n{self.stdout}\n{stderr}"
        assert not _CRASH_OR_WARNING.search(stderr), f"{self.command}:\n{stderr}"


class Session:
    """Executes a document's steps; leaving the context ends all its processes.

    Attributes:
        cells: names that cells of Python have made.
        printed: what the last command printed.
    """

    def __init__(self, document: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cells: dict[str, Any] = {"__name__": "__main__"}
        self.printed = ""
        self._document, self._folder = document, folder
        self._here = folder / "clone"
        self._nodes: list[Node] = []
        self._lan: Lan | None = None
        self._closing = ExitStack()
        self._here.mkdir()
        for name in ("scenarios", "topologies", "Makefile"):
            (self._here / name).symlink_to(ROOT / name)
        shutil.copytree(ROOT / "examples", self._here / "examples")
        self._programs()
        for host in LAPTOPS.values():
            self._home(host).mkdir()
        monkeypatch.setenv("HOME", str(self._home(0)))
        monkeypatch.setenv("PATH", f"{folder / 'bin'}:{os.environ['PATH']}")
        monkeypatch.delenv("XDG_STATE_HOME", raising=False)
        monkeypatch.setenv("COLUMNS", "80")  # documents show output wrapped as on a terminal
        monkeypatch.setenv("PYTEST_PLUGINS", "p2pfl.testing")  # also without its entry point
        monkeypatch.chdir(self._here)

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.close()

    def play(self, step: Step) -> None:
        """Do one thing that the document shows."""
        if isinstance(step, Listing):
            with Path(step.name).open("a" if step.is_continued else "w", encoding="utf-8") as file:
                file.write(step.text)
        elif isinstance(step, Cell):
            self._cell(step)
        else:
            for text in step.text.split(" && "):
                self._do(step, text)

    def end(self) -> None:
        """Wait for the end of a run that has one, and press Ctrl-C wherever else something runs."""
        self._await_result()
        for node in self._nodes:
            self._await(node)
        for node in self._nodes:
            node.process.send_signal(signal.SIGINT)
        while self._nodes:
            self._nodes.pop().ended()

    # --- kinds of steps --------------------------------------------------------------------------

    def _cell(self, cell: Cell) -> None:
        out = io.StringIO()
        with contextlib.redirect_stdout(out):
            exec(compile(cell.code, f"{self._document}:{cell.line}", "exec"), self.cells)
        assert_printed(f"{self._document}:{cell.line}", cell.shown, out.getvalue())

    def _do(self, command: Command, text: str) -> None:
        if matching(text, ELSEWHERE):
            return
        text = self._fill_in(text)
        if text.startswith("make "):
            made = subprocess.run(
                ["make", "-n", "-C", ROOT, *shlex.split(text)[1:]], capture_output=True, text=True
            )
            assert made.returncode == 0, f"{command}: {made.stderr}"
        elif matching(text, PARSED):
            validate(shlex.split(text)[1:])
        elif (kind := kind_of(text)) is None:
            self._run_locally(command, text)
        elif kind == "running":
            self._start(command, text)
        else:
            self._query(command, text)

    def _with_edited_script(self, text: str) -> str:
        if (script := text.split()[1]) not in EDITED:
            return text
        source, (old, new) = (ROOT / script).read_text("utf-8"), EDITED[script]
        assert old in source
        if not (copy := self._folder / Path(script).name).exists():  # another laptop may read it
            copy.write_text(source.replace(old, new), "utf-8")
        return text.replace(script, shlex.quote(str(copy)))

    def _fill_in(self, text: str) -> str:
        """Fill in the host's name, the first node's port, the last request, invitation or code."""
        text = text.replace("my-laptop", socket.gethostname()[:64])
        first = [node for node in self._nodes if node.host == 0]
        if STANDARD in text and first and STANDARD_PORT not in first[0].command.text:
            self._await(first[0])
            text = text.replace(STANDARD, f"{ADDRESSES[0]}:{first[0].port}")
        for name in ("p2pfl-request-...", "p2pfl-invite-..."):
            printed = re.search(rf"{name.removesuffix('...')}\S+", self.printed)
            text = text.replace(name, printed[0] if printed else name)
        if code := re.search(r"--join [0-9A-Z]{4}-\S+", self.printed):
            text = text.replace("--join CODE", code[0])
        return text

    # --- in this process -------------------------------------------------------------------------

    def _run_locally(self, command: Command, text: str) -> None:
        short = matching(text, SHORT)
        if text.split()[1] in READING:
            self._await_result()
            self._await_training(text.split()[2])
            self._stop(self._host(command))
        elif text.split()[1] in ("invite", "pair", "lock-out"):
            for node in self._nodes:
                self._await(node)
        words = [str(Path(word).expanduser()) for word in shlex.split(text)]
        if words[0] == "python":
            done = subprocess.run([sys.executable, *words[1:]], capture_output=True, text=True)
            code, self.printed = done.returncode, done.stdout + done.stderr
        else:
            code, self.printed = _invoke([*words[1:], *(SHORT[short] if short else ())])
        self.printed = self._relative_paths(self.printed)
        if short:
            assert code in (0, 1), f"{command}: exit code {code}\n{self.printed}"
            return
        assert code == 0, f"{command}: exit code {code}\n{self.printed}"
        assert_printed(command, command.shown, self.printed)

    # --- on the laptops --------------------------------------------------------------------------

    def _query(self, command: Command, text: str) -> None:
        """Repeat a command until it prints the documented output."""
        host, until = self._host(command), time.monotonic() + TIMEOUT_S
        while True:
            done = self._popen(host, text, subprocess.PIPE, subprocess.STDOUT)
            out, _ = done.communicate(timeout=TIMEOUT_S)
            self.printed = self._relative_paths(out.decode())
            assert not _CRASH_OR_WARNING.search(self.printed), f"{command}:\n{self.printed}"
            lost = missing_lines(command.shown or (), self.printed)
            if done.returncode == 0 and not lost:
                return
            if time.monotonic() > until:
                raise AssertionError(
                    f"{command}: exit code {done.returncode}, it does not print {lost}, but:\n"
                    f"{self.printed}"
                )
            time.sleep(_RETRY_S)  # noqa: TID251 (real processes in real time)

    def _start(self, command: Command, text: str) -> None:
        """Start a long-running command and wait for its first output."""
        host = self._host(command)
        if text.startswith("p2pfl node") and "another terminal" not in command.comment:
            self._stop(host)
        count = len(list(self._folder.glob("*.out")))
        out, errors = (self._folder / f"{count}.{kind}" for kind in ("out", "errors"))
        if is_script := matching(text, SCRIPTS):
            errors = out  # a loop's node tells everything on stderr
            text = self._with_edited_script(text)
        with out.open("ab") as stdout, errors.open("ab") as stderr:
            process = self._popen(host, f"exec {text}", stdout, stderr)
        node = Node(command, host, process, out, errors)
        self._nodes.append(node)
        if is_script:
            return
        if command.shown is not None or not text.startswith("p2pfl node"):
            self._await(node)
        if _CTRL_C in (command.shown or ()) or not text.startswith("p2pfl node"):
            self._nodes.remove(node)
            node.interrupt()
            assert_printed(command, command.shown, self._relative_paths(node.stdout))

    def _await(self, node: Node, *further: str) -> None:
        """Wait for the documented startup output, and for further lines."""
        shown, until = list(node.command.shown or ()), time.monotonic() + TIMEOUT_S
        if _CTRL_C in shown:
            shown = shown[: shown.index(_CTRL_C)]
        shown = [line for line in shown if not _LATER.match(line)] + list(further)
        if node.command.text.startswith("p2pfl node"):
            shown.append("status: ...")
        while (lost := missing_lines(shown, self._relative_paths(node.stdout))) or not node.stdout:
            stderr = node.errors.read_text(encoding="utf-8")
            assert node.process.poll() is None, f"{node.command} ended:\n{node.stdout}{stderr}"
            if time.monotonic() > until:
                raise AssertionError(
                    f"{node.command}: it does not print {lost}, but:\n{node.stdout}{stderr}"
                )
            time.sleep(_RETRY_S)  # noqa: TID251 (real processes in real time)

    def _await_result(self) -> None:
        """Wait until scripts and nodes with `--members` have ended, all with the same model."""
        models = set()
        for node in list(self._nodes):
            is_script = matching(node.command.text, SCRIPTS)
            if not (is_script or "--members" in node.command.text):
                continue
            if matching(node.command.text, FINISHED):
                self._finish(node)
            self._nodes.remove(node)
            node.ended(RUN_TIMEOUT_S)
            if is_script:
                assert_printed(node.command, node.command.shown, node.stdout)
            found = re.search(r"the run has ended with model (\w+)", node.stdout)
            assert found is not None, f"{node.command}:\n{node.stdout}"
            models.add(found[1])
        assert len(models) <= 1, models

    def _await_training(self, name: str) -> None:
        """Wait until the running node with this state directory, if any, has a trained model."""
        until = time.monotonic() + TIMEOUT_S
        for node in self._nodes:
            if f"--state-dir {name} " not in f"{node.command.text} ":
                continue
            self._await(node)
            while True:
                asked = self._popen(node.host, f"p2pfl status {name} --json", subprocess.PIPE, None)
                if json.loads(asked.communicate(timeout=TIMEOUT_S)[0])["age"]:
                    break
                assert time.monotonic() < until, f"{node.command} does not train:\n{node.stdout}"

    def _finish(self, node: Node) -> None:
        self._await(node, "00:00:00  training at 3 sites ...")
        words = node.command.text.split()
        code, printed = _invoke(["finish", words[words.index("--name") + 1]])
        assert code == 0, f"{node.command}:\n{printed}\n{node.stdout}"

    def _stop(self, host: int) -> None:
        """Press Ctrl-C in every terminal of a laptop."""
        for node in [node for node in self._nodes if node.host == host]:
            self._await(node)
            self._nodes.remove(node)
            node.interrupt()

    def _popen(self, host: int, text: str, out: Any, errors: Any) -> subprocess.Popen[bytes]:
        environment = {**os.environ, "HOME": str(self._home(host)), "PYTHONUNBUFFERED": "1"}
        return self._network().popen(
            host, ["sh", "-c", text], stdout=out, stderr=errors, env=environment, cwd=self._here
        )

    def _network(self) -> Lan:
        if self._lan is None:
            self._lan = self._closing.enter_context(Lan(len(LAPTOPS)))
            for host, address in enumerate(ADDRESSES):
                self._lan.readdress(host, address)
        return self._lan

    @staticmethod
    def _host(command: Command) -> int:
        named = (host for name, host in LAPTOPS.items() if name in command.comment)
        return next(named, 0)

    def _home(self, host: int) -> Path:
        return self._folder / f"home{host}"

    def _programs(self) -> None:
        """`p2pfl` and `python` as this process has them, for shells."""
        (self._folder / "bin").mkdir()
        for name, words in (("p2pfl", "-m p2pfl "), ("python", "")):
            program = self._folder / "bin" / name
            program.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} {words}"$@"\n')
            program.chmod(0o755)

    def _relative_paths(self, text: str) -> str:
        for host in LAPTOPS.values():
            text = text.replace(str(self._home(host)), "~")
        return text.replace(f"{self._here}/", "")


def _invoke(words: Sequence[str]) -> tuple[int, str]:
    """Run a command in this process, as `p2pfl` would."""
    result = CliRunner().invoke(cli, list(words))
    if isinstance(result.exception, P2pflError):
        return 2, f"{result.output}p2pfl: {result.exception}"
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result.exit_code, result.output
