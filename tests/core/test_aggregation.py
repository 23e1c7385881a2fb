"""Robust rules: Byzantine bounds, symmetries, naive references and other implementations."""

from __future__ import annotations

import importlib
import importlib.util
import sys
import types
from collections.abc import Iterator

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from p2pfl.config import NodeConfig, RobustConfig
from p2pfl.core import aggregation
from p2pfl.core.aggregation import (
    CENTRINGS,
    RULES,
    adaptive_clip,
    aggregate,
    check,
    distances,
    frame,
    models_needed,
    nearest_neighbour_mixing,
)
from p2pfl.errors import ConfigError
from tests.core.world import allocates_less_than

NAMES = tuple(RULES)
CLIPPING = tuple(name for name in NAMES if RULES[name].from_own)
MAJORITY = tuple(name for name in NAMES if name != "clipped-gossip")
LARGEST = float(np.finfo(np.float32).max)
seeds = st.integers(0, 2**32 - 1)
fs = st.integers(0, 3)
any_finite = st.floats(-LARGEST, LARGEST, width=32)
near_one = st.floats(-1, 1, width=32)


def models(seed: int, count: int, size: int = 12) -> np.ndarray:
    """(count, size) float32 without ties."""
    return np.random.default_rng(seed).standard_normal((count, size)).astype(np.float32)


def diameter(stack: np.ndarray) -> float:
    """The largest distance between two of the models."""
    wide = stack.astype(np.float64)
    return max(float(np.linalg.norm(a - b)) for a in wide for b in wide)


def rule(name: str, stack: np.ndarray, f: int, clip: float = 0.0, nnm: bool = False) -> np.ndarray:
    return aggregate(name, stack[0], stack[1:], f=f, clip=clip, nnm=nnm)


def assert_same(name: str, result: np.ndarray, expected: np.ndarray, inputs: np.ndarray):
    """Compare results; geometric medians are compared by their sums of distances.

    Several models in one place, as mixing makes them, can leave a segment of equally good medians.
    """
    if name == "geometric-median":
        sums = [np.linalg.norm(inputs - z, axis=1).sum() for z in (result, expected)]
        assert sums[0] == pytest.approx(sums[1], rel=1e-5, abs=1e-5)
    else:
        np.testing.assert_allclose(result, expected, rtol=2e-5, atol=2e-5)


# --- naive references: the papers' formulas, one model and one coordinate at a time --------------


def twin_median(x, f, clip):
    return [float(np.median([row[k] for row in x])) for k in range(x.shape[1])]


def twin_trimmed_mean(x, f, clip):
    columns = [sorted(row[k] for row in x) for k in range(x.shape[1])]
    return [sum(c[f : len(c) - f]) / (len(c) - 2 * f) for c in columns]


def twin_scores(x, f):
    scores = []
    for i in range(len(x)):
        away = sorted(sum((x[i] - x[j]) ** 2) for j in range(len(x)) if j != i)
        scores.append(sum(away[: len(x) - f - 2]))
    return scores


def twin_krum(x, f, clip):
    scores = twin_scores(x, f)
    return x[scores.index(min(scores))]


def twin_multi_krum(x, f, clip):
    scores = twin_scores(x, f)
    best = sorted(range(len(x)), key=lambda i: scores[i])[: len(x) - f]
    return sum(x[i] for i in best) / len(best)


def twin_geometric_median(x, f, clip):
    z = x.mean(axis=0)
    for _ in range(2000):
        before = z
        pulls = [1 / max(1e-9, np.linalg.norm(row - z)) for row in x]
        z = sum(p * row for p, row in zip(pulls, x, strict=True)) / sum(pulls)
        if np.abs(z - before).max() < 1e-9:
            break
    return z


def twin_radius(x, v, f):
    if f == 0:
        return float("inf")
    squares = sorted(sum((row - v) ** 2) for row in x)[: len(x) - f]
    return (sum(squares) / len(x) / (f / len(x))) ** 0.5


def twin_clipped(x, f, clip, steps):
    v = x[0]
    for _ in range(steps):
        radius = clip or twin_radius(x, v, f)
        moves = []
        for row in x:
            far = np.linalg.norm(row - v)
            moves.append((row - v) * (min(1, radius / far) if far else 1))
        v = v + sum(moves) / len(x)
    return v


TWINS = {
    "median": twin_median,
    "trimmed-mean": twin_trimmed_mean,
    "krum": twin_krum,
    "multi-krum": twin_multi_krum,
    "geometric-median": twin_geometric_median,
    "centered-clipping": lambda x, f, clip: twin_clipped(x, f, clip, CENTRINGS),
    "clipped-gossip": lambda x, f, clip: twin_clipped(x, f, clip, 1),
}


