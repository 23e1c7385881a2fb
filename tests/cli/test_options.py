"""Argument checks and signal handling shared by all commands."""

from __future__ import annotations

import signal

import pytest

from p2pfl.cli.access import observer
from p2pfl.cli.inspect import _peer
from p2pfl.errors import ConfigError
from p2pfl.ports import PeerAnnouncement
from p2pfl.support.system import stop_signals
from tests.cli.commands import failure, refusal
from tests.platforms import needs_posix


@pytest.mark.parametrize("is_ignored", [False, True])
@needs_posix
def test_a_closed_terminal_stops_a_command_unless_nohup_started_it(is_ignored: bool) -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN if is_ignored else signal.SIG_DFL)
    try:
        assert (signal.SIGHUP in stop_signals()) == (not is_ignored)
        assert {signal.SIGINT, signal.SIGTERM} <= set(stop_signals())
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.parametrize(
    "arguments",
    [
        ("demo", "--seconds", "nan"),
        ("peek", "digits-numpy", "--epsilon", "nan"),
        ("peers", "--seconds", "nan"),
        ("doctor", "--seconds", "NaN"),
        ("cert", "issue", "p2pfl-request-", "--key-file", "none", "--days", "nan"),
    ],
)
def test_nan_is_rejected(arguments: tuple[str, ...]) -> None:
    error = failure(*arguments)
    assert f"Invalid value for '{arguments[-2]}': '{arguments[-1]}' is not a number." in error


@pytest.mark.parametrize("option", ["--swarm", "--name"])
@pytest.mark.parametrize("command", ["id", "evidence"])
def test_an_empty_name_is_rejected(command: str, option: str) -> None:
    error = refusal(command, option, "")
    assert error == f"{option} is empty; give the one that `p2pfl node` gets"


# --- credentials ---------------------------------------------------------------------------------


def test_state_dir_without_cert_is_an_error() -> None:
    with pytest.raises(ConfigError, match="grants no access; add --cert FILE"):
        observer(key=None, key_file=None, cert=None, state_dir="here")
    assert observer(key=None, key_file=None, cert=None, state_dir=None) is None


def test_hints_cover_strict_swarms_too() -> None:
    keyed = "key-79ce26d7e3d89333"
    seen = PeerAnnouncement(("127.0.0.1:1",), node="a" * 32, swarm=keyed, layout="b" * 16)
    assert _peer(seen, None, None)["compatible"] == (
        "no: its swarm is closed; `p2pfl pair` at a member admits this device, or a --cert"
    )
