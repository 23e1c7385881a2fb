"""Closes a node's sockets and lock files in forked children, such as DataLoader workers.

A child that outlived its node would otherwise keep the port in use and the state directory locked.
"""

from __future__ import annotations

import socket
from typing import IO, Any
from weakref import WeakSet

from p2pfl.support.system import after_fork

_resources = WeakSet[socket.socket | IO[Any]]()


def close_on_fork(resource: socket.socket | IO[Any]) -> None:
    """Close the copy that any later child inherits; a file must have nothing left to flush."""
    _resources.add(resource)


def _close_inherited() -> None:
    for resource in _resources:
        resource.close()


after_fork(_close_inherited)
