"""A member's *plan*: the training that its script or task would do alone."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from p2pfl.config import NodeConfig
from p2pfl.errors import ConfigError

MODEL_VALUES_MAX = 1 << 31
"""Places have 32 bits, and the largest update still has a few directions of each matrix."""
BATCHES_MAX = 2**40


@dataclass(slots=True)
class Plan:
    """So many epochs of so many batches.

    Attributes:
        at_least: the share of its plan that every member is to do.
        position: set by the node. Given the batches of the present cycle so far, it returns how
            many of the plan's batches the swarm's progress stands for. Schedules follow it.
        is_by_steps: the script knows no epochs, so it is told of steps.
        is_in_rounds: the members wait for each other's updates every few steps.
        pass_batches, meets_every, most: see `Seat`.
    """

    epochs: int
    epoch_batches: int
    at_least: float = 0.0
    position: Callable[[int], int] | None = None
    is_by_steps: bool = False
    is_in_rounds: bool = False
    pass_batches: int = 0
    meets_every: float = 0.0
    most: int = 0

    @property
    def unit(self) -> str:
        """What the script counts, and so the name of its call."""
        return "steps" if self.is_by_steps else "epochs"

    @property
    def batches(self) -> int:
        """Those of all epochs."""
        return self.epochs * self.epoch_batches


def private_plan(epochs: int, steps: int) -> Plan:
    """Cut the steps of a privacy budget into epochs; the length of the data would tell the rows.

    The noise is made for all of these steps, so the run waits until each member has done its plan.
    """
    epochs = min(epochs, steps)
    return Plan(epochs, -(-steps // epochs), at_least=1.0, most=steps)


def check_size(size: int) -> None:
    """Raise a `ConfigError` if a model of so many shared values is too large for such a run."""
    if size > MODEL_VALUES_MAX:
        raise ConfigError(
            f"this model has {size:,} shared values, but a run by epochs takes at most "
            f"{MODEL_VALUES_MAX:,}; freeze layers, or train adapters such as LoRA"
        )


def obstacle(config: NodeConfig, *, keeps_models: bool, reveals_rows: bool = True) -> str:
    """Say why a node with these settings cannot train by epochs; empty if it can."""
    if config.privacy.is_on and config.study:
        return "in a private study, the budget decides how long a site trains"
    if config.fault_model == "byzantine":
        return "in robust mode, one member could end the run with a false count of steps"
    if not (config.seal and keeps_models):
        return "such a run ends with a sealed model, which needs seal = true and kept models"
    if (
        reveals_rows
        and not config.privacy.is_on
        and not (config.tells_samples and config.shares_stats)
    ):
        if not config.shares_stats:
            return "--no-share-stats rules out epochs, whose length is a figure of this node's data"
        setting = 'train.weighting = "equal"'
        return f"the length of an epoch would tell peers the rows, which {setting} withholds"
    return ""
