"""What the engines need of the products to run a scenario on tables; see `product_loader`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, cast

from p2pfl import product_loader
from p2pfl.config import TableConfig
from p2pfl.core.parameters import Layout, Vector
from p2pfl.ports import Evaluation, Learner
from p2pfl.scenario.engine.dealing import Dealer
from p2pfl.scenario.spec import Scenario

if TYPE_CHECKING:
    from p2pfl.learning.comparison.paired import Difference
    from p2pfl.learning.private.private import Mechanism


class TableFiles(Protocol):
    """The tables that real processes read."""

    @property
    def files(self) -> Mapping[int, Path]:
        """The file of each node that has data, by the node's index."""

    @property
    def config(self) -> TableConfig:
        """The options with which the nodes read them."""

    @property
    def dealer(self) -> Dealer:
        """What has matched them to the nodes."""

    def with_spec(self, path: Path) -> TableFiles:
        """Write their common spec to `path`, and return the tables with that spec pinned."""


class SimulatedTables(Protocol):
    """Creates the simulator's learners, and scores their models.

    Attributes:
        gains: by node, what `notes` has found of its model against training alone.
    """

    layout: Layout
    dealer: Dealer
    gains: dict[int, list[Difference]]

    def create(self, index: int, seed: int, mechanism: Mechanism | None) -> Learner:
        """Return the learner of one node."""

    def pooled(self, indices: Sequence[int], seed: int) -> Learner:
        """Return a learner with the training rows of all these nodes."""

    def evaluate(self, weights: Vector) -> Evaluation:
        """Score a model on the common test set."""

    def notes(self, models: Mapping[int, Vector]) -> list[str]:
        """Return the remarks on the nodes' final models, for the run's summary."""


class _Products(Protocol):
    node_tables: Callable[[Scenario, Path], TableFiles]
    TableLearners: Callable[[Scenario], SimulatedTables]


products = cast(_Products, product_loader)
