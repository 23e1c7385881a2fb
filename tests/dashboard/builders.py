"""Builders of node statuses, and a dashboard with fake clocks; no network."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

import pytest

from p2pfl.core.events import Event, Exchanged, Started
from p2pfl.dashboard.state import DashboardState
from tests.node.swarm import Memory

ANNA, BORIS, CHLOE, DORA = (letter * 32 for letter in "abcd")
STARTED = Started(0.0, ANNA, "laptop", "kitchen", "9a8b", "127.0.0.1:4000", 3, 120, True)
FLOW = Exchanged(1.0, BORIS, "initiator", "flow", 0.42, 1.3, 2.1, 4000, 4000, 0.05)
FIGURES = {"age": 900, "own_steps": 450, "cycles": 40, "cycle_s": 0.1, "loss": 0.3, "accuracy": 0.9}


def member(node: str, **more: Any) -> dict[str, Any]:
    """Build a membership entry."""
    return {
        "node": node,
        "name": "tablet",
        "addresses": ["192.168.1.6:4000"],
        "status": "alive",
        "left": False,
        "incarnation": 2,
        "own_steps": 500,
        "heard_ago_s": 0.4,
        "is_met": True,
    } | more


def report(node: str, **more: Any) -> dict[str, Any]:
    """Build a peer's gossiped status report."""
    return {
        **FIGURES,
        "node": node,
        "name": "its own name",
        "state": "training",
        "incarnation": 2,
        "number": 7,
        "told_ago_s": 2.5,
        "staleness": 1.1,
        "distance": 0.7,
        "bytes_in": 10,
        "bytes_out": 20,
        "recent": [],
        "throttled": "",
    } | more


def status(*members: dict[str, Any], **more: Any) -> dict[str, Any]:
    """Build a node's status."""
    return {
        **FIGURES,
        "node": ANNA,
        "name": "laptop",
        "swarm": "kitchen",
        "parameters": 2410,
        "version": "0.1.0",
        "state": "training",
        "address": "192.168.1.5:4000",
        "incarnation": 3,
        "uptime_s": 98765.432,
        "topology": "random-2",
        "members": list(members),
        "incompatible": {"192.168.1.9:4000": "other swarm 'garden'"},
        "staleness": 0.9,
        "staleness_histogram": {"edges": [0, 1, None], "counts": [4, 1], "sum": 2.5},
        "distance": 0.5,
        "bytes_in": 1000,
        "bytes_out": 2000,
        "fault_model": "crash",
        "is_keyed": False,
        "suspended": {},
        "denied": [],
        "refusals": {},
    } | more


@dataclass
class FakeDashboard:
    """A dashboard whose clocks and status the test controls."""

    status: dict[str, Any] = field(default_factory=status)
    now: float = 100.0
    status_calls: int = 0

    def __post_init__(self) -> None:
        self.memory = Memory()
        self.state = DashboardState(
            self.memory, wall=lambda: 1e9 + self.now, clock=lambda: self.now
        )
        self.state.status = self._status

    def _status(self) -> dict[str, Any]:
        self.status_calls += 1
        return self.status

    def record(self, *happened: Event) -> FakeDashboard:
        for event in happened:
            self.state.record(event)
        return self

    def later(self, seconds: float = 1.0) -> FakeDashboard:
        self.now += seconds
        return self

    def view(self, since: int = 0) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(
            self.state.json(since)[0], parse_constant=lambda name: pytest.fail(f"{name} in JSON")
        )
        return found

    @property
    def timeline(self) -> list[tuple[str, str | None, str]]:
        """Oldest first."""
        return [
            (each["kind"], each["node"], each["detail"])
            for each in reversed(self.view()["timeline"])
        ]