def mixed_models(stack: np.ndarray, f: int) -> np.ndarray:
    """What nearest-neighbour mixing makes of the models, (n, d)."""
    points = frame(iter([stack.astype(np.float64)]))
    return (nearest_neighbour_mixing(points, f) @ stack.astype(np.float64)).astype(np.float32)


def twin_mixing(x, f):
    mixed = []
    for row in x:
        order = sorted(range(len(x)), key=lambda j: sum((x[j] - row) ** 2))
        mixed.append(sum(x[j] for j in order[: len(x) - f]) / (len(x) - f))
    return np.array(mixed)


@pytest.mark.slow
@pytest.mark.parametrize("nnm", [False, True])
@pytest.mark.parametrize("clip", [0.0, 2.5])
@pytest.mark.parametrize("name", NAMES)
@given(seed=seeds, f=fs, more=st.integers(0, 4))
@settings(max_examples=12)
def test_every_rule_is_its_papers_formula(name, clip, nnm, seed, f, more):
    stack = models(seed, models_needed(name, f, nnm=nnm) + more)
    stack[1 : 1 + f] *= 5
    x = stack.astype(np.float64)
    if nnm:
        mixed = twin_mixing(x, f)
        if name in CLIPPING:
            mixed[0] = x[0]
        x = mixed
    result = rule(name, stack, f, clip, nnm)
    assert result.dtype == np.float32
    assert_same(name, result, TWINS[name](x, f, clip), x)


# --- what the faulty can do ----------------------------------------------------------------------


@pytest.mark.parametrize("name", ["median", "trimmed-mean"])
@given(data=st.data(), f=fs, more=st.integers(0, 3))
@settings(max_examples=60)
def test_a_coordinate_rule_never_leaves_the_hull_of_the_honest(name, data, f, more):
    """Yin et al. 2018: f values on one side take f honest ones with them."""
    count = models_needed(name, f) + more
    stack = data.draw(arrays(np.float32, (count, 4), elements=any_finite))
    result = rule(name, stack, f)
    honest = np.delete(stack, range(1, 1 + f), axis=0)
    assert (honest.min(axis=0) <= result).all()
    assert (result <= honest.max(axis=0)).all()


@pytest.mark.ci_cases("median-False")
@pytest.mark.slow
@pytest.mark.parametrize("nnm", [False, True])
@pytest.mark.parametrize("name", NAMES)
@given(data=st.data(), f=st.integers(1, 3), more=st.integers(0, 3))
@settings(max_examples=40)
def test_no_byzantine_minority_moves_a_rule_beyond_a_few_honest_distances(name, nnm, data, f, more):
    count = models_needed(name, f, nnm=nnm) + more
    honest = data.draw(arrays(np.float32, (count - f, 3), elements=near_one))
    forged = data.draw(arrays(np.float32, (f, 3), elements=any_finite))
    result = rule(name, np.vstack([honest, forged]), f, nnm=nnm)
    moved = np.linalg.norm(result.astype(np.float64) - honest[0])
    bound = (3 if nnm else 1) * (2 + 2 * np.sqrt(count)) * diameter(honest)
    assert moved <= bound + 1e-5


@pytest.mark.parametrize("name", ["krum", "multi-krum"])
@given(seed=seeds, f=st.integers(1, 3), size=st.sampled_from([1e2, 1e10, 1e30, 1e38]))
@settings(max_examples=30)
def test_krum_does_not_choose_a_model_far_from_all_the_others(name, seed, f, size):
    stack = models(seed, models_needed(name, f))
    stack[-f:] *= np.float32(size / np.abs(stack[-f:]).max())
    honest = stack[:-f]
    result = rule(name, stack, f)
    if name == "krum":
        assert any(np.array_equal(result, model) for model in honest)
    else:
        np.testing.assert_allclose(result, honest.mean(axis=0), atol=1e-6)


@given(seed=seeds, f=st.integers(1, 3), more=st.integers(0, 3))
@settings(max_examples=40)
def test_the_geometric_median_stays_within_its_breakdown_bound(seed, f, more):
    """Pillutla et al. 2022, section 3: at most 2 (n - f) / (n - 2 f) honest radii away."""
    count = models_needed("geometric-median", f) + more
    stack = models(seed, count)
    stack[-f:] = np.float32(1e20)
    honest = stack[:-f].astype(np.float64)
    radius = np.linalg.norm(honest - honest.mean(axis=0), axis=1).max()
    away = np.linalg.norm(rule("geometric-median", stack, f) - honest.mean(axis=0))
    assert away <= 2 * (count - f) / (count - 2 * f) * radius


