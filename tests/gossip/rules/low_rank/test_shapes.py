"""A model is divided completely, and a peer's division is checked before anything is allocated."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.core.codecs import NEAR, round_trip_nbytes
from p2pfl.core.parameters import CHUNK
from p2pfl.errors import WireError
from p2pfl.gossip.rules.low_rank.shapes import MATRICES_MAX, Matrix, shapes_of, unpack_shapes
from tests.gossip.rules.low_rank.layouts import LAYOUTS, SMALL, divided, layout_of

SIZE = 10**8


def packed(*matrices: tuple[int, int, int], rank: int = 12, statistics: int = 0) -> bytes:
    return struct.pack("<BQ", rank, statistics) + b"".join(
        struct.pack("<QII", *one) for one in matrices
    )


@pytest.mark.parametrize("name", LAYOUTS)
def test_chunks_cover_each_trained_value_once_and_a_peer_reads_the_same_division(name):
    layout = LAYOUTS[name]
    shapes, done = divided(layout), 0
    for at, pieces in shapes.batches(CHUNK):
        assert at.start == done
        assert at.stop - at.start <= max(CHUNK, *(one.columns for one in shapes.matrices))
        assert [one.at.start for one in pieces] == [0, *(one.at.stop for one in pieces[:-1])]
        done += pieces[-1].at.stop
    assert done == layout.trained_size == shapes.statistics.start
    read = unpack_shapes.__wrapped__(shapes.packed, layout.size)  # not one that others have used
    assert read.batches(CHUNK) == shapes.batches(CHUNK)
    assert vars(read) == vars(shapes)


def test_only_matrices_that_gain_are_projected():
    assert divided(SMALL).matrices == (Matrix(7, 60, 90), Matrix(5467, 80, 50))
    assert divided(LAYOUTS["convolution"]).matrices == (Matrix(0, 16, 27), Matrix(432, 64, 144))
    assert shapes_of(layout_of((5000,), (10, 5000), (13, 13)), 12) is None


def test_of_too_many_matrices_the_largest_are_projected():
    shapes = divided(layout_of(*[(40, 50)] * MATRICES_MAX, (50, 50)))
    assert len(shapes.matrices) == MATRICES_MAX
    assert shapes.matrices[-1].rows == 50


@pytest.mark.parametrize("shape", [(32, 10**6), (10**6, 32)])
def test_a_matrix_whose_basis_would_hold_up_the_node_is_not_projected(shape):
    assert shapes_of(layout_of(shape), 12) is None
    assert shapes_of(layout_of((256_000, 384)), 12) is not None


@pytest.mark.parametrize(
    ("shapes", "text"),
    [
        (b"", "0 bytes"),
        (packed(), "9 bytes"),
        (packed((0, 100, 100))[:-1], "24 bytes"),
        (packed(*[(n * 10**4, 100, 100) for n in range(513)]), "1 to 512 matrices"),
        (packed((0, 100, 100), rank=0), "rank is 0"),
        (packed((0, 1000, 1000), rank=65), "rank is 65"),
        (packed((0, 12, 1000)), "does not fit rank 12"),
        (packed((0, 1000, 0)), "does not fit rank 12"),
        (packed((0, 100, 10**6), rank=64), "does not fit rank 64"),
        (packed((0, 100, 100), (9999, 100, 100)), "expected 10000 to"),
        (packed((SIZE - 9999, 100, 100)), f"at most {SIZE}"),
        (packed((0, 100, 100), statistics=2**64 - 1), "a matrix has the values"),
        (packed((0, 100, 100), statistics=SIZE - 10**4), "the exchange has"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_shapes_are_refused_with_their_fault(shapes, text):
    with pytest.raises(WireError, match=text):
        unpack_shapes(shapes, SIZE)


SIDE = st.integers(0, 400) | st.integers(0, 2**32 - 1)


@settings(max_examples=150)
@given(
    st.lists(st.tuples(st.integers(0, 10**5), SIDE, SIDE), max_size=2),
    st.integers(0, 70),
    st.integers(0, 10**5),
)
def test_any_shapes_are_refused_or_cost_no_more_bytes_than_a_whole_model(matrices, rank, others):
    size = 200_000
    try:
        shapes = unpack_shapes(packed(*matrices, rank=rank, statistics=others), size)
    except WireError:
        return
    assert shapes.nbytes <= round_trip_nbytes(NEAR, size)
    assert shapes.batches(CHUNK)[-1][0].stop == size - others
