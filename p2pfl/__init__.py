"""Put a node on every device you have; they find each other and train one model together.

What scripts use is here, imported when it is asked for, so that `import p2pfl` costs nothing:
`join` and the `Swarm` that it returns, `start_node` and its `RunningNode`, `load`, `Node`,
`NodeConfig`, `DeviceConfig`, `Layout`, `Scenario` and `P2pflError`.

PYTEST_DONT_REWRITE keeps pytest from warning if a program has imported this before the plugin.
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfl.build import RunningNode, start_node
    from p2pfl.config import DeviceConfig, NodeConfig
    from p2pfl.core.parameters import Layout
    from p2pfl.errors import P2pflError
    from p2pfl.loop import Swarm, join
    from p2pfl.node import Node
    from p2pfl.products.loading import load
    from p2pfl.scenario.spec import Scenario

__version__ = "0.19.0"
__all__ = [
    "DeviceConfig",
    "Layout",
    "Node",
    "NodeConfig",
    "P2pflError",
    "RunningNode",
    "Scenario",
    "Swarm",
    "join",
    "load",
    "start_node",
]

_HOMES = {
    "DeviceConfig": "p2pfl.config",
    "Layout": "p2pfl.core.parameters",
    "Node": "p2pfl.node",
    "NodeConfig": "p2pfl.config",
    "P2pflError": "p2pfl.errors",
    "RunningNode": "p2pfl.build",
    "Scenario": "p2pfl.scenario.spec",
    "Swarm": "p2pfl.loop",
    "join": "p2pfl.loop",
    "load": "p2pfl.products.loading",
    "start_node": "p2pfl.build",
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module 'p2pfl' has no attribute '{name}'")
    if _HOMES[name] not in sys.modules:
        from p2pfl.support.system import gc_paused

        with gc_paused():
            importlib.import_module(_HOMES[name])
    return getattr(importlib.import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