@pytest.mark.slow
@pytest.mark.parametrize("nnm", [False, True])
@pytest.mark.parametrize("name", CLIPPING)
@given(data=st.data(), clip=st.floats(1e-3, 10), more=st.integers(0, 3))
@settings(max_examples=40)
def test_a_step_is_no_longer_than_the_clip_radius_allows(name, nnm, data, clip, more):
    """Even where every other model is Byzantine, as clipped gossip allows in principle."""
    stack = data.draw(arrays(np.float32, (3 + more, 3), elements=any_finite))
    stack[0] = data.draw(arrays(np.float32, 3, elements=near_one))
    moved = np.linalg.norm(rule(name, stack, 1, clip, nnm).astype(np.float64) - stack[0])
    assert moved <= clip * (CENTRINGS if name == "centered-clipping" else 1) + 1e-5


@pytest.mark.parametrize("nnm", [False, True])
@pytest.mark.parametrize("name", MAJORITY)
def test_a_huge_model_does_not_reduce_precision(name, nnm):
    """Differences of huge squares would: distances are kept in the models' own scale."""
    stack = models(3, models_needed(name, 1, nnm=nnm) + 2)
    far, farther = stack.copy(), stack.copy()
    far[-1], farther[-1] = 1e12, 1e37
    results = [rule(name, x, 1, 0.5, nnm) for x in (far, farther)]
    np.testing.assert_allclose(*results, rtol=1e-5, atol=1e-6)


# --- symmetries ----------------------------------------------------------------------------------


@pytest.mark.parametrize("name", NAMES)
@given(seed=seeds, f=fs)
@settings(max_examples=15)
def test_rules_are_invariant_to_the_order_of_the_other_models(name, seed, f):
    count = models_needed(name, f) + 2
    stack = models(seed, count)
    order = np.random.default_rng(seed).permutation(count)
    if name in CLIPPING:
        order = np.concatenate([[0], order[order != 0]])
    results = [rule(name, x, f, 1.5) for x in (stack, stack[order])]
    assert_same(name, *results, stack)


@pytest.mark.slow
@pytest.mark.parametrize("nnm", [False, True])
@pytest.mark.parametrize("name", NAMES)
@given(data=st.data(), f=fs)
@settings(max_examples=15)
def test_identical_models_aggregate_to_themselves(name, nnm, data, f):
    model = data.draw(arrays(np.float32, 5, elements=any_finite))
    stack = np.tile(model, (models_needed(name, f, nnm=nnm) + 1, 1))
    for clip in (0.0, 0.5):
        np.testing.assert_array_equal(rule(name, stack, f, clip, nnm), model)


@pytest.mark.slow
@pytest.mark.parametrize("nnm", [False, True])
@pytest.mark.parametrize("name", NAMES)
@given(seed=seeds, f=fs)
@settings(max_examples=15)
def test_rules_commute_with_translation_and_scaling(name, nnm, seed, f):
    stack = models(seed, models_needed(name, f, nnm=nnm) + 2)
    base = mixed_models(stack, f) if nnm else stack
    shift = models(seed + 1, 1)
    result = rule(name, stack, f, 1.5, nnm)
    for factor in (2.0**-20, 4.0, 2.0**30):
        grown = rule(name, stack * np.float32(factor), f, 1.5 * factor, nnm)
        assert_same(name, grown / factor, result, base)
    moved = rule(name, stack + shift, f, 1.5, nnm)
    assert_same(name, moved - shift[0], result, base)


@pytest.mark.slow
@pytest.mark.parametrize("nnm", [False, True])
@pytest.mark.parametrize("name", [name for name in NAMES if RULES[name].by_distance])
@given(seed=seeds, f=fs)
@settings(max_examples=15)
def test_distance_based_rules_commute_with_rotation(name, nnm, seed, f):
    stack = models(seed, models_needed(name, f, nnm=nnm) + 2)
    turn, _ = np.linalg.qr(models(seed + 1, 12).astype(np.float64))
    turned = (stack @ turn).astype(np.float32)
    base = mixed_models(turned, f) if nnm else turned
    result = rule(name, stack, f, 1.5, nnm) @ turn
    assert_same(name, rule(name, turned, f, 1.5, nnm), result, base)


