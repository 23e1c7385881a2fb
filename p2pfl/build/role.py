"""What a device brings to its swarm: a task, a table, no data, or a seat in a roster.

`prepare` chooses the role once. The code that opens and runs the node asks the role, and never
which one it is.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, cast

from p2pfl import product_loader
from p2pfl.config import DeviceConfig
from p2pfl.core.wire.messages import NO_MODEL
from p2pfl.lan.credentials.invitation import Access
from p2pfl.node import Node
from p2pfl.ports import Checkpoint, Learner, StoredModel
from p2pfl.storage.protection import Protected, protect

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import ArrayLike, NDArray

    from p2pfl.build.next_run import DataMark
    from p2pfl.core.parameters import Layout
    from p2pfl.learning.partition import Shard
    from p2pfl.learning.private.private import Mechanism
    from p2pfl.learning.task import Task
    from p2pfl.node.model_change import Follower, NodeView
    from p2pfl.storage.budget_file import BudgetFile

type Job = Callable[[], Coroutine[Any, Any, None]]
type MakeLearner = Callable[["Mechanism | None"], Learner]


class Role:
    """The role of a device that trains a task or a loop's model, and the base of all other roles.

    Attributes:
        config: of the device, with whatever the role has added or dropped.
        make_learner: builds the learner with which the node starts.
        recipe: the options as JSON from which `export` builds the task again; empty without one.
        label: names the data's privacy budget, unless the user gives a name.
        follower: replaces the node when the swarm agrees on another model.
        keeps_models: whether the node saves checkpoints and keeps models.
        accepted: the losses of protection that were approved with a study; see `protect`.
        sums: the secure sums in which the device takes part, once it is open.
    """

    keeps_models = True
    accepted: tuple[str, ...] = ()
    sums: Sums | None = None

    def __init__(
        self,
        config: DeviceConfig,
        make_learner: MakeLearner,
        recipe: str = "",
        label: str = "",
        follower: Follower | None = None,
    ) -> None:
        self.config = config
        self.make_learner = make_learner
        self.recipe = recipe
        self.label = label
        self.follower = follower

    @property
    def has_fixed_model(self) -> bool:
        """Whether the model is known at the start, so that another one must be a mistake."""
        return self.keeps_models and self.follower is None

    def roster_view(self) -> Mapping[str, Any] | None:
        """Return what the dashboard shows of the roster's questions."""
        return None

    def node_config(self, config: DeviceConfig) -> DeviceConfig:
        """Return the part of the device's configuration that its node is given."""
        return config

    def open(
        self, path: Path, me: str, access: Access, budget: BudgetFile | None, stack: ExitStack
    ) -> Protected:
        """Check this start against the locked state directory, before anything is written to it.

        Args:
            me: the node's id.
            stack: closes what the role opens, when the device stops.

        Raises:
            ProtectionError: the start would protect the data less than the last one did.
        """
        return protect(path, self.config, access, budget, accepted=self.accepted)

    def spend(self, budget: BudgetFile) -> None:
        """Pay from the privacy budget for whatever the role publishes beside its models."""

    def services(self, node: Node, path: Path) -> dict[str, Job]:
        """Return the jobs that run beside the node, by name; `path` is the state directory."""
        return {}

    def data_mark(self, learner: Learner) -> DataMark:
        """Return what tells the present data from those of another run."""
        from p2pfl.build.next_run import DataMark  # needed only when a run has ended

        return DataMark(learner.samples, learner.data_digest)

    def headline(self, status: Mapping[str, Any]) -> str:
        """Return the few words that follow the node's name in its banner."""
        if status["layout"] == NO_MODEL:
            return "no model yet"
        return f"{status['parameters']:,} weights"

    def banner_lines(self, readers: str, *, verbose: bool) -> dict[str, str]:
        """Return the lines of the banner that this role replaces, by their names."""
        return {}

    def news(self) -> list[str]:
        """Return what the role has found out since the last call, for the terminal."""
        return []


# --- what the roles need of the products; see `product_loader` -----------------------------------


class Sums(Protocol):
    """A site's part in the secure sums of its roster."""

    async def sum(self, name: str, array: ArrayLike) -> NDArray[np.float64]:
        """See `RunningNode.sum`."""

    async def hand_over(self) -> None:
        """Give the other sites time to fetch the last answers, before the node stops."""


class SpecFollower(Protocol):
    """Follows the table spec on which the sites agree, for a member without data."""

    @property
    def layout(self) -> Layout:
        """The model's layout under the present spec."""

    @property
    def is_agreeing(self) -> bool:
        """Whether sites may still call with the model of another spec."""

    def begin(self, node: NodeView) -> None:
        """Publish the present spec at a node that has just started."""

    async def takes_new_spec(self, node: NodeView) -> bool:
        """Read the sites' specs, and return whether one has replaced the present spec."""

    def rescaled(self, node: NodeView) -> tuple[str, int] | None:
        """Return the model's new digest and size, if the sites now scale its inputs otherwise."""

    def carry_over(self, found: StoredModel) -> Checkpoint | None:
        """Convert the model of an earlier spec to the present one, if that is possible."""


class _Products(Protocol):
    TableRole: Callable[[DeviceConfig, int, Path], Role]
    ScaledRole: Callable[[DeviceConfig, Task, Shard | None, int, Path], Role]
    RosterSite: Callable[[DeviceConfig, Access, Path], Role]
    RelaySpecs: Callable[[DeviceConfig, StoredModel | None], SpecFollower]


products = cast(_Products, product_loader)
