"""Products with a basis are those of plain matrices, and any bytes give a harmless basis."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfl.gossip.rules.low_rank import basis
from p2pfl.gossip.rules.low_rank.directions import Directions
from p2pfl.gossip.rules.low_rank.shapes import shapes_of
from tests.core.world import normal, run_all
from tests.gossip.rules.low_rank.layouts import LAYOUTS, SMALL, divided, layout_of


def result_of(work):
    try:
        while True:
            next(work)
    except StopIteration as stop:
        return stop.value


def matrices_in(shapes, x):
    """Each with the side of its basis last."""
    for one in shapes.matrices:
        matrix = x[one.start : one.stop].reshape(one.rows, one.columns)
        yield matrix.T if one.has_basis_over_rows else matrix


def random_codes(shapes):
    return np.random.default_rng(0).integers(0, 256, shapes.basis_at.stop, np.uint8)


@pytest.mark.parametrize("is_turned", [False, True], ids=["longer", "shorter"])
@pytest.mark.parametrize("name", LAYOUTS)
def test_projecting_and_lifting_are_plain_products_and_leave_other_values_alone(name, is_turned):
    layout = LAYOUTS[name]
    shapes, x = divided(layout), normal(layout.size)
    shapes = shapes.turned if is_turned else shapes
    bases = result_of(basis.decoded(shapes, random_codes(shapes)))
    projection = result_of(basis.projected(shapes, bases, x))
    lifted = np.concatenate([move for _, move in basis.lifted(shapes, bases, projection)])
    expected = x[: layout.trained_size].copy()
    for matrix, own in zip(matrices_in(shapes, expected), bases, strict=True):
        matrix[:] = matrix @ own.T @ own
    assert np.abs(lifted - expected).max() < 1e-4


@pytest.mark.parametrize("layout", [SMALL, layout_of((20, 100_000))], ids=["small", "long"])
@pytest.mark.parametrize("kind", ["zero", "equal", "nearly equal", "one value", "random"])
def test_no_codes_give_a_basis_that_is_not_finite_or_lengthens_a_vector(layout, kind):
    shapes = divided(layout)
    codes = random_codes(shapes)
    if kind != "random":
        codes[:] = 0x88 if kind in ("zero", "one value") else 0
    if kind in ("nearly equal", "one value"):
        codes[:: codes.size // 5] += 1
    for own in result_of(basis.decoded(shapes, codes)):
        wide = own.astype(float)
        assert np.linalg.eigvalsh(wide @ wide.T).max() < 1 + 1e-5


def followed(*updates, layout=SMALL):
    directions = Directions(divided(layout), np.random.default_rng(0))
    for update in updates:
        run_all(directions.follow(update))
    return directions


def update_of_rank(rank, seed=0):
    rng, update = np.random.default_rng(seed), np.zeros(SMALL.size, np.float32)
    for matrix in matrices_in(divided(SMALL), update):
        matrix[:] = rng.normal(size=(len(matrix), rank)) @ rng.normal(size=(rank, matrix.shape[1]))
    return update


def shares_sent(directions, update):
    """Of each matrix's squared norm, in the bases of either side that a peer decodes."""
    for side in (directions.take_turn(), directions.take_turn()):
        shapes = side.shapes
        basis.encode(shapes, side.bases, codes := np.empty(shapes.basis_at.stop, np.uint8))
        bases = result_of(basis.decoded(shapes, codes))
        for matrix, own in zip(matrices_in(shapes, update), bases, strict=True):
            yield np.square(matrix @ own.T).sum() / np.square(matrix).sum()


def test_the_sides_take_turns_also_while_the_rank_changes():
    layout = layout_of((200, 300))
    directions, sides = Directions(shapes_of(layout, 48), np.random.default_rng(0)), []
    for rank in (48, 24, 12, 12):
        directions.on_choice(shapes_of(layout, rank))
        directions = directions.for_next_update()
        run_all(directions.follow(normal(layout.size)))
        sides.append(directions.take_turn().bases[0].shape)
    assert sides == [(48, 300), (24, 200), (12, 300), (12, 200)]


@pytest.mark.parametrize("scale", [1e-20, 1.0, 1e20])
@pytest.mark.parametrize("rank", [1, 12])
def test_the_directions_hold_the_latest_update_at_any_scale(rank, scale):
    update = update_of_rank(rank)
    directions = followed(update_of_rank(12, seed=1), update * np.float32(scale))
    assert directions.is_current
    assert min(shares_sent(directions, update)) > 0.95


@pytest.mark.parametrize("value", [0.0, np.nan, np.inf, 3e38])
def test_an_update_without_directions_leaves_the_earlier_ones_intact(value):
    update = update_of_rank(12)
    directions = followed(update, *[np.full(SMALL.size, value, np.float32)] * 20)
    assert min(shares_sent(directions, update)) > 0.95


def test_after_an_update_of_zero_no_directions_are_current():
    assert not followed(update_of_rank(3), np.zeros(SMALL.size, np.float32)).is_current


def test_updates_are_followed_until_the_budget_keeps_choosing_otherwise():
    update = update_of_rank(3)
    directions = followed(*[update] * 30)
    assert directions.is_current, "an exchange may take many cycles"
    for is_wanted in (False, True):
        for _ in range(9):
            directions.on_choice(directions.shapes if is_wanted else None)
        run_all(directions.follow(update))
        assert directions.is_current == is_wanted


def test_the_rank_falls_at_once_and_rises_only_after_three_choices():
    layout = layout_of((200, 300))
    low, high = (shapes_of(layout, rank) for rank in (12, 48))
    directions, ranks = Directions(low, np.random.default_rng(0)), []
    for wanted in (high, high, high, low, high):
        directions.on_choice(wanted)
        directions = directions.for_next_update()
        ranks.append(directions.shapes.rank)
    assert ranks == [12, 12, 48, 12, 12]
