"""The way in which a node trains with the others: by gossip, or by epochs.

Whoever builds a node passes in the function that makes its mode; see `p2pfl/modes.py`. Only a
script states its epochs later, so its node begins in gossip and changes its mode once
(`Node.begin_planned_run`).
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np

from p2pfl.config import StopConfig
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire import Value
from p2pfl.node.exchange.responder import Handlers
from p2pfl.ports import Checkpoint, Clock, Executor, ModelStore
from p2pfl.runtime.work import Lock, Post, Serial, Spawn

if TYPE_CHECKING:
    from p2pfl.gossip.training.progress import Progress
    from p2pfl.gossip.training.trainer import Trainer
    from p2pfl.node.hooks import Absence
    from p2pfl.runtime.privacy import Spending

type Routine = Callable[[], Coroutine[Any, Any, None]]


class Script(NamedTuple):
    """When a script's run by epochs stops, and what connects its thread to the node's."""

    stop: StopConfig
    lock: Lock | None = None
    post: Post = operator.call


@dataclass(frozen=True, kw_only=True)
class ModeInputs:
    """What a mode is built from, besides the node's components.

    Attributes:
        saved: the checkpoint that the node starts from.
        executor: reads and writes `models`.
        serial: runs the learner between its steps.
        queued_s: returns how long the calling thread has waited for a processor so far.
        script: is given when a running node turns from gossip to a run by epochs.
    """

    saved: Checkpoint
    models: ModelStore | None
    executor: Executor
    serial: Serial
    rng: np.random.Generator
    spawn: Spawn
    queued_s: Clock
    script: Script | None = None

    def without_arrays(self) -> ModeInputs:
        """Return inputs that can be kept, since they only describe the checkpoint."""
        empty, saved = Checkpoint(np.empty(0, np.float32), None, None, 0, 0, 0), self.saved
        return replace(
            self, saved=replace(empty, is_last=saved.is_last, provenance=saved.provenance)
        )


class Mode(Protocol):
    """Everything in which the modes differ.

    Attributes:
        capabilities: the bits that the node announces for this mode.
        handlers: answer the requests that only this mode knows.
        loops: run beside `train` for as long as the node does, by the names of their tasks.
        spending: schedules the steps of a private node; None without privacy.
        absences: keeps what absent members have taught; only gossip with kept models has it.
    """

    capabilities: int
    handlers: Handlers
    loops: Mapping[str, Routine]
    spending: Spending | None
    absences: Absence | None

    @property
    def trainer(self) -> Trainer | Progress:
        """Takes the cycles, or only counts them if a script takes its own steps."""

    @property
    def update_rule(self) -> list[str]:
        """Names the stages that an update goes through."""

    async def train(self) -> None:
        """Train until cancelled.

        Raises:
            Finished: a stop condition holds.
        """

    def stays(self, reason: str) -> bool:
        """Return whether the node stays for now, although this stop condition holds."""

    async def provenance(self) -> Provenance:
        """Describe the model as it is now, for a checkpoint."""

    async def complete(self, saved: Checkpoint) -> Checkpoint:
        """Add to a checkpoint what this mode needs after a restart."""

    def compared_fields(self) -> dict[str, Value]:
        """Return the fields of the status from which peers notice unequal settings."""

    def describe(self) -> dict[str, Any] | None:
        """Return the entry `progress` of the status, which tells how far the run is."""