@given(data=st.data(), count=st.integers(2, 7), size=st.integers(1, 9))
@settings(max_examples=60)
def test_the_frame_keeps_every_distance(data, count, size):
    stack = data.draw(arrays(np.float32, (count, size), elements=near_one)).astype(np.float64)
    points = frame(iter([stack.copy()]))
    assert points.shape == (count, count)
    np.testing.assert_array_equal(points[0], 0)
    for model, point in zip(stack, points, strict=True):
        np.testing.assert_allclose(
            distances(points, point), np.linalg.norm(stack - model, axis=1), rtol=1e-6, atol=1e-6
        )


@pytest.mark.parametrize("nnm", [False, True])
@pytest.mark.parametrize("name", NAMES)
def test_models_in_many_blocks_give_what_one_block_gives(name, nnm, monkeypatch):
    stack = models(7, 8, size=101)
    expected = rule(name, stack, 2, nnm=nnm)
    monkeypatch.setattr(aggregation, "_BLOCK_PRODUCTS", 8 * 8 * 7)
    np.testing.assert_allclose(rule(name, stack, 2, nnm=nnm), expected, rtol=1e-5, atol=1e-6)


# --- choices -------------------------------------------------------------------------------------


def test_krum_keeps_the_own_model_on_a_tie():
    corners = np.vstack([np.eye(5, dtype=np.float32), -np.eye(5, dtype=np.float32)])
    for first in range(len(corners)):
        stack = np.roll(corners, -first, axis=0)
        np.testing.assert_array_equal(rule("krum", stack, 2), stack[0])


def test_averaging_rules_return_the_mean_when_f_is_zero():
    stack = models(11, 6)
    for name in ("trimmed-mean", "multi-krum", "centered-clipping", "clipped-gossip"):
        np.testing.assert_allclose(rule(name, stack, 0), stack.mean(axis=0), atol=1e-6)


def test_the_geometric_median_of_a_majority_in_one_place_is_that_place():
    stack = models(13, 7)
    stack[2:6] = stack[2]
    np.testing.assert_allclose(rule("geometric-median", stack, 3), stack[2], atol=1e-5)


def test_the_adaptive_radius_balances_clipping_against_what_the_byzantine_can_add():
    """He et al. 2022: clip^2 = 1/delta sum over the n - f nearest of 1/n distance^2."""
    away = np.array([0.0, 3.0, 1e9, 4.0])
    assert adaptive_clip(away, 1) == pytest.approx(5.0)
    assert adaptive_clip(away, 2) == pytest.approx(3.0 / np.sqrt(2))
    assert adaptive_clip(away, 0) == np.inf


@pytest.mark.parametrize("name", NAMES)
def test_rules_do_not_modify_or_alias_their_input(name):
    stack = models(5, 9)
    before = stack.copy()
    stack.flags.writeable = False
    result = rule(name, stack, 2, nnm=True)
    assert not np.shares_memory(result, stack)
    np.testing.assert_array_equal(stack, before)


# --- refusals ------------------------------------------------------------------------------------


@pytest.mark.parametrize("nnm", [False, True])
@pytest.mark.parametrize("f", range(4))
@pytest.mark.parametrize("name", NAMES)
def test_one_model_fewer_than_the_smallest_number_is_refused(name, f, nnm):
    least = models_needed(name, f, nnm=nnm)
    stack = models(1, least)
    rule(name, stack, f, nnm=nnm)
    with pytest.raises(ValueError, match=rf"got {least - 1} models.*at least {least} where"):
        rule(name, stack[:-1], f, nnm=nnm)


def test_the_minimum_number_of_models_of_each_rule():
    assert [models_needed(name, 2) for name in NAMES] == [5, 5, 7, 7, 5, 5, 4]
    assert all(models_needed(name, 0) >= 2 for name in NAMES)
    assert models_needed("clipped-gossip", 2, nnm=True) == 5


def test_an_unknown_rule_is_refused_with_the_nearest_name():
    stack = models(1, 5)
    own, others = stack[0], stack[1:]
    with pytest.raises(ConfigError, match=r"'crum': no such rule; did you mean 'krum'\? known"):
        aggregate("crum", own, others, f=1)


def test_check_rejects_an_unknown_rule_and_too_small_a_window():
    check(NodeConfig())
    check(NodeConfig(fault_model="byzantine", robust=RobustConfig(rule="krum", window=5)))
    with pytest.raises(ConfigError, match=r"'medain'.*did you mean 'median'\? known: clip, "):
        check(NodeConfig(fault_model="byzantine", robust=RobustConfig(rule="medain")))
    with pytest.raises(ConfigError, match="krum with 1 of 3 others Byzantine needs at least 5"):
        check(NodeConfig(fault_model="byzantine", robust=RobustConfig(rule="krum", window=4)))


