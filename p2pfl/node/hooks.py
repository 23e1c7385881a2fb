"""What a node asks of the features that stand on it; `p2pfl/modes.py` builds them.

The node calls these hooks and acts on their answers. A feature assigns to nothing of the node.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.exchange.step_counts import StepCounts
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire import Value
from p2pfl.gossip.ports import Scoring
from p2pfl.node.exchange.responder import Handlers
from p2pfl.node.peers.rpc import Rider
from p2pfl.node.result import Result
from p2pfl.ports import Checkpoint


class ModeService(Protocol):
    """A protocol that runs beside the gossip.

    Attributes:
        capabilities: the bits that the node announces for it.
        handlers: answer its requests.
    """

    capabilities: int
    handlers: Handlers

    async def run(self) -> None:
        """Work until cancelled."""


class Run(ModeService, Protocol):
    """Gives the gossip of some sites a beginning and an end."""

    @property
    def members_needed(self) -> int:
        """How many members the run gathers before it begins."""

    def is_early(self) -> bool:
        """Return whether its sites have yet to meet, so that cycles do not count for the end."""

    def halts_training(self) -> bool:
        """Return whether the node is to mix without training."""

    def has_ended(self) -> bool:
        """Return whether the run has its final model."""

    def is_vacating(self) -> bool:
        """Return whether the node is a host whose run has ended, and a site of another calls."""

    def is_of_other_run(self, node: str) -> bool:
        """Return whether a site belongs to a run in which this node has no part."""

    def keeps_apart(self, peer: str) -> bool:
        """Return whether a member must not mix with this node."""

    def stays(self, reason: str) -> bool:
        """Return whether the node stays for now, although this stop condition holds."""

    def trained_by(self) -> dict[str, str]:
        """Return the names, by id, of those who have trained the node's weights."""

    def on_restored(self, trainers: Iterable[str]) -> None:
        """Take the ids of those who have trained the weights that the node has just restored."""

    def provenance(self, of_model: Provenance) -> Provenance:
        """Add to a checkpoint's description what a restart must know of the run."""

    def describe(self) -> dict[str, Any]:
        """Return the entry `progress` of the status."""


class Finishing(Protocol):
    """Ends a run with a model that its sites have signed."""

    @property
    def result_run(self) -> int | None:
        """The number of the run whose model the node would end with, if there is one."""

    async def finish(self) -> None:
        """Ask for the run to end now."""


class SpeedWatch(Protocol):
    """Follows how fast the members train; `speeds.py` explains each method."""

    may_be_held: bool

    def check(self) -> None:
        """Measure the speeds."""

    def steps_allowed(self) -> int:
        """Return how many steps the next cycle may have."""

    def waits_for(self) -> list[str]:
        """Return the ids of the members that have lately held this node back."""

    def actual_shares(self, intended: Mapping[str, float]) -> dict[str, float]:
        """Return how much these members count at their present speeds."""

    def paces(self) -> StepCounts:
        """Take the latest counts, and return what says who lags and who is slow."""

    def slow_members(self) -> set[str]:
        """Return the ids of the members that are far below their usual pace, and have not gone."""

    def is_still_there(self, peer: str) -> bool:
        """Tell a slow member from one that has gone."""

    def warnings(self) -> list[str]:
        """Return what is to be said of members that count too little."""


class Absence(Rider, Protocol):
    """Keeps what absent members have taught a model in gossip: the shared model and its classes."""

    async def tick(self) -> None:
        """Wait for a moment, and then look at the members unless an update has done so."""

    async def before_update(self) -> None:
        """Look at the model before the node adds an update of its own."""

    async def before_checkpoint(self) -> Provenance:
        """Describe the model that is about to be saved, with the members and the teacher."""

    def teacher_for(self, request: bytes) -> Checkpoint | None:
        """Return the teacher that a peer asks for, if this node may give it."""

    def at_risk(self, model: Provenance) -> list[str]:
        """Return the names of the absent members whose data this model may have forgotten."""

    def kept_classes(self) -> list[dict[str, Any]]:
        """Say whose classes are kept, and since when."""

    def only_of(self, member: str) -> list[int | str] | None:
        """Name or number the classes of which a member had nearly all rows; None if unknown."""

    def last_together(self) -> Mapping[str, str]:
        """Return the names by id of those who last trained together."""

    def stated_rows(self, member: str) -> NDArray[np.float64] | None:
        """Return roughly how many rows of each class a member has; None if it states none."""


class Replacing(Protocol):
    """Keeps the models that a restore or a peer's model replaces."""

    async def flush(self) -> None:
        """Write those that wait in memory."""

    def provenance(self, of_model: Provenance) -> Provenance:
        """Add to a checkpoint's description what a later restore must know."""

    def replaced(self) -> dict[str, Any] | None:
        """Describe the last one, with the command that brings it back."""


class Keeping(Scoring, Protocol):
    """Keeps models besides the latest, and watches their scores."""

    async def write_due(self) -> None:
        """Write what is to be kept, as far as the disk's wear allows."""

    async def flush(self) -> None:
        """Write it now."""

    @property
    def failure(self) -> str:
        """Why a model that waits in memory is not written; empty if no write of one has failed."""

    def choose(self, *, sealed: bool = True) -> Result:
        """Return the node's result; see `Node.result`."""

    def model(self, name: str) -> Checkpoint | None:
        """Return the model of this name or id; None stands for the node's own."""

    def kept_at(self, name: str) -> float | None:
        """Return what changes when this name passes to another model; None if its model trains."""

    def stated_fields(self) -> dict[str, Value]:
        """Return the status fields by which members pool their scores."""

    def public_warnings(self) -> dict[str, str]:
        """Return the warnings about the score that members may read, by kind."""
