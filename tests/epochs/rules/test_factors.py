"""Matrices travel as thin factors, whose sums are exact, and whose bytes are checked."""

import struct
import zlib
from contextlib import suppress

import numpy as np
import pytest

from p2pfl.core.parameters import Entry as Array
from p2pfl.core.parameters import Layout
from p2pfl.core.parameters.arrays import HOST
from p2pfl.epochs.rules.local.author import Author
from p2pfl.epochs.rules.local.factors import strongest
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model import coding, common
from p2pfl.epochs.rules.model.common import NO_MOVE, UNIT, CommonModel, Move
from p2pfl.epochs.rules.model.products import (
    RANK_MAX,
    STEPS,
    MatrixPlace,
    Product,
    matrices_of,
    merged,
)
from p2pfl.epochs.rules.model.update import Content, LogEntry, pack_update
from p2pfl.errors import LearnerError, TaskError, WireError
from tests.epochs.rules.swarm import Member
from tests.fuzz.updates import UPDATES

MATRIX, SIZE = MatrixPlace(50, 300, 256), 77_000


def noise(*shape, seed=0):
    return np.random.default_rng([seed, *shape]).standard_normal(shape, np.float32)


def take(z, nbytes, matrices=(MATRIX,)):
    author = Author(np.random.default_rng(0), matrices)
    return author.take(Pieces([z]), np.zeros_like(z), nbytes, 1.0)


def dense(move):
    Pieces([values := np.zeros(SIZE, np.float32)]).add(move)
    return values


def product(seed=0, matrix=MATRIX, rank=3, step=60):
    rng = np.random.default_rng(seed)
    left, right = (rng.integers(-127, 128, (rank, side), np.int8) for side in matrix[1:])
    return Product(matrix, left, STEPS[step - rng.integers(2, 30, rank)], right)


def test_few_directions_carry_what_single_values_of_the_same_bytes_cannot():
    z = noise(SIZE) / 1e4
    z[MATRIX.span] += (noise(300, 4) @ noise(4, 256)).ravel() / 1e3
    content, move = take(z, 800)
    assert len(content.factors) < 800
    assert np.square(z - dense(move)).sum() < 0.2 * np.square(z).sum()
    assert np.square(z - dense(take(z, 800, ())[1])).sum() > 0.8 * np.square(z).sum()
    received = coding.unpack_products(content.factors, SIZE, {MATRIX})
    assert np.array_equal(dense(move._replace(products=received)), dense(move))


def test_matrices_take_turns_until_all_has_arrived():
    member = Member(
        1, np.zeros(2100, np.float32), [MatrixPlace(0, 32, 32), MatrixPlace(1050, 32, 32)]
    )
    member.z += (moved := noise(2100) / 100)
    for _ in range(150):
        member.step(0, scale=0)
    assert member.replica.weights == pytest.approx(0.4 * moved, abs=2e-4)


@pytest.mark.parametrize(("rows_moved", "products"), [(100, 0), (2000, 1)])
def test_a_tall_matrix_of_which_few_rows_move_keeps_single_values(rows_moved, products):
    z = noise(64_000) / 100
    z[32 * rows_moved :] *= 1e-3  # weight decay
    assert len(take(z, 3000, [MatrixPlace(0, 2000, 32)])[1].products) == products


def test_kernels_are_folded_in_either_order_and_thin_arrays_or_small_models_left_out():
    shapes = (64, 32, 3, 3), (3, 3, 32, 64), (8, 4096), (9000,), ()
    layout = Layout(tuple(Array(str(shape), shape) for shape in shapes))
    assert matrices_of(layout) == (MatrixPlace(0, 64, 288), MatrixPlace(18_432, 288, 64))
    assert not matrices_of(Layout((Array("small", (100, 100)),)))


def test_a_still_matrix_costs_nothing_and_one_that_leaps_goes_as_single_values():
    assert take(np.zeros(SIZE, np.float32), 800)[1].size == 0
    _, move = take(100 * noise(SIZE), 800)
    assert not move.products
    assert move.at.size > 600


@pytest.mark.parametrize(
    ("value", "error"),
    [(np.nan, LearnerError), (np.inf, LearnerError), (1e9, TaskError), (1e30, TaskError)],
)
def test_a_matrix_that_cannot_be_summed_is_never_sent(value, error):
    z = noise(SIZE) / 100
    z[7777] = value
    with pytest.raises(error):
        take(z, 800)


@pytest.mark.slow
@pytest.mark.parametrize("scale", [1e-8, 0.5, 4, 1e6])
def test_sums_are_those_of_integers_in_any_order(scale):
    first = noise(SIZE) * np.float32(scale)
    units = np.rint(first.astype(float) / UNIT).astype(np.int64)
    products = [product(seed % 3, step=54) for seed in range(24)]  # repeated, they pass 4
    for _, left, steps, right in products:
        units[MATRIX.span] += (left.T * (steps / UNIT).astype(np.int64) @ right).ravel()
    at = np.arange(60, 900, 7)
    moves = [Move(at, np.full(at.size, value, np.float32)) for value in (9, -9)]
    moves += [NO_MOVE._replace(products=(one,)) for one in products]
    for seed in range(3):
        model = CommonModel(first.copy())
        for index in np.random.default_rng(seed).permutation(len(moves)):
            model.add(moves[index])
            if index == 5:  # a restart
                model = CommonModel(model.weights, model.carry_of(slice(None)))
        assert (
            model.weights[MATRIX.span].tobytes() == np.float32(units * UNIT)[MATRIX.span].tobytes()
        )


