"""Builds and runs a real node: the composition root for the LAN.

`start_node` is the entry point for scripts, and `p2pfl node` uses the same steps: `prepare`
validates the input before anything is written, `assemble` opens sockets and files, and `run_node`
runs the node.

The simulator's counterpart is `sim/world.py`.
"""

from __future__ import annotations

from p2pfl.build.assembly import Assembled, TransportWrapper, assemble
from p2pfl.build.options import (
    TASK_OPTIONS,
    config_from_options,
    host_name,
    state_path,
    task_config,
)
from p2pfl.build.preparation import Prepared, load_task, prepare
from p2pfl.build.role import Job, Role
from p2pfl.build.running import RunningNode, run_node, start_node

__all__ = [
    "TASK_OPTIONS",
    "Assembled",
    "Job",
    "Prepared",
    "Role",
    "RunningNode",
    "TransportWrapper",
    "assemble",
    "config_from_options",
    "host_name",
    "load_task",
    "prepare",
    "run_node",
    "start_node",
    "state_path",
    "task_config",
]
