"""Finds frozen tensors that have changed after all.

torch counts changes in place, but not those through `.data`, which is how moving averages are
usually written. So the contents are compared with checksums: a bounded share of them in each
cycle, and all of them once a change was found or a model is saved.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection

from torch import Tensor

from p2pfl.learning.pytorch.arrays import bytes_of, is_dense, is_quantized
from p2pfl.learning.pytorch.checksums import PIECE_BYTES, checksums

_BYTES_PER_CHECK = 1 << 20
_COPIED_BYTES_MAX = 16 << 20


class FrozenWatch:
    """Remembers the contents of tensors.

    Args:
        tensor_of: gives the present tensor of a name.
        names: of those to watch.

    Attributes:
        originals: copies of them on the CPU, for a roll-back; none if they are large.
    """

    def __init__(self, tensor_of: Callable[[str], Tensor], names: Collection[str]) -> None:
        self._tensor_of = tensor_of
        self._marks = {name: _mark(tensor_of(name)) for name in names}
        self._checksums = {name: _checksums(tensor_of(name)) for name in names}
        self._bytes = {name: len(bytes_of(tensor_of(name))) for name in names}
        # the first piece of every tensor comes first, since most changes touch all of a tensor
        pieces = [(at, name) for name in names for at in range(len(self._checksums[name]))]
        self._turns = deque(sorted(pieces))
        self.originals: dict[str, Tensor] = {}
        if sum(self._bytes.values()) <= _COPIED_BYTES_MAX:
            plain = (name for name in names if not is_quantized(tensor_of(name)))
            self.originals = {name: tensor_of(name).detach().to("cpu", copy=True) for name in plain}

    @property
    def is_partial(self) -> bool:
        """Whether a check that is not thorough leaves some values for later ones."""
        return sum(self._bytes.values()) > _BYTES_PER_CHECK

    def changed(self, *, is_thorough: bool = False) -> list[str]:
        """The names of tensors that have changed; they are not watched any longer."""
        touched = [n for n, mark in self._marks.items() if _mark(self._tensor_of(n)) != mark]
        if not (is_thorough or touched or self._next_pieces_differ()):
            return []
        self._marks = {name: _mark(self._tensor_of(name)) for name in self._marks}
        found = [n for n in self._marks if _checksums(self._tensor_of(n)) != self._checksums[n]]
        self.forget(found)
        return found

    def forget(self, names: Collection[str]) -> None:
        """Stop watching these tensors."""
        for name in names:
            if self._marks.pop(name, None) is not None:
                del self._checksums[name], self._bytes[name]
        self._turns = deque(turn for turn in self._turns if turn[1] in self._marks)

    def _next_pieces_differ(self) -> bool:
        left = _BYTES_PER_CHECK
        for _ in range(len(self._turns)):
            at, name = self._turns[0]
            self._turns.rotate(-1)
            piece = bytes_of(self._tensor_of(name))[at * PIECE_BYTES : (at + 1) * PIECE_BYTES]
            if checksums(piece) != [self._checksums[name][at]]:
                return True
            left -= len(piece)
            if left <= 0:
                break
        return False


def _mark(tensor: Tensor) -> tuple[int, int]:
    """Changes when a tensor is replaced, or written to other than through `.data`."""
    version = 0 if tensor.is_inference() else tensor._version  # those count no changes
    return version, tensor.data_ptr() if is_dense(tensor) else id(tensor)


def _checksums(tensor: Tensor) -> list[int]:
    return checksums(bytes_of(tensor))
