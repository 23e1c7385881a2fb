"""What `Swarm` asks of the loop that it hands over to: by epochs or in gossip."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Literal, Protocol

from p2pfl.core.results.provenance import Provenance
from p2pfl.ports import Evaluation

IDLE_STEPS_MAX = 128
"""Gradients hardly accumulate for longer, so a loop without an update by then is not training."""

type CloseCause = Literal["call", "exception", "exit", "replaced", "error"]
"""Why a loop is closed; from this it decides whether it still waits for the others.

    call       the program has asked for it
    exception  it has asked while it handles an exception, which may or may not be a failure
    exit       the program is ending
    replaced   it has joined again
    error      it has failed, or is interrupted
"""

type End = Literal["none", "unfinished", "partial", "complete"]
"""How a closed loop has left its run; it has none if it gossips, or has never met its members."""

type Checked = Callable[..., AbstractContextManager[object]]
"""Gives a block in which a loop may write the program's model; see `Session.checked`."""


class Loop(Protocol):
    """One way to train with others. All methods run in the program's thread.

    `Swarm` has checked the arguments, and documents what its users can expect of each call.

    Attributes:
        counts_partial_batches: its plan counts each piece into which Opacus splits a batch.
    """

    counts_partial_batches: bool

    @property
    def progress(self) -> float | None:
        """How far the swarm is through its epochs or steps, from 0 to 1; None without either."""

    @property
    def is_over(self) -> bool:
        """Whether the swarm takes no further steps of this loop."""

    @property
    def end(self) -> End:
        """How it has left its run, once it is closed."""
        return "none"

    @property
    def provenance(self) -> Provenance:
        """Who has trained the model that the program holds."""

    @property
    def has_shared_result(self) -> bool:
        """Whether `result` gives a model that the swarm has trained together."""

    def begin(self) -> None:
        """Put the weights that training starts from into the program's model."""

    def step(self, loss: Any) -> None:
        """Share a step of a torch module's optimizer, and take in what the others have learnt."""

    def mix(self, arrays: Any, steps: int, loss: Any) -> bool:
        """Do the same for arrays; return False if they do not count as training."""

    def await_private_step(self) -> bool:
        """Wait until the next private step is due; return False if none will be."""

    def on_stop_condition(self) -> bool:
        """Act on a stop condition such as `minutes=`, and return whether to close the swarm."""
        return True

    def sync(self) -> Any:
        """Put the swarm's current weights into the model, and return it."""

    def result(self, model: str | None) -> Any:
        """End a run, and then do as `show`."""

    def show(self, model: str | None) -> Any:
        """Put the result so far, or the kept model of that name, into the model, and return it."""

    def put_back(self) -> None:
        """Undo `show`, so that training goes on from the latest weights."""

    def discard_changes(self) -> None:
        """Set the model back to the node's latest weights."""

    def report(self, found: Evaluation) -> None:
        """Record the program's evaluation of the model that it holds."""

    def close(self, cause: CloseCause, *, sync: bool) -> None:
        """Stop the node, also if this call is interrupted; `sync` gives the model the result."""
