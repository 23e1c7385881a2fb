"""Every documented command is run, and prints the documented output.

How, and what is not run and why: `playing.py` and `plan.py`.
"""

from __future__ import annotations

import re
import shlex
import tomllib
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from p2pfl.cli import cli
from p2pfl.errors import P2pflError
from tests.docs.plan import ELSEWHERE, FILES_FROM, FINISHED, PARSED, SCRIPTS, SHORT
from tests.docs.playing import (
    Session,
    find_command,
    kind_of,
    missing_lines,
    normalised,
    parsed,
    validate,
)
from tests.docs.reading import (
    DOCUMENTS,
    LANGUAGES,
    OUTPUT,
    PROGRAMS,
    ROOT,
    Command,
    Listing,
    blocks,
    commands,
    steps,
)
from tests.integration.netns import missing

WITH_OWN_TEST = ("docs/extending.md", "docs/operate.md")
"""The first must remove what it registers, and the second needs a device that fails."""
RUNNABLE = [name for name in DOCUMENTS if steps(name) and name not in WITH_OWN_TEST]


@pytest.mark.ci_cases(
    "README.md",
    "docs/across-sites.md",
    "docs/first-task.md",
    "docs/install.md",
    "docs/predictions.md",
    "docs/results.md",
    "docs/scripts.md",
    "docs/service.md",
    "docs/testing.md",
    "docs/training-loop.md",
    "docs/troubleshooting.md",
)
@pytest.mark.slow
@pytest.mark.parametrize(
    "document",
    [  # the README and programs.md take the steps of this guide too, in far less time
        pytest.param(name, marks=pytest.mark.extended) if name == "docs/three-devices.md" else name
        for name in RUNNABLE
    ],
)
def test_a_documents_commands_run_and_print_the_documented_output(
    document: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    needing = [
        step for step in steps(document) if isinstance(step, Command) and needs_network(step)
    ]
    if needing and missing() is not None:
        pytest.skip(f"{missing()}; not run: {'; '.join(step.text for step in needing)}")
    with Session(document, tmp_path, monkeypatch) as session:
        for step in steps(FILES_FROM[document]) if document in FILES_FROM else ():
            if isinstance(step, Listing):
                session.play(step)
        for step in steps(document):
            session.play(step)
            if needing and step == needing[-1]:
                session.end()  # the nodes would only slow down what follows
        session.end()


def needs_network(command: Command) -> bool:
    """Whether it needs a network of its own."""
    return any(kind_of(text) is not None for text in command.text.split(" && "))


@pytest.mark.parametrize("command", [c for c in commands() if needs_network(c)], ids=str)
def test_a_command_that_needs_a_network_parses_without_one(command: Command) -> None:
    text = command.text.partition(" | ")[0]
    if text.startswith("p2pfl "):
        with parsed(shlex.split(text)[1:]):
            pass


def test_there_are_commands_in_every_kind_of_block() -> None:
    assert {"README.md", "docs/tutorial.md", "docs/scenarios.md"} <= set(RUNNABLE)
    assert {command.shown is None for command in commands()} == {True, False}


def test_the_tutorials_path_is_the_one_that_the_samples_suggest(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    printed = CliRunner().invoke(cli, ["samples", "clinics"]).output.splitlines()
    suggested = [line.strip() for line in printed if line.startswith("  p2pfl ")]
    documented = [command.text for command in commands() if command.document == "docs/tutorial.md"]
    assert len(suggested) == 5
    assert [text for text in documented if text in suggested] == suggested


@pytest.mark.parametrize("table", [ELSEWHERE, FINISHED, PARSED, SCRIPTS, SHORT])
def test_every_pattern_of_the_plan_matches_a_documented_command(table: dict[str, object]) -> None:
    shown = [text for command in commands() for text in command.text.split(" && ")]
    unused = [pattern for pattern in table if not any(re.match(pattern, text) for text in shown)]
    assert not unused


@pytest.mark.parametrize("document", DOCUMENTS)
def test_every_code_block_has_a_language_and_hides_no_command(document: str) -> None:
    for block in blocks((ROOT / document).read_text(encoding="utf-8")):
        where = f"{document}:{block.line}"
        assert block.language in LANGUAGES | {"indented"}, f"{where}: {block.language!r}"
        assert block.about in ("", OUTPUT), f"{where}: {block.about}"
        if block.language == "text":
            hidden = [line for line in block.content.splitlines() if line.startswith("$ ")]
            hidden += [line for line in block.content.splitlines() if _is_command(line)]
            assert not hidden, f"{where}: {hidden} stand in a block that is not run"
        if block.language == "bat":
            _check_windows_commands(block.content)


def _check_windows_commands(text: str) -> None:
    """They cannot run here, so each must have a known form, and name only what exists."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    in_venv = r"\.venv\\Scripts\\(p2pfl demo|python -m pip install .+|python -X utf8 -m pytest .+)"
    for line in text.splitlines():
        assert re.fullmatch(rf"py -m venv \.venv|{in_venv}", line), line
    for path in re.findall(r"tests/\S+|\S+\.txt", text):
        assert (ROOT / path).exists(), path
    for extras in re.findall(r"\.\[(.+?)]", text):
        assert set(extras.split(",")) <= project["optional-dependencies"].keys()


def _is_command(line: str) -> bool:
    return bool(re.match(rf"({'|'.join(PROGRAMS)}) [\w./-]+( |$)(?!.*: )", line))


@pytest.mark.parametrize("document", DOCUMENTS)
def test_inline_commands_and_their_options_exist(document: str) -> None:
    """`p2pfl NAME --option ...` between backticks: such a command, and such options, exist."""
    text = (ROOT / document).read_text(encoding="utf-8")
    text = re.sub(r"^```.*?^```", "", text, flags=re.M | re.S)
    for quoted in re.findall(r"`(p2pfl [a-z][^`]*)`", text.replace("\n", " ")):
        words = shlex.split(quoted.split(" | ")[0])[1:]
        options = [word for word in words if word.startswith("--")]
        command, _ = find_command(words)
        known = {name for one in command.params for name in (*one.opts, *one.secondary_opts)}
        assert set(options) <= known | {"--help"}, f"{document}: {quoted}"


# --- the helpers ---------------------------------------------------------------------------------


def test_a_line_is_the_same_whatever_its_numbers_and_widths() -> None:
    shown = "clara (39b23123)  192.168.1.7:39309  alive   18,548     0.0 s ago   yes"
    printed = "clara (0fb23aaa) 192.168.1.7:4000  alive 2 11 s ago yes"
    assert normalised(shown) == normalised(printed)
    assert missing_lines([shown, "...", ""], f"member\n{printed}\n") == []
    assert missing_lines(["anna is alive"], printed) == ["anna is alive"]
    assert missing_lines(["clara (12ab34cd) ..."], printed) == []
    assert normalised("boris is dead") != normalised("boris is alive")


def test_an_invalid_command_is_detected() -> None:
    with pytest.raises(click.NoSuchOption):
        validate(["run", "churn-30", "--nodes", "3"])
    with pytest.raises(P2pflError, match="nods"):
        validate(["run", "churn-30", "--set", "nods=3"])
    with pytest.raises(click.UsageError):
        validate(["walk"])
