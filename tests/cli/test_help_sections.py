"""Help is grouped by purpose."""

import re

import pytest
from click.testing import CliRunner

from p2pfl.cli import cli


@pytest.mark.parametrize(
    ("command", "first", "other"),
    [
        ([], "Get started:\n  demo ", ["completion"]),
        (["node"], "To begin with:\n  --swarm ", ["-h,"]),
    ],
)
def test_beginners_come_first_and_everything_has_its_section(command, first, other):
    text = CliRunner().invoke(cli, [*command, "--help"]).output
    assert first in text
    last_section = text.partition("Other:\n")[2].partition("\n\n")[0]
    assert re.findall(r"^  (\S+)", last_section, re.M) == other
