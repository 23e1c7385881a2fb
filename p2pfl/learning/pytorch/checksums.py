"""Checksums that are computed where a tensor is, and are equal on every device.

A checksum is the sum of a piece's 32-bit words, each times a random odd number, modulo 2^64.
Integer sums do not depend on their order, and a change of a single word always shows. They notice
accidents within one process, and are neither stored nor sent.
"""

from __future__ import annotations

from functools import cache

import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.core.parameters import chunks

PIECE_BYTES = 1 << 16
_WORD_BYTES = 4
_PIECE_WORDS = PIECE_BYTES // _WORD_BYTES
_FACTORS = np.random.default_rng(0).integers(1 << 63, size=_PIECE_WORDS) | 1
_BYTES_AT_ONCE = 64 * PIECE_BYTES
"""Bounds the memory of the products, which is twice as much."""


def checksums(data: Tensor) -> list[int]:
    """Return a checksum for each `PIECE_BYTES` of (n,) uint8; only these leave the device."""
    if data.is_cpu:  # each cycle checks many small pieces, and numpy's calls cost far less
        # after `numpy()`, torch could never resize the tensor again
        words = np.from_dlpack(_in_words(data)).view(np.int32)
        pieces = (words[at] for at in chunks(len(words), _PIECE_WORDS))
        return [int(piece @ _FACTORS[: len(piece)]) for piece in pieces]
    return checksums_on_device(data).tolist()


def checksums_on_device(data: Tensor) -> Tensor:
    """The same as a tensor of int64, for which the host need not wait."""
    data = _in_words(data)
    sums = [_sums(data[at].view(torch.int32)) for at in chunks(len(data), _BYTES_AT_ONCE)]
    return torch.cat(sums) if sums else data.long()


def _in_words(data: Tensor) -> Tensor:
    if data.numel() % _WORD_BYTES or data.storage_offset() % _WORD_BYTES:
        return nn.functional.pad(data, (0, -data.numel() % _WORD_BYTES))
    return data


def _sums(words: Tensor) -> Tensor:
    pieces = nn.functional.pad(words, (0, -len(words) % _PIECE_WORDS)).view(-1, _PIECE_WORDS)
    return pieces.long().mul_(_factors_on(words.device)).sum(1)


@cache
def _factors_on(device: torch.device) -> Tensor:
    return torch.from_numpy(_FACTORS).to(device)
