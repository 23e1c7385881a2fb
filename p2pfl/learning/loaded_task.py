"""A task's loaded and validated model and data, which is all that a learner needs of it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from p2pfl.learning.data.data import Data, Schema
from p2pfl.learning.seeding import Generators, Untouched
from p2pfl.learning.task_type import Task
from p2pfl.ports import Learner

if TYPE_CHECKING:
    from p2pfl.core.privacy.budget import Hashes


@dataclass(frozen=True, slots=True)
class LoadedTask(ABC):
    """What a task's functions gave.

    Attributes:
        task: what to learn.
        swarm_seed: of the initial weights, equal at all nodes of a swarm.
        model: what `model()` gave.
        train, test: all samples.
        schema: the names of their classes and columns.
        facts: what must be equal on all nodes besides the weights' shapes; see `Layout`.
        ids: (n,) hashes of the ids of the training records, if a private task gives them.
        revealing: returns why `facts` would reveal records; empty if they would not.
        compares_outputs: its learners' settings tell what the model computes. Simulated nodes all
            have one task, and do without.
        generators: the global ones as loading the data has left them.
        test_generators: those from which `test_data()` has drawn, as they were before.
        repeats_draws: both data functions compute one random split.
    """

    task: Task
    swarm_seed: int
    model: Any
    train: Data
    test: Data
    schema: Schema
    facts: Mapping[str, str]
    ids: Hashes | None = None
    revealing: Callable[[], str] = str
    compares_outputs: bool = False
    generators: Generators = field(default_factory=Untouched)
    repeats_draws: bool = False
    test_generators: Generators = field(default_factory=Untouched)

    @abstractmethod
    def learner(self, train: Data, seed: int) -> Learner:
        """Build a learner for these training data, with a new model."""
