"""Tells real nodes of a new topology, through a file beside that of the run's `FaultyNetwork`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path

from p2pfl.core.topology import Rule, parse_rule
from p2pfl.node import Node

_FILE = "topology.json"
_POLL_S = 0.05


def publish(network: Path, rule: Rule, *, repairs: bool) -> None:
    """Replace the file atomically; see `Partners.follow` for the arguments."""
    draft = network.with_name(f"{_FILE}.new")
    draft.write_text(json.dumps([rule.text, repairs]), encoding="utf-8")
    draft.replace(network.with_name(_FILE))


async def follow(network: Path, node: Callable[[], Node]) -> None:
    """Keep a process's current node on the published topology, until cancelled."""
    file, applied = network.with_name(_FILE), None
    while True:
        if file.exists() and (wanted := (node(), file.read_bytes())) != applied:
            applied = wanted
            text, repairs = json.loads(wanted[1])
            node().partners.follow(parse_rule(text), repairs=repairs)
        await asyncio.sleep(_POLL_S)
