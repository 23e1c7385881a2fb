"""Runs commands in this process, and writes their key files."""

from __future__ import annotations

import io
import json
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from p2pfl.cli import cli, main


def p2pfl(*arguments: object) -> Result:
    """Run a command with its output captured, so not on a terminal."""
    return CliRunner(env={"COLUMNS": None}).invoke(cli, list(map(str, arguments)))


def output(*arguments: object) -> str:
    """The output of a command that must succeed."""
    result = p2pfl(*arguments)
    assert result.exit_code == 0, (result.output, result.exception)
    return result.output


def json_output(*arguments: object) -> Any:
    """The output of a command that must succeed and print nothing but JSON."""
    return json.loads(output(*arguments, "--json"))


def failure(*arguments: object) -> str:
    """The error text of a command that must exit with code 2 and print nothing else."""
    out, err = io.StringIO(), io.StringIO()
    with redirect_stdout(out), redirect_stderr(err), pytest.raises(SystemExit) as ended:
        main(list(map(str, arguments)))
    assert (ended.value.code, out.getvalue()) == (2, ""), out.getvalue() + err.getvalue()
    return err.getvalue()


def refusal(*arguments: object) -> str:
    """The one sentence of a command that fails with an error of ours."""
    (line,) = failure(*arguments).splitlines()
    assert line.startswith("p2pfl: ")
    return line.removeprefix("p2pfl: ")


def written(path: Path, text: str | bytes) -> Path:
    """Write a file that only its owner can read."""
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    path.chmod(0o600)
    return path
