"""The checksums with which frozen tensors are watched."""

import pytest
import torch

from p2pfl.learning.pytorch.arrays import bytes_of
from p2pfl.learning.pytorch.checksums import PIECE_BYTES, checksums


@pytest.mark.parametrize("offset", [0, 1])
@pytest.mark.parametrize("size", [1, 6, PIECE_BYTES, 65 * PIECE_BYTES + 3])
def test_a_changed_bit_shows_in_its_piece_alone(size, offset):
    data = torch.ones(size + offset, dtype=torch.uint8)[offset:]
    before = checksums(data.clone())
    assert before == [checksums(piece)[0] for piece in data.split(PIECE_BYTES)]
    data[-1] ^= 128
    *others, last = checksums(data)
    assert others == before[:-1]
    assert last != before[-1]


def test_changes_that_a_plain_sum_would_miss_show():
    values = torch.tensor([1.0, -1.0, 2.0, -2.0])
    variants = values, -values, values.flip(0), values[:0]
    assert len({tuple(checksums(bytes_of(one))) for one in variants}) == 4
