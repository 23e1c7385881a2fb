"""Scenarios: their specification, the engines that run them, and their results."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfl.scenario.result import Result
    from p2pfl.scenario.spec import Scenario
    from p2pfl.scenario.trace import Trace

__all__ = ["Result", "Scenario", "Trace"]

_MODULES = {"Result": "result", "Scenario": "spec", "Trace": "trace"}


def __getattr__(name: str) -> Any:
    """Import on demand, since a run's real nodes need only one module of this package."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
