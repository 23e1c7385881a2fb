"""Every command that a message offers is whole, and a test runs the like.

That is a command with the same name and at least the same options: in the manual, whose commands
`test_commands.py` runs, or in `RUN` here, or in a test that `elsewhere.py` watches.
"""

import re
import shutil

import click
import pytest

from tests.cli.commands import output, written
from tests.docs import plan
from tests.docs.elsewhere import ELSEWHERE
from tests.docs.offers import offers
from tests.docs.playing import find_command
from tests.docs.reading import ROOT, commands

pytestmark = pytest.mark.slow

RUN = [
    "init my_task.py",
    "completion bash",
    "completion fish",
    "export sealed-north model.npz --model shared",
    "spec north.csv --label state --private",
    "spec north.csv --label state --negative well",
    "spec north.csv --label state --kind ward=text --text-model hashed",
    "topology list --nodes 8",
    "key show --key-file swarm.key",
]
"""Run on the stored files of a release."""


def words_of(text):
    return text.replace("--{}-model", "--text-model").split()


def shape(text):
    """Return the command that a line names, and its options."""
    command, rest = find_command(words_of(text))
    return command, {word for word in rest if word.startswith("--")}


def lacking(text):
    """Return the required arguments that a line does not give; it raises for an unknown option."""
    command, rest = find_command(words_of(text))
    if not rest:  # the bare name of a group's command
        return []
    given, _, _ = command.make_parser(click.Context(command)).parse_args(rest)
    required = (one.name for one in command.params if one.required)
    return [name for name in required if not isinstance(given.get(name), str | tuple | list)]


@pytest.mark.extended
def test_every_offer_has_its_arguments():
    assert len(offers()) > 40
    assert {where: text for text, where in offers().items() if lacking(text)} == {}


def test_an_offer_without_its_arguments_is_found():
    assert lacking("export --model shared")
    with pytest.raises(click.NoSuchOption):
        lacking("export north model.npz --modle shared")


def test_a_test_runs_the_like_of_every_offer():
    lines = (text.partition(" | ")[0] for one in commands() for text in one.text.split(" && "))
    played = (line for line in lines if not plan.matching(line, {**plan.ELSEWHERE, **plan.PARSED}))
    documented = [line.removeprefix("p2pfl ") for line in played if re.match(r"p2pfl \w", line)]
    tried = [shape(line) for lines in (documented, RUN, *ELSEWHERE.values()) for line in lines]

    def is_tried(text):
        command, options = shape(text)
        return any(command is other and options <= others for other, others in tried)

    assert {where: text for text, where in offers().items() if not is_tried(text)} == {}


@pytest.mark.parametrize("line", RUN)
def test_an_offered_command_succeeds(line, tmp_path, monkeypatch):
    stored = ROOT / "tests/compat/0.18"
    shutil.copytree(stored / "sealed-north", tmp_path / "sealed-north")
    shutil.copy(stored / "north.csv", tmp_path)
    written(tmp_path / "swarm.key", (stored / "swarm.key").read_text())
    monkeypatch.chdir(tmp_path)
    assert output(*line.split())


@pytest.mark.parametrize("test", ELSEWHERE)
def test_the_test_that_runs_an_offer_exists(test):
    file, name = test.split("::")
    assert f"def {name}(" in (ROOT / file).read_text("utf-8")
