"""Finds the parameters that were written to between two moments.

torch does not count writes through `.data`, so the sums of the values are compared. That takes no
copy, and only `found` waits for an accelerator.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor


class EditWatch:
    """Starts with a `mark` of all parameters. Each goes by its place among them.

    Args:
        parameters: returns them as they are now.
    """

    def __init__(self, parameters: Callable[[], Sequence[Tensor]]) -> None:
        self._parameters = parameters
        self._marks = self._sums(None)
        self._differs: dict[int, Tensor] = {}

    def mark(self, places: Iterable[int] | None = None) -> None:
        """Accept what was written to these, or to all, since the last `look`."""
        self._marks |= self._sums(places)

    def look(self, places: Iterable[int] | None = None) -> None:
        """Note which of these, or of all, have changed since their `mark`."""
        for place, now in self._sums(places).items():
            differs = now != self._marks[place].to(now.device)
            self._differs[place] = differs | self._differs.get(place, differs).to(now.device)

    def found(self) -> set[int]:
        """The places at which any `look` has seen a change."""
        flags = list(self._differs.values())
        read = torch.stack([flag.to(flags[0].device) for flag in flags]).tolist() if flags else []
        return {place for place, differs in zip(self._differs, read, strict=True) if differs}

    def _sums(self, places: Iterable[int] | None) -> dict[int, Tensor]:
        parameters = self._parameters()
        places = range(len(parameters)) if places is None else places
        return {place: parameters[place].detach().sum(dtype=torch.float32) for place in places}