@pytest.mark.parametrize("scale", [1e-8, 0.9, 4])
def test_products_that_wait_give_the_same_bits_and_do_not_pile_up(scale, monkeypatch):
    monkeypatch.setattr(common, "_SLAB", 30_000)
    rng, at = np.random.default_rng(0), np.arange(60, 70_000, 997)
    moves = [Move(at, np.full(at.size, value, np.float32)) for value in (9, -9, 3)]
    moves += [NO_MOVE._replace(products=(product(seed % 2, step=54),)) for seed in range(12)]
    moves += [NO_MOVE._replace(products=(product(seed, rank=60, step=30),)) for seed in range(3)]
    at_once, later = (CommonModel(noise(SIZE) * np.float32(scale)) for _ in range(2))
    for index in rng.permutation(len(moves)):
        at_once.add(moves[index])
        later.add(moves[index], may_wait=rng.random() < 0.9)
        if later.is_behind and rng.random() < 0.3:
            later.catch_up()
        assert np.allclose(later.weights + dense(later.backlog), at_once.weights, atol=1e-5)
        assert all(len(one.steps) <= RANK_MAX for one in merged(later.backlog.products))
    later.settle()
    assert later.weights.tobytes() == at_once.weights.tobytes()
    assert later.carry_of(slice(None)).tobytes() == at_once.carry_of(slice(None)).tobytes()


def test_a_matrix_that_is_not_finite_spoils_no_other_of_its_stack():
    matrices = [MatrixPlace(at * 4096, 64, 64) for at in range(3)]
    z = np.concatenate([noise(4096), np.full(4096, np.nan, np.float32), np.zeros(4096, np.float32)])
    probes = {one: np.random.default_rng(0).integers(-9, 9, (6, 64), np.int8) for one in matrices}
    with np.errstate(invalid="ignore"):
        found = strongest([Pieces([z / 100]).sketch(np.zeros_like(z), probes)], 1.0, HOST)
        ranks = {one.product.matrix: (len(one.product.steps), len(one.probes)) for one in found}
    assert ranks == {matrices[0]: (4, 6), matrices[2]: (0, 0)}


def test_folding_keeps_a_products_length():
    whole = dense(NO_MOVE._replace(products=(one := product(rank=20),)))
    assert np.linalg.norm(one.folded()) == pytest.approx(np.linalg.norm(whole), rel=0.2)


def stated(*head, rest=b""):
    return struct.pack("<HIIIB", 1, *head) + rest


GOOD = coding.pack_products([product()])
BAD = {
    "states 65535 products": b"\xff\xff",
    "no further matrix of 300 x 256 at 201": stated(201, 300, 256, 1),
    "no further matrix of 1 x 256": stated(0, 1, 256, 1),
    "no further matrix of 300 x 256 at 50": coding.pack_products([product(), product()]),
    "rank 0": stated(*MATRIX, 0),
    "rank 129": stated(*MATRIX, 129),
    "the 71168 bytes": stated(*MATRIX, 128, rest=bytes(128) + zlib.compress(bytes(71_168))),
    "the 1668 bytes": GOOD[:-9],
    "step 255": GOOD[:15] + b"\xff" + GOOD[16:],
    "adds up to": coding.pack_products([product(step=150)]),
}


@pytest.mark.parametrize("sentence", BAD)
def test_malformed_factors_are_refused_and_change_nothing(sentence):
    replica, entry = Member(1, np.ones(SIZE, np.float32)).replica, LogEntry("000000aa", 1, 1)
    with pytest.raises(WireError, match=sentence):
        replica.receive(pack_update(entry, Content(factors=BAD[sentence])))
    assert not (replica.waiting or replica.log.counts)
    assert replica.receive(pack_update(entry, Content(factors=GOOD))) == entry


def test_a_member_takes_only_its_own_shapes_and_nobody_takes_huge_factors():
    with pytest.raises(WireError, match="no further matrix"):
        coding.unpack_products(GOOD, SIZE, {MatrixPlace(50, 256, 300)})
    with pytest.raises(WireError, match="its factors have"):
        coding.unpack_products(stated(0, 1 << 20, 128, 128), 1 << 30, None)


def test_moments_survive_their_coding():
    codes = bytes([0, 255, 3, *[150, 151] * 500])
    assert coding.unpack_moments(packed := coding.pack_moments(codes)) == codes
    assert len(packed) < len(codes) / 3


@pytest.mark.slow
def test_damage_to_any_byte_is_a_wire_error_or_harmless():
    target, rng = UPDATES["update"], np.random.default_rng(0)
    (whole,) = target.seeds()
    for at in 3 * [*range(len(whole))]:
        with suppress(WireError):
            target.feed(whole[:at] + rng.bytes(1) + whole[at + 1 :], None)
