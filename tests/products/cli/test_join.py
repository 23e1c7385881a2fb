"""`p2pfl join` without an invitation; tests/page/test_join.py has the page that it opens."""

import pytest
from click.testing import CliRunner

from p2pfl.cli import cli


@pytest.mark.parametrize("flag", ["--stay", "--quiet", "--verbose"])
def test_the_page_opens_and_names_a_flag_that_it_cannot_use(monkeypatch, flag):
    opened = []
    monkeypatch.setattr("p2pfl.products.cli.join.open_page", opened.append)
    assert flag in CliRunner().invoke(cli, ["join", flag]).output
    assert not CliRunner().invoke(cli, ["join"]).output
    assert len(opened) == 2
