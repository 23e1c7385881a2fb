"""Whether a task's epochs end a scenario, and what is to be said of that end."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pfl.core.plan import obstacle
from p2pfl.errors import ConfigError
from p2pfl.ports import Checkpoint
from p2pfl.scenario.spec import Scenario
from p2pfl.support.units import list_text

_NAMES_SHOWN = 4


def ends_by_epochs(scenario: Scenario, epochs: int | None, notes: list[str]) -> bool:
    """Whether the nodes of a task with so many epochs end; if a setting is in the way, note that.

    Raises:
        ConfigError: they do not, and the scenario has no duration.
    """
    why = f"{scenario.task.name} has no epochs"
    if epochs is not None:
        if not (setting := obstacle(scenario.node, keeps_models=not scenario.lean)):
            return True
        why = f"the task's epochs = {epochs} do not end this run: {setting}"
        notes.append(why)
    if not (scenario.duration.seconds or scenario.duration.cycles):
        raise ConfigError(f"'duration' is missing, and {why}; give the seconds to run")
    return False


def partial_seals(results: Mapping[int, Checkpoint], names: Sequence[str]) -> list[str]:
    """A note on the nodes whose result, by their index, was sealed without all members."""
    seals = {names[index]: results[index].provenance.sealed for index in sorted(results)}
    partial = [
        name for name, one in seals.items() if one and (seal := one.seal) and seal.is_partial
    ]
    if not partial:
        return []
    return [
        f"{list_text(partial, _NAMES_SHOWN)} ended with a partial seal, as members were missing"
    ]
