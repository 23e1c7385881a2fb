"""Goes through a program's loader again and again, and finds its place in it after a restart.

A loader cannot be told where to begin. So a pass is opened anew, with torch's random numbers as
they were, and the batches up to that place are drawn and dropped.
"""

from __future__ import annotations

import sys
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from p2pfl.errors import ConfigError

END = object()
"""In place of a batch, at the end of a pass."""


class Passes:
    """The passes through a loader of so many batches.

    Attributes:
        at: the batches of this pass so far.
        note: for `resume`, as JSON values; it is replaced when a pass begins.
    """

    def __init__(self, loader: Iterable[Any], batches: int) -> None:
        self.at = 0
        self.note: list[dict[str, Any]] = []
        self._loader = loader
        self._batches = batches
        self._pass: Iterator[Any] | None = None
        self._order: dict[str, Any] | None = None
        self._has_opened = False

    @property
    def is_at_end(self) -> bool:
        """Whether the loader has given all its batches, but was not asked for one more."""
        return self._pass is not None and self.at == self._batches

    def resume(self, counted: int, note: list[dict[str, Any]]) -> None:
        """Go on after so many batches of this member, which may be fewer than at the `note`."""
        self.note = [
            one for one in note if one["batches"] == self._batches and one["start"] <= counted
        ]
        since = counted - (self.note[-1]["start"] if self.note else 0)
        self._order = self.note[-1] if self.note and since < self._batches else None
        self.reopen(since % self._batches)

    def reopen(self, at: int) -> None:
        """Have the next batch come from a new pass, which goes on at this place."""
        self._pass, self.at = None, at % self._batches

    def draw(self, counted: int) -> tuple[Any, int]:
        """Return the next batch or `END`, and how many of the loader's length it stands for.

        A pass stands for the whole length, even where that is only an estimate.

        Args:
            counted: the batches of this member so far.

        Raises:
            ConfigError: the loader is empty.
        """
        if self._pass is None:
            self._pass = self._repeat() if self.at else self._open(counted)
        batch, left = next(self._pass, END), self._batches - self.at
        if batch is not END:
            self.at += min(left, 1)
            return batch, min(left, 1)
        if not self.at:
            raise ConfigError(
                "swarm.epochs: the loader gives no batch; it must begin anew each time, as a "
                "DataLoader or a list does"
            )
        self.reopen(0)
        return END, left

    def _open(self, counted: int) -> Iterator[Any]:
        states = [b64encode(one.get_state().numpy()).decode() for one in self._generators()]
        self._order = {
            "batches": self._batches,
            "start": counted,
            "states": states,
            "is_first": not self._has_opened,
        }
        self.note = [*self.note[-1:], self._order]  # a checkpoint may lag into the pass before
        self._has_opened = True
        return iter(self._loader)

    def _repeat(self) -> Iterator[Any]:
        generators, order = self._generators(), self._order
        present = [one.get_state() for one in generators]
        if order and len(order["states"]) == len(generators):
            is_reused = getattr(self._loader, "persistent_workers", False)
            if is_reused and not (order["is_first"] or self._has_opened):
                iter(self._loader)  # starting them takes a random number more
            for one, now, state in zip(generators, present, order["states"], strict=True):
                if len(saved := b64decode(state)) == len(now):
                    one.set_state(now.new_tensor(list(saved)))
        self._has_opened = True
        batches = iter(self._loader)
        for _ in islice(batches, self.at):
            pass
        if order:  # the program may have restored them itself
            for one, now in zip(generators, present, strict=True):
                one.set_state(now)
        return batches

    def _generators(self) -> list[Any]:
        """Those of torch from which the loader may draw its order."""
        torch = sys.modules.get("torch")
        if torch is None or isinstance(self._loader, range | list):
            return []
        loader = getattr(self._loader, "iterable", self._loader)  # inside a progress bar of tqdm
        holders = [loader, getattr(loader, "batch_sampler", None)]
        holders += [getattr(one, "sampler", None) for one in holders]
        own = (getattr(one, "generator", None) for one in holders)
        found = [torch.default_generator, *(one for one in own if isinstance(one, torch.Generator))]
        return list({id(one): one for one in found}.values())
