"""Whether a program that joins again means to continue its checkpoint. It has to say so.

A fold of a cross-validation that went on from the last one would have trained on its own test rows,
and nothing that a node can see tells such a fold from a restart. So without `resume=`:

    the checkpoint's run    in the same process    in a new process
    has ended               a new one begins       the environment says it, or it is refused
    has not                 it is refused          likewise

In the same process, a model that still has weights of the checkpoint's run trains on.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

from p2pfl.core.results.experiment import Experiment
from p2pfl.errors import ConfigError, StateError

ENDED = "ended"
"""The note in the last checkpoint of a gossiping loop that has come to its end."""

VARIABLE = "P2PFL_RESUME"
_VALUES = {"": None, "1": True, "true": True, "0": False, "false": False}


@dataclass(frozen=True, slots=True)
class Earlier:
    """What a process remembers of its last `join` with one state directory.

    Attributes:
        member: the names of the swarm and of the node.
        has_ended: the program has come to the end of that loop, and the result was not partial.
    """

    member: tuple[str, str]
    has_ended: bool
    experiment: Experiment


def resume_from_environment() -> bool | None:
    """Return what `VARIABLE` says; None if it is not set.

    Raises:
        ConfigError: it has another value.
    """
    value = os.environ.get(VARIABLE, "")
    if value.lower() not in _VALUES:
        raise ConfigError(f"{VARIABLE} is {value!r}, expected 1 to resume or 0 to begin anew")
    return _VALUES[value.lower()]


def untold(*, has_ended: bool, is_first_join: bool) -> StateError:
    """Return the refusal of a start that has a checkpoint, and may mean it or its own weights."""
    run = "a finished run" if has_ended else "a run that has not ended"
    outside = f", or set {VARIABLE} to 1 or 0" if is_first_join else ""
    return StateError(
        f"this node has a checkpoint of {run}; give join resume=True to go on from it, or "
        f"resume=False to begin anew from the weights in your model{outside}"
    )


def other_run() -> StateError:
    """Return the refusal to resume a checkpoint under another name."""
    return StateError(
        "this node's checkpoint is from a run with another run=, such as another fold; give join "
        "that run= to go on with it, or resume=False to begin this one"
    )


def later_experiment(place: int) -> StateError:
    """Return the refusal to resume, as a program's first run, what was a later one."""
    return StateError(
        f"this node's checkpoint is from experiment {place} of its program, such as a later fold; "
        "to begin anew, start all members with join(resume=False), or to go on, run that fold "
        "next, and give resume=True to it alone"
    )


def restored_model() -> StateError:
    """Return the refusal of `resume=False` with weights that a restore may have discarded."""
    return StateError(
        "`p2pfl restore` has chosen this node's model, and resume=False would put the weights in "
        "yours in its place; give join resume=True for one start, after which either is taken"
    )
