"""Watches what a torch program does with a batch: whether it learns from it, and what steps."""

from __future__ import annotations

import math
import weakref
from collections.abc import Sequence
from typing import Any

from p2pfl.learning.pytorch.edits import EditWatch
from p2pfl.loop.watching.contract import Contract


class Activity:
    """Call `on_batch` before each batch, and `on_turn` where a scheduler would be stepped.

    Args:
        tells_turns: `is_turn_of` will be asked, for which the weights are read until a step shows.

    Attributes:
        stepped: the optimizers that have stepped since the previous turn.
    """

    def __init__(self, contract: Contract, *, tells_turns: bool) -> None:
        self.stepped: list[Any] = []
        self._contract = contract
        self._gradients: dict[int, tuple[weakref.ref[Any], int]] = {}
        self._in_turn: list[Any] = []
        self._first_in_batch: list[Any] | None = None
        self._sees_steps: bool | None = None if tells_turns else False
        self._weights: tuple[int, EditWatch] | None = None
        self._is_idle_turn = self._is_call_owed = False

    # --- gradients -------------------------------------------------------------------------------

    def accumulated(self, before: int) -> int:
        """Return how many batches the gradients hold, given that number at the previous call.

        A backward pass adds to a gradient in place, which torch counts as a new version of it.
        """
        if not self._contract.has_seen_steps:  # steps that no hook sees may have used them
            return before + 1
        known = self._gradients
        now = {id(p): p.grad for p in self._contract.parameters() if p.grad is not None}
        self._gradients = {key: (weakref.ref(one), one._version) for key, one in now.items()}
        kept = [key for key, one in now.items() if key in known and known[key][0]() is one]
        if not kept:
            is_in_place = not any(one.is_sparse or one.requires_grad for one in now.values())
            return int(bool(now)) + (0 if is_in_place else before)
        has_grown = len(kept) < len(now) or any(now[key]._version != known[key][1] for key in kept)
        return before + has_grown

    # --- steps -----------------------------------------------------------------------------------

    def on_batch(self) -> None:
        """The program is about to get a batch."""
        self._first_in_batch = None
        if self._sees_steps is None:
            self._weights = self._versions(), EditWatch(self._contract.parameters)

    def on_turn(self, *, is_call: bool) -> None:
        """Find out what has stepped.

        Args:
            is_call: `Swarm.step` has begun; else a batch has ended with a step, but without it.
        """
        self._in_turn, self.stepped = self.stepped, []
        if self._first_in_batch is None:
            self._first_in_batch = self._in_turn
        if self._contract.steps.has_captured:
            self._sees_steps, self._weights = False, None
        if self._sees_steps is None and (self._in_turn or self._have_weights_moved()):
            self._sees_steps, self._weights = bool(self._in_turn), None
        # a step that a `GradScaler` has skipped leaves no finite gradients, and still counts
        self._is_idle_turn = not self._in_turn and (
            self._is_call_owed or (self._sees_steps is not False and self.has_gradients())
        )
        self._is_call_owed = not is_call

    def is_turn_of(self, optimizers: Sequence[Any]) -> bool:
        """Whether a scheduler of these optimizers would step at the latest turn."""
        if not self._in_turn:
            return not self._is_idle_turn
        return any(self.drives(one, optimizers) for one in self._in_turn)

    def drives(self, stepping: Any, optimizers: Sequence[Any]) -> bool:
        """Whether a scheduler of these optimizers goes by this one's steps.

        One whose optimizer is not known goes by those that step first in each batch.
        """
        if not any(map(self._contract.places, optimizers)):
            return not self._first_in_batch or stepping in self._first_in_batch
        return any(one.param_groups is stepping.param_groups for one in optimizers)

    def _have_weights_moved(self) -> bool:
        """No hook sees a step that is compiled, or written by hand."""
        if self._weights is None:
            return False
        versions, edits = self._weights
        edits.look()
        return versions != self._versions() or bool(edits.found())

    def _versions(self) -> int:
        return sum(one._version for one in self._contract.parameters())

    def has_gradients(self) -> bool:
        """Whether they are finite, and not all zero."""
        gradients = (one.grad for one in self._contract.parameters())
        return 0 < sum(float(one.norm()) for one in gradients if one is not None) < math.inf
