"""Every command that a message offers is whole, and a test runs the like.

That is a command with the same name and at least the same options: in the manual, whose commands
`test_commands.py` runs, or in `RUN` here, or in a test that `ELSEWHERE` names.
"""

import re
import shutil
from pathlib import Path

import click
import pytest

from tests.cli.commands import output, written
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

ELSEWHERE = {
    "allow clara": "tests/integration/test_retire.py",
    "page north --open": "tests/cli/test_page.py",
    "roll-call north": "tests/integration/study_sums.py",
    "join it.study north.csv --stay": "tests/page/test_join.py",
    "train north --question 1 --out model.safetensors": "tests/cli/test_sums.py",
    "cert revoke 3f2a91c0 --key-file admission.key": "tests/integration/test_keyed.py",
    "backbones --text-model backbone --out folder": "tests/products/media/test_choice.py",
}
"""These need running nodes, certificates, or a model hub."""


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


def test_every_offer_has_its_arguments():
    assert len(offers()) > 40
    assert {where: text for text, where in offers().items() if lacking(text)} == {}


def test_an_offer_without_its_arguments_is_found():
    assert lacking("export --model shared")
    with pytest.raises(click.NoSuchOption):
        lacking("export north model.npz --modle shared")


def test_a_test_runs_the_like_of_every_offer():
    lines = (text.partition(" | ")[0] for one in commands() for text in one.text.split(" && "))
    documented = [line.removeprefix("p2pfl ") for line in lines if re.match(r"p2pfl \w", line)]
    tried = [shape(line) for line in (*documented, *RUN, *ELSEWHERE)]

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


@pytest.mark.parametrize(("line", "file"), ELSEWHERE.items())
def test_the_named_test_has_the_command_and_its_options(line, file):
    source = Path(ROOT, file).read_text("utf-8")
    for word in (line.split()[0], *shape(line)[1]):
        assert re.search(rf"""["' ]{word}["' ]""", source), word
