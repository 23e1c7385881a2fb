"""Help is grouped by purpose."""

import re

import pytest
from click.testing import CliRunner

from p2pfl.cli import cli


@pytest.mark.parametrize(
    ("command", "first", "other"),
    [
        (["--help-all"], "Train on your devices:\n  node ", ["completion"]),
        (["node", "--help"], "To begin with:\n  --swarm ", ["-h,"]),
    ],
)
def test_beginners_come_first_and_everything_has_its_section(command, first, other, monkeypatch):
    # click keeps a command's help option, which lacks -h if a test has called it without its group
    monkeypatch.setattr(cli.get_command(None, "node"), "_help_option", None)
    text = CliRunner().invoke(cli, command).output
    assert first in text
    last_section = text.partition("Other:\n")[2].partition("\n\n")[0]
    assert re.findall(r"^  (\S+)", last_section, re.M) == other


def test_the_first_help_has_a_dozen_commands_and_leads_to_the_rest():
    text = CliRunner().invoke(cli, ["--help"]).output
    shown = re.findall(r"^  ([a-z-]+)  ", text.partition("Train on")[2], re.M)
    assert (len(shown), shown[0]) == (13, "node")
    assert "`p2pfl --help-all`" in text
    assert set(cli.commands) <= set(re.findall(r"[a-z-]+", text))
