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

PIECE_BYTES = 1 << 16
_WORD_BYTES = 4
_PIECE_WORDS = PIECE_BYTES // _WORD_BYTES
_BYTES_AT_ONCE = 64 * PIECE_BYTES
"""Bounds the memory of the products, which is twice as much."""


def checksums(data: Tensor) -> list[int]:
    """Return a checksum for each `PIECE_BYTES` of (n,) uint8; only these leave the device."""
    whole = len(data) - len(data) % PIECE_BYTES
    blocks = (*data[:whole].split(_BYTES_AT_ONCE), data[whole:])  # type: ignore[no-untyped-call]
    sums = [_sums(block) for block in blocks if len(block)]
    return torch.cat(sums).tolist() if sums else []


def _sums(block: Tensor) -> Tensor:
    """The checksums of whole pieces, or of a single shorter one."""
    if len(block) % _WORD_BYTES or block.storage_offset() % _WORD_BYTES:
        block = nn.functional.pad(block, (0, -len(block) % _WORD_BYTES))
    width = min(len(block) // _WORD_BYTES, _PIECE_WORDS)
    words = block.view(torch.int32).view(-1, width)
    return words.long().mul_(_factors(block.device)[:width]).sum(1)


@cache
def _factors(device: torch.device) -> Tensor:
    drawn = np.random.default_rng(0).integers(1 << 63, size=_PIECE_WORDS)
    return torch.from_numpy(drawn | 1).to(device)
