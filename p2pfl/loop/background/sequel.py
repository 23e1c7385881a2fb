"""Whether a program that joins again, and does not say `resume=`, means to continue its checkpoint.

Only an unfinished run resumes unasked. A fold of a cross-validation that went on from the last one
would have trained on its own test rows.

    the checkpoint's run                   the same process           a new process
    has ended                              begins anew                is refused
    broke off                              resumes, if built alike    resumes
    has ended partial                      is refused                 resumes
    broke off, and was a later experiment  is refused                 is refused

None of this concerns a model that still has the weights of that run: its program trains on.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from p2pfl.core.results.experiment import Experiment
from p2pfl.errors import StateError

ENDED = "ended"
"""The note in the last checkpoint of a gossiping loop that has come to its end."""

_SEARCHED = "momentum", "betas", "eps", "weight_decay", "nesterov"
_CHOICE = "give join resume=False to begin from the weights in your model, or resume=True to go on"


@dataclass(frozen=True, slots=True)
class Earlier:
    """What a process remembers of its last `join` with one state directory.

    Attributes:
        has_ended: the program has come to the end of that loop, without an exception.
        is_partial: it has, but the result was partial; it may try again, or turn to its next fold.
        recipe: see `recipe_of`.
    """

    has_ended: bool
    recipe: str
    experiment: Experiment
    is_partial: bool = False


def recipe_of(model: Any, optimizers: list[Any]) -> str:
    """Describe what a search would vary: the layers of a torch module, and its optimizers."""
    groups = [_settings(group) for one in optimizers for group in one.param_groups]
    return repr((model, groups)) if optimizers else ""


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    """Return those of a parameter group as they were before a scheduler took any step."""
    cycled = ("momentum", "betas") if "base_momentum" in group else ()
    settings = {name: group[name] for name in _SEARCHED if name in group and name not in cycled}
    return settings | {"lr": group.get("initial_lr", group.get("lr"))}


def begins_anew(earlier: Earlier | None, recipe: str, *, has_ended: bool, place: int) -> bool:
    """Return whether a new model starts from its own weights, and not from the checkpoint.

    Args:
        has_ended, place: of the checkpoint's run; see `Experiment.place`.

    Raises:
        StateError: the program may mean either.
    """
    if earlier is not None and earlier.has_ended:
        return True
    if has_ended:
        raise StateError(
            f"this node has finished a run before, and has its model; {_CHOICE} from that model"
        )
    if place > 1:
        raise later_experiment(place)
    if earlier is not None and earlier.is_partial:
        raise StateError(f"this program's last run has ended partial; {_CHOICE} with that run")
    if earlier is not None and earlier.recipe != recipe:
        raise StateError(
            "this program's last run has not ended, and had another model or optimizer; "
            f"{_CHOICE} with that run"
        )
    return False


def later_experiment(place: int) -> StateError:
    """Return the refusal to continue what was not the first experiment of its process."""
    return StateError(
        f"this node's checkpoint is from experiment {place} of its program, such as a later fold, "
        "which has not ended; to begin anew, start all members with join(resume=False), or to go "
        "on, run that fold next, and give resume=True to it alone"
    )


def unrelated_weights(steps: int) -> StateError:
    """Return the refusal of trained weights that have nothing to do with the checkpoint."""
    return StateError(
        "your model has weights that look trained, but this node's checkpoint has "
        f"{steps:,} steps of another training; {_CHOICE} from the checkpoint"
    )
