"""Whether a program that joins again, and does not say `resume=`, means to continue its checkpoint.

Only an unfinished run resumes unasked. A fold of a cross-validation that went on from the last one
would have trained on its own test rows.

    the checkpoint's run                   the same process           a new process
    has ended                              begins anew                is refused
    broke off                              resumes, if it had rows    resumes, if alike
    has ended partial                      is refused                 resumes, if alike
    broke off, and was a later experiment  is refused                 is refused

*Alike* means with the same recipe, and with all the rows that its loader had. Where those are not
known, it means the same program (`program.py`), so a service resumes however its data have changed.

None of this concerns a model that still has the weights of that run: its program trains on.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

from p2pfl.core.results.experiment import Experiment, Facts, Rows
from p2pfl.errors import StateError

ENDED = "ended"
"""The note in the last checkpoint of a gossiping loop that has come to its end."""

_SEARCHED = "momentum", "betas", "eps", "weight_decay", "nesterov"
_LAYERS = "layers"
_CHOICE = "give join resume=False to begin from the weights in your model, or resume=True to go on"
_NEW_MODEL = "build a new model and give join resume=False to begin anew, or resume=True to go on"


@dataclass(frozen=True, slots=True)
class Earlier:
    """What a process remembers of its last `join` with one state directory.

    Attributes:
        member: the names of the swarm and of the node.
        has_ended: the program has come to the end of that loop, without an exception.
        is_partial: it has, but the result was partial; it may try again, or turn to its next fold.
        has_stepped: it has trained in that loop; if it has broken off, it has the same choice.
        has_other_rows: it was refused for its rows, when its model had the checkpoint's weights.
    """

    member: tuple[str, str]
    has_ended: bool
    experiment: Experiment
    is_partial: bool = False
    has_stepped: bool = False
    has_other_rows: bool = False


def recipe_of(model: Any, optimizers: list[Any]) -> Facts:
    """Describe what a search would vary: the layers of a torch module, and its optimizers."""
    if not optimizers:
        return ()
    groups = [_settings(group) for one in optimizers for group in one.param_groups]
    found = {"optimizer": ", ".join(type(one).__name__ for one in optimizers)}
    for name in ("lr", *_SEARCHED):
        found[name] = ", ".join(str(group[name]) for group in groups if name in group)
    layers = re.sub(r" at 0x\w+", "", repr(model))  # an address differs in each process
    return *found.items(), (_LAYERS, blake2b(layers.encode(), digest_size=8).hexdigest())


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    """Return those of a parameter group as they were before a scheduler took any step."""
    cycled = ("momentum", "betas") if "base_momentum" in group else ()
    settings = {name: group[name] for name in _SEARCHED if name in group and name not in cycled}
    return settings | {"lr": group.get("initial_lr", group.get("lr"))}


def begins_anew(earlier: Earlier | None, last: Experiment, *, has_ended: bool) -> bool:
    """Return whether a new model starts from its own weights, and not from the checkpoint.

    Args:
        last, has_ended: of the checkpoint's run.

    Raises:
        StateError: the program may mean either.
    """
    if earlier is not None and earlier.has_ended:
        return True
    if has_ended:
        raise StateError(
            f"this node has finished a run before, and has its model; {_CHOICE} from that model"
        )
    if last.place > 1:
        raise later_experiment(last.place)
    if earlier is not None and earlier.is_partial:
        raise StateError(f"this program's last run has ended partial; {_CHOICE} with that run")
    return False


def check_alike(earlier: Earlier | None, last: Experiment, recipe: Facts, program: Facts) -> None:
    """Check that a start may go on unasked with an unfinished run, but for its loader's rows.

    Raises:
        StateError: it may mean another run.
    """
    if change := _change(last.recipe, recipe):
        seen = f"this node's last run has not ended, and had {change}"
    elif last.rows is not None:
        return
    elif earlier is not None and earlier.has_stepped:
        seen = (
            "this program has left its last run before the end, and may now mean another, such as "
            "the next fold"
        )
    elif last.program and (changed := set(last.program) ^ set(program)):
        name = next(one[0] for one in (*last.program, *program) if one in changed)
        seen = (
            f"this node's last run had another {name}, so it may have trained on other rows, as in "
            "another fold"
        )
    else:
        return
    raise StateError(f"{seen}; {_CHOICE} with that run")


def _change(before: Facts, recipe: Facts) -> str:
    """Name the first thing that was different before; empty if none is known."""
    now = dict(recipe)
    for name, was in before:
        if now.get(name, was) != was:
            was, given = was or "unset", now[name] or "unset"
            return "other layers" if name == _LAYERS else f"{name} {was}, which is now {given}"
    return ""


def other_rows(before: Rows, now: Rows | None) -> StateError:
    """Return the refusal to continue a run on a loader that lacks some of its rows."""
    seen = f"not all among these {now.count:,}" if now else "not known to be among these"
    return StateError(
        f"this node's last run would go on, but its {before.count:,} rows are {seen}, as in "
        f"another fold; {_NEW_MODEL} with that run"
    )


def spoilt_model() -> StateError:
    """Return the refusal of a model into which a join has loaded the run of other rows."""
    return StateError(f"the last join has put its checkpoint into this model; {_NEW_MODEL}")


def later_experiment(place: int) -> StateError:
    """Return the refusal to continue what was not the first experiment of its process."""
    return StateError(
        f"this node's checkpoint is from experiment {place} of its program, such as a later fold, "
        "which has not ended; to begin anew, start all members with join(resume=False), or to go "
        "on, run that fold next, and give resume=True to it alone"
    )


def restored_model() -> StateError:
    """Return the refusal of `resume=False` with weights that a restore may have discarded."""
    return StateError(
        "`p2pfl restore` has chosen this node's model, and resume=False would put the weights in "
        "yours in its place; give join resume=True for one start, after which either is taken"
    )


def unrelated_weights(steps: int) -> StateError:
    """Return the refusal of trained weights that have nothing to do with the checkpoint."""
    return StateError(
        "your model has weights that look trained, but this node's checkpoint has "
        f"{steps:,} steps of another training; {_CHOICE} from the checkpoint"
    )
