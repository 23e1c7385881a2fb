"""Lets a callback be pickled, as it is with its trainer when a loader's workers are spawned."""

from __future__ import annotations

from multiprocessing.context import get_spawning_popen
from multiprocessing.reduction import ForkingPickler
from typing import Any

from p2pfl.errors import ConfigError


def state_for_copy(callback: Any) -> dict[str, Any]:
    """Return a callback's attributes without its node, which belongs to this process.

    A worker never trains, so it can do without options that do not pickle, such as a lambda.
    """
    state: dict[str, Any] = vars(callback) | {"swarm": None, "_epochs": None}
    if get_spawning_popen() is not None:
        try:
            ForkingPickler.dumps(state["_options"])
        except Exception:  # pickling raises whatever the object does
            state["_options"] = None
    return state


def check_options(options: dict[str, Any] | None) -> None:
    """Refuse to train with a copy that has lost its options.

    Raises:
        ConfigError: this is such a copy.
    """
    if options is None:
        raise ConfigError(
            "SwarmCallback trains in a spawned process, and one of its options cannot be pickled; "
            "give a function of a module in place of a lambda"
        )