# --- memory --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("nnm", [False, True])
@pytest.mark.parametrize("name", NAMES)
def test_a_rule_allocates_its_result_and_a_few_megabytes(name, nnm):
    stack = np.ones((9, 400_000), dtype=np.float32)
    with allocates_less_than(stack[0].nbytes + 6 * 2**20):
        rule(name, stack, 2, nnm=nnm)


# --- other implementations -----------------------------------------------------------------------

BYZFL = "needs byzfl: pip install --no-deps byzfl==0.0.11 (with torch and scipy)"
KRUM = "needs krum: pip install --no-deps krum==0.9.1 (with torch)"


@pytest.fixture
def byzfl() -> Iterator[types.ModuleType]:
    """ByzFL's rules alone: the whole package also wants image and plotting libraries."""
    spec = importlib.util.find_spec("byzfl")
    if spec is None or spec.submodule_search_locations is None:
        pytest.skip(BYZFL)
    for needed in ("torch", "scipy"):
        pytest.importorskip(needed, reason=BYZFL)
    package = types.ModuleType("byzfl")
    package.__path__ = list(spec.submodule_search_locations)
    sys.modules["byzfl"] = package
    try:
        yield importlib.import_module("byzfl.aggregators")
    finally:
        for name in [name for name in sys.modules if name.split(".")[0] == "byzfl"]:
            del sys.modules[name]


def cases() -> Iterator[tuple[np.ndarray, int]]:
    """Stacks (n, 40) with f models that are off, by a little or by a lot."""
    for seed in range(12):
        f = seed % 3
        stack = models(seed, 7 + 2 * (seed % 2), size=40)
        if f:
            stack[-f:] += np.float32([0.5, 3.0, 100.0][seed // 4])
        yield stack, f


@pytest.mark.extended
def test_byzfl_computes_the_same_numbers(byzfl):
    tight = {"rtol": 1e-5, "atol": 1e-5}
    for stack, f in cases():
        wide = stack.astype(np.float64)
        np.testing.assert_allclose(rule("median", stack, f), byzfl.Median()(wide), **tight)
        np.testing.assert_allclose(rule("trimmed-mean", stack, f), byzfl.TrMean(f)(wide), **tight)
        # its Krum sums over n - f - 1 neighbours, the paper's over n - f - 2: one f apart
        np.testing.assert_array_equal(
            rule("krum", stack, f), byzfl.Krum(f + 1)(wide).astype(np.float32)
        )
        np.testing.assert_allclose(
            rule("geometric-median", stack, f),
            byzfl.GeometricMedian(nu=1e-9, T=2000)(wide),
            **tight,
        )
        mixed = byzfl.NNM(f)(wide)
        np.testing.assert_allclose(mixed_models(stack, f), mixed, **tight)
        np.testing.assert_allclose(
            rule("trimmed-mean", stack, f, nnm=True),
            byzfl.TrMean(f)(mixed),
            **tight,
        )
        for name, steps in (("centered-clipping", CENTRINGS), ("clipped-gossip", 1)):
            clipping = byzfl.CenteredClipping(L=steps, tau=3.0)
            clipping.m = wide[0]
            with np.errstate(divide="ignore"):  # the centre's distance to itself
                theirs = clipping(wide)
            np.testing.assert_allclose(rule(name, stack, f, 3.0), theirs, **tight)


def test_the_krum_package_computes_the_same_numbers():
    torch = pytest.importorskip("torch", reason=KRUM)
    multikrum = pytest.importorskip("krum.primitives.aggregators.multikrum", reason=KRUM)
    compared = 0
    for stack, f in cases():
        count = len(stack)
        rows = torch.from_numpy(stack.astype(np.float64))
        for name, keep in (("krum", 1), ("multi-krum", count - f)):
            theirs = multikrum.MultiKrum.aggregate(rows, n=count, f=f, m=keep)
            np.testing.assert_allclose(rule(name, stack, f), theirs.numpy(), rtol=1e-5, atol=1e-5)
            compared += 1
    assert compared == 24


def test_scipy_trims_the_same_mean():
    stats = pytest.importorskip("scipy.stats", reason="needs scipy, which scikit-learn brings")
    for stack, f in cases():
        theirs = stats.trim_mean(stack.astype(np.float64), f / len(stack) + 1e-9, axis=0)
        np.testing.assert_allclose(rule("trimmed-mean", stack, f), theirs, rtol=1e-5, atol=1e-6)
