"""Finds an optimizer's own copies of the weights, from which its steps would undo the mixing."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from p2pfl.learning.pytorch.arrays import is_dense
from p2pfl.learning.pytorch.optimizer import parameters_of, unwrapped

_NEAR = 0.25
"""A tensor within this share of a parameter's norm is a copy of it; no moment comes so near."""
_COMPARED = 1 << 16
"""Values, in rows from all over a parameter. A whole embedding would take as much memory again."""
_DEPTH = 4
"""Reaches from an optimizer's attributes to a list in one of its groups."""


class MasterWeights:
    """The tensors that optimizers step in place of the shared parameters, as in mixed precision.

    Where the program writes something else than a master into its parameter, as by rounding it to
    a few levels, the masters are *latent*. They then get only the node's changes, and are never
    copied either way.

    Attributes:
        places: the id of each master -> the place of its parameter.
    """

    def __init__(self, optimizers: Sequence[Any], shared: Sequence[Tensor], own: set[int]) -> None:
        """Pair them by their values; `own` has the ids of all the model's parameters."""
        stepped = {id(one): one for optimizer in optimizers for one in parameters_of(optimizer)}
        free = {at: one for at, one in enumerate(shared) if id(one) not in stepped}
        pairs = []
        for master in (one for key, one in stepped.items() if key not in own):
            place = next((at for at, one in free.items() if _rounds_to(master, one)), None)
            if place is not None:
                pairs.append((master, place))
                del free[place]
        # constant tensors are also equal by chance
        is_certain = any(one.numel() and one.min() < one.max() for one, _ in pairs)
        self._pairs = pairs if is_certain else []
        self.places = {id(master): place for master, place in self._pairs}
        self._sums: dict[int, Tensor] = {}
        self._written: dict[int, Tensor] | None = None  # by the program, if masters are latent
        self.mark(shared, self.places.values())

    def mark(self, shared: Sequence[Tensor], places: Collection[int]) -> None:
        """Note the parameters at these places, so that `copy_in` can tell who has written since."""
        paired = set(self.places.values()).intersection(places)
        self._sums |= {at: shared[at].detach().sum(dtype=torch.float32) for at in paired}

    def copy_in(self, shared: Sequence[Tensor]) -> None:
        """Put the masters into the parameters that the program has not written since their `mark`.

        It may copy them only after `swarm.step()`, and `follow` would then undo their step.
        """
        if not self._pairs:
            return
        stale = {
            at: shared[at].detach().sum(dtype=torch.float32) == total.to(shared[at].device)
            for at, total in self._sums.items()
        }
        if self._written is not None or self._are_latent(shared, stale):
            self._written = {place: shared[place].detach().clone() for _, place in self._pairs}
            return
        for master, place in self._pairs:
            theirs = shared[place].data
            theirs.copy_(master.detach().to(theirs).where(stale[place], theirs))

    def _are_latent(self, shared: Sequence[Tensor], stale: Mapping[int, Tensor]) -> bool:
        found = [
            ~stale[place] & (master.detach().to(shared[place]) != shared[place]).any()
            for master, place in self._pairs
        ]
        return bool(torch.stack([one.to(found[0].device) for one in found]).any())  # one transfer

    def follow(self, shared: Sequence[Tensor]) -> None:
        """Take what the node has written; a value that it has left alone keeps its low bits."""
        for master, place in self._pairs:
            ours, theirs = master.detach(), shared[place].detach().to(master.device)
            if self._written is None:
                ours.copy_(ours.where(ours.to(theirs.dtype) == theirs, theirs))
            else:
                ours.add_(theirs.to(ours) - self._written[place].to(ours))
                self._written[place].copy_(theirs)
        self.mark(shared, self.places.values())


def is_schedule_free(optimizer: Any) -> bool:
    """Whether it swaps two sequences of weights, as in Defazio et al., arXiv:2405.15682."""
    groups = optimizer.param_groups
    return hasattr(optimizer, "train_mode") or any("train_mode" in group for group in groups)


@torch.no_grad()
def holds_copy(optimizer: Any, parameter: Tensor) -> bool:
    """Whether an optimizer has a copy of this parameter that its steps may go on from."""
    if isinstance(unwrapped(optimizer), torch.optim.ASGD):
        return False  # it never reads its average
    stepped = set(map(id, parameters_of(optimizer)))
    state = getattr(optimizer, "state", {}).get(parameter)
    rows = slice(None, None, parameter.numel() // _COMPARED + 1) if parameter.ndim else ...
    return any(
        (one[rows].to(parameter) - parameter[rows]).norm() < _NEAR * parameter[rows].norm()
        for one in _tensors(vars(optimizer) | {"state": state}, _DEPTH)
        if one.shape == parameter.shape and id(one) not in stepped
    )


def _tensors(value: Any, depth: int) -> Iterator[Tensor]:
    if type(value) in (Tensor, torch.nn.Parameter):  # a quantized moment may lack arithmetic
        if is_dense(value) and value.is_floating_point():
            yield value
    elif depth and isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors(item, depth - 1)


def _rounds_to(master: Tensor, parameter: Tensor) -> bool:
    return master.shape == parameter.shape and torch.equal(master.to(parameter), parameter)
