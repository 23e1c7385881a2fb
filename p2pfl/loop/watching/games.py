"""Finds out whether a loop's optimizers play a game, as those of a GAN do.

A game circles instead of settling when its steps are lengthened, be it by the swarm's momentum or
by the sum of a round (Gidel et al., arXiv:1807.04740). Optimizers play one if they have the low
momentum that games are trained with, or if they take turns, each after its own backward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn

_GAME_BETA = 0.5


class GameWatch:
    """A player is known by what it trains, so a new optimizer for the same values is no other.

    Attributes:
        is_game: stays true once it is; any thread may read it.
    """

    def __init__(self) -> None:
        self.is_game = False
        self._players: set[frozenset[int]] = set()
        self._turn: set[frozenset[int]] = set()  # who has stepped since the latest backward pass
        self._last_turn: set[frozenset[int]] = set()
        self._hooks: ExitStack | None = None

    def on_step(self, optimizer: Any, places: Sequence[int], shared: Sequence[Tensor]) -> None:
        """An optimizer has stepped the `shared` parameters at these places."""
        if self.is_game or not places:
            return
        betas = [group.get("betas", (None,))[0] for group in optimizer.param_groups]
        self.is_game = all(beta is not None and beta <= _GAME_BETA for beta in betas)
        if torch._C._current_graph_task_id() >= 0:
            return  # steps within one backward pass, as taken to save memory, are no turns
        self._turn.add(frozenset(places))
        if len(self._turn) > 1 and self._hooks is None:
            self._hooks = ExitStack()
            for parameter in shared:
                if isinstance(parameter, nn.Parameter):
                    self._hooks.enter_context(_on_gradient(parameter, self._end_turn))

    def close(self) -> None:
        """Take the hooks off the parameters."""
        if self._hooks is not None:
            self._hooks.close()

    def _end_turn(self, _: Tensor) -> None:
        turn, self._turn = self._turn, set()
        if turn:
            # a player must come back: one that takes over for good only begins another phase
            self.is_game |= turn.isdisjoint(self._last_turn) and turn <= self._players
            self._players |= turn
            self._last_turn = turn


def _on_gradient(parameter: Any, hook: Callable[[Tensor], None]) -> Any:
    """torch refuses a hook while a parameter is frozen, as it often is in another's turn."""
    was_trained = parameter.requires_grad
    handle = parameter.requires_grad_().register_post_accumulate_grad_hook(hook)
    parameter.requires_grad_(was_trained)
    return handle
