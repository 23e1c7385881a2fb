"""The progress line of `p2pfl node`, and its choice of state directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfl.build import Prepared, host_name, prepare, state_path
from p2pfl.cli.node import _format_exchanges, load_config
from p2pfl.lan.storage.identity import StateDir, default_path


@pytest.mark.parametrize(
    ("initiated", "answered", "message"),
    [
        ({}, {}, "exchanges 0"),
        ({"timeout": 2, "unreachable": 1}, {}, "exchanges 0 (3 failed, mostly: timeout)"),
        ({"timeout": 2}, {"flow": 1}, "exchanges 1"),
    ],
)
def test_failed_exchanges_are_reported_if_none_succeeded(
    initiated: dict[str, int], answered: dict[str, int], message: str
) -> None:
    assert _format_exchanges({"initiator": initiated, "responder": answered}) == message


def test_a_renamed_host_keeps_its_state_unless_a_name_is_given(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    def ready(**options: str) -> Prepared:
        return prepare(load_config(None, (), {"task": "digits-numpy", "mdns": False, **options}))

    first, old = ready(), default_path("default", "old")
    assert state_path(first.config) == default_path("default", host_name())
    StateDir.open(old, swarm="default", layout=first.learner.layout).close()
    assert state_path(ready().config) == old
    assert ready().config.name == host_name()
    assert state_path(ready(name="new").config) == default_path("default", "new")
