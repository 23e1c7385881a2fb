"""Lists the nodes and studies of this device, for `p2pfl status` without a name."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from p2pfl.cli.output import table_lines
from p2pfl.cli.product_parts import products
from p2pfl.cli.resolve import is_running, own_state_dirs, path_text
from p2pfl.errors import StateError
from p2pfl.storage.identity import IDENTITY, JOURNAL, STUDY_FOLDER, swarm_of


def own_node_lines() -> list[str]:
    """A table of those that a name can find; no lines if there are none."""
    rows = [
        {"node": path_text(one), "takes part in": _purpose(one), "state": _state(one)}
        for one in own_state_dirs()
    ]
    if not rows:
        return []
    return [
        "On this device, in this folder or without --state-dir:",
        *(f"  {line}" for line in table_lines(rows)),
        "`p2pfl status NODE` shows one that runs, and `p2pfl models NODE` what it has kept.",
    ]


def _purpose(state_dir: Path) -> str:
    if (state_dir / STUDY_FOLDER).is_dir() and (study := products.approved_study(state_dir)):
        return f"study '{study.name}'"
    try:
        return f"swarm '{swarm_of(state_dir)}'"
    except StateError:
        return f"unknown: {IDENTITY} cannot be read"


def _state(state_dir: Path) -> str:
    if is_running(state_dir):
        return "running"
    with suppress(OSError):
        written_at = time.localtime((state_dir / JOURNAL).stat().st_mtime)
        return time.strftime("last ran on %Y-%m-%d", written_at)
    return "not running"
