"""Loops that gossip from different first weights go on from those of one member."""

import asyncio
import re
from contextlib import suppress
from functools import partial

import numpy as np
import pytest

from p2pfl.core.parameters.initial import are_unrelated, mark_of
from p2pfl.errors import RunError
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.sim.faults import Conditions
from p2pfl.sim.threads import sleep
from tests.loop.epochs import add_host
from tests.loop.programs import Loops, join


def drawn(seed, side=20):
    return np.random.default_rng(seed).uniform(-0.05, 0.05, (side, side)).astype(np.float32)


def layout_of(weights):
    return ArrayWeights(weights, None, {}).layout


def train(name, first, steps=150, after_s=0.0, pause_s=0.0, **options):
    """Take steps that hardly move the weights, and return those."""
    sleep(after_s)
    weights = first.copy()
    with join(weights, name=name, **options) as swarm:
        for _ in range(steps):
            weights = swarm.mix(weights + np.float32(1e-6))
            sleep(pause_s)
    return weights


def sources_of(weights, firsts):
    """The draws that are in these weights."""
    shares = [np.vdot(weights, one) / np.vdot(one, one) for one in firsts]
    return {at for at, share in enumerate(shares) if share > 0.2}


def programs_of(firsts, **options):
    return {f"n{at}": partial(train, f"n{at}", one, **options) for at, one in enumerate(firsts)}


def assert_all_have_one_draw(results, firsts):
    (source,) = sources_of(results[0], firsts)
    for weights in results:
        assert np.abs(weights - firsts[source]).max() < 2e-3


def test_a_mark_tells_another_draw_but_not_a_few_steps():
    marks = [mark_of([drawn(seed)]) for seed in range(30)]
    assert all(are_unrelated(one, other) for one in marks for other in marks if one is not other)
    assert not are_unrelated(marks[0], mark_of([drawn(0) + 0.1 * drawn(1)]))
    assert are_unrelated(mark_of([drawn(0) + 1]), mark_of([drawn(1) + 1]))
    assert are_unrelated(*(mark_of([drawn(at, 4), drawn(at + 1, 4)]) for at in (0, 2)))
    assert not mark_of([np.zeros((20, 20), np.float32)])


@pytest.mark.ci_cases
@pytest.mark.parametrize("members", [2, pytest.param(6, marks=pytest.mark.slow)])
def test_all_go_on_from_one_draw(loops, members):
    firsts = [drawn(seed) for seed in range(members)]
    assert_all_have_one_draw(loops.together(**programs_of(firsts)), firsts)


@pytest.mark.ci_cases("full")
@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", "full"])
def test_a_model_that_is_fetched_in_parts_has_one_draw(topology):
    loops = Loops(conditions=Conditions(shared_bytes_per_s=600e3, latency_s=0.005))
    firsts = [drawn(seed, 300) for seed in range(5)]
    programs = programs_of(firsts, steps=120, pause_s=0.05, topology=topology)
    assert_all_have_one_draw(loops.together(**programs), firsts)


@pytest.mark.extended
def test_members_behind_nats_get_one_draw_through_their_host(loops):
    firsts = [drawn(seed) for seed in range(3)]
    programs = programs_of(firsts, steps=300, pause_s=0.02)
    for name in programs:
        loops.host(name)
    start_host = add_host(loops, layout=layout_of(firsts[0]))

    async def script():
        start_host()
        return await asyncio.gather(*(loops.run(*one) for one in programs.items()))

    assert_all_have_one_draw(loops.play(script), firsts)


@pytest.mark.ci_cases("2-seeds0")
@pytest.mark.slow
@pytest.mark.parametrize("seeds", [(0, 1), (1, 0)])
@pytest.mark.parametrize("speed", [2, 2.5, 4])
def test_unequal_speeds_do_not_keep_two_members_apart(loops, seeds, speed):
    firsts = [drawn(seed) for seed in seeds]
    loops.host("n0", 0.01), loops.host("n1", 0.01 * speed)
    fast = partial(train, "n0", firsts[0], steps=round(80 * speed))
    results = loops.together(n0=fast, n1=partial(train, "n1", firsts[1], steps=80))
    assert_all_have_one_draw(results, firsts)


@pytest.mark.parametrize("seeds", [(0, 1), (1, 0)])
def test_a_late_member_takes_the_draw_of_the_others(loops, seeds):
    firsts = [drawn(seed) for seed in seeds]
    early = partial(train, "a", firsts[0], steps=100, pause_s=0.02)
    late = partial(train, "b", firsts[1], steps=40, after_s=1.0, pause_s=0.02)
    assert [sources_of(one, firsts) for one in loops.together(a=early, b=late)] == [{0}, {0}]


def test_equal_first_weights_are_not_replaced(loops, caplog):
    caplog.set_level("INFO", "p2pfl")
    loops.together(**programs_of([drawn(0)] * 2, steps=40))
    assert "first weights differ" not in caplog.text
    Loops().together(**programs_of([drawn(0), drawn(1)], steps=40))
    assert caplog.text.count("first weights differ") == 1


@pytest.mark.extended
def test_a_member_keeps_its_own_model_if_the_wanted_one_is_gone():
    loops = Loops(conditions=Conditions(shared_bytes_per_s=5e3))
    firsts, ages = [drawn(seed, 300) for seed in range(2)], []

    def late():
        sleep(3)
        weights = firsts[1].copy()
        with join(weights, name="b") as swarm:
            for _ in range(300):
                weights = swarm.mix(weights + np.float32(1e-6))
                ages.append(loops.host("b").node.state.age)
                sleep(0.5)
        return weights

    async def script():
        early = partial(train, "a", firsts[0], steps=1000, pause_s=0.02)
        runs = asyncio.gather(loops.run("a", early), loops.run("b", late))
        await asyncio.sleep(7)
        assert loops.host("b").node.state.is_giving_way
        loops.world.kill(loops.host("a"))
        return (await runs)[1]

    assert sources_of(loops.play(script), firsts) == {1}
    assert ages[-1] > 100


@pytest.mark.slow
def test_nobody_gives_way_to_a_member_that_is_still_in_an_earlier_fold(loops, caplog):
    caplog.set_level("INFO", "p2pfl")
    firsts = [drawn(seed) for seed in range(3)]

    def folds(name, second):
        train(name, firsts[0], steps=80)
        return train(name, second, steps=150)

    slow = partial(train, "slow", firsts[0], steps=400)
    _, *results = loops.together(
        slow=slow, a=partial(folds, "a", firsts[1]), b=partial(folds, "b", firsts[2])
    )
    assert "takes the model of slow" not in caplog.text
    assert_all_have_one_draw(results, firsts)


def after_a_broken_download(firsts, newcomer):
    """Return what a member ends with whose wanted model is gone half-way, and then has company."""
    loops = Loops(conditions=Conditions(shared_bytes_per_s=20e3))
    for name in "abc":
        loops.host(name, 1e-5)

    def trained(name, first, age, after_s, steps):
        sleep(after_s)
        weights = first.copy()
        with join(weights, name=name) as swarm:
            weights = swarm.mix(weights + np.float32(1e-6), steps=age)
            for _ in range(steps):
                weights = swarm.mix(weights + np.float32(1e-6))
                sleep(0.5)
        return weights

    async def script():
        runs = asyncio.gather(
            loops.run("a", partial(trained, "a", firsts[0], 5000, 0, 100)),
            loops.run("b", partial(trained, "b", firsts[1], 2000, 3, 140)),
            loops.run("c", partial(trained, "c", *newcomer, 45, 60)),
        )
        await asyncio.sleep(4)
        while not loops.host("b").node.puller.downloaded_share:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        loops.world.kill(loops.host("a"))
        return (await runs)[1]

    return loops.play(script)


@pytest.mark.extended
def test_a_model_that_was_kept_after_all_counts_for_its_steps():
    firsts = [drawn(seed, 300) for seed in range(3)]
    assert sources_of(after_a_broken_download(firsts, (firsts[2], 100)), firsts) == {1}


@pytest.mark.slow
def test_the_parts_of_a_model_that_is_gone_are_not_completed_from_another_draw():
    firsts = [drawn(seed, 300) for seed in range(2)]
    assert_all_have_one_draw([after_a_broken_download(firsts, (firsts[1], 50_000))], firsts)


@pytest.mark.slow
@pytest.mark.parametrize("is_broken_off", [False, True])
def test_a_loop_that_ends_while_it_gives_way_has_stored_its_training(is_broken_off, caplog):
    loops = Loops(conditions=Conditions(shared_bytes_per_s=5e3))
    firsts = [drawn(seed, 300) for seed in range(2)]

    def late():
        sleep(3)
        weights = firsts[1].copy()
        with suppress(KeyError), join(weights, name="b") as swarm:
            for _ in range(50):
                weights = swarm.mix(weights + np.float32(1e-6))
                sleep(0.1)
            assert loops.host("b").node.state.is_giving_way
            if is_broken_off:
                raise KeyError

    def again():
        with join(firsts[1].copy(), name="b", resume=True):
            return loops.host("b").node.state.age

    async def script():
        early = partial(train, "a", firsts[0], steps=300, pause_s=0.02)
        await asyncio.gather(loops.run("a", early), loops.run("b", late))
        return await loops.run("b", again)

    assert loops.play(script) == (0 if is_broken_off else 50)
    assert ("before the other member's model arrived" in caplog.text) != is_broken_off


def trained_apart(seed):
    """Nothing shows a lone matrix of normal values to be new."""
    return np.random.default_rng(seed).normal(0, 0.05, (20, 20)).astype(np.float32)


@pytest.mark.parametrize("mode", ["gossip", "steps", "relayed"])
def test_unrelated_weights_that_may_be_trained_are_refused_until_all_load_the_same(loops, mode):
    firsts = [trained_apart(0), trained_apart(1)]

    def run(name, weights, **options):
        with join(weights, name=name, wait_minutes=0.2, **options) as swarm:
            for _ in range(60) if mode == "gossip" else swarm.steps(20, wait_for=2):
                weights = swarm.mix(weights + np.float32(1e-6))
        return weights

    def member(name, first):
        with pytest.raises(RunError) as refusal:
            run(name, first.copy())
        sleep(30 - loops.world.loop.time())
        return str(refusal.value), run(name, firsts[0].copy(), resume=False)

    if mode == "relayed":
        loops.host("a"), loops.host("b")
        loops.world.loop.call_at(0.1, add_host(loops, layout=layout_of(firsts[0])))
    ends = loops.together(a=partial(member, "a", firsts[0]), b=partial(member, "b", firsts[1]))
    assert any("may both be trained; load the same file" in refusal for refusal, _ in ends)
    assert_all_have_one_draw([weights for _, weights in ends], firsts)


def test_a_newcomer_with_other_loaded_weights_stops_nobody_else(loops):
    firsts = [trained_apart(0), trained_apart(1)]

    def late():
        with pytest.raises(RunError, match="may both be trained"):
            train("b", firsts[1], after_s=3)

    result, _ = loops.together(a=partial(train, "a", firsts[0], 250), b=late)
    assert sources_of(result, firsts) == {0}


def test_models_that_were_trained_in_earlier_starts_are_not_averaged(loops):
    firsts = [drawn(0), drawn(1)]

    def again(name, first):
        with pytest.raises(RunError, match=r"from unrelated first weights.*same seed"):
            train(name, first, resume=True)
        sleep(1)
        return train(name, firsts[0], 40, resume=False)

    async def script():
        for name, first in zip("ab", firsts, strict=True):
            await loops.run(name, partial(train, name, first, 40))
        starts = (partial(again, *one) for one in zip("ab", firsts, strict=True))
        return await asyncio.gather(*map(loops.run, "ab", starts, strict=True))

    assert_all_have_one_draw(loops.play(script), firsts)


NO_REPLACEMENTS = {
    "robust": {"fault_model": "byzantine"},
    "plain": {"gossip": {"staleness_rule": "plain"}},
}
OTHER_FIRSTS = {"new": drawn(1), "loaded": trained_apart(1)}


@pytest.mark.parametrize("other", OTHER_FIRSTS)
@pytest.mark.parametrize("mode", NO_REPLACEMENTS)
def test_where_no_model_replaces_another_unrelated_ones_are_refused(loops, mode, other):
    def member(name, first):
        try:
            return train(name, first, 60, pause_s=0.25, **NO_REPLACEMENTS[mode])
        except RunError as refusal:
            return str(refusal)

    firsts = drawn(0), OTHER_FIRSTS[other]
    ends = loops.together(a=partial(member, "a", firsts[0]), b=partial(member, "b", firsts[1]))
    assert any(isinstance(end, str) and "give them the same seed" in end for end in ends)
    for at, end in enumerate(ends):
        assert isinstance(end, str) or sources_of(end, firsts) == {at}


@pytest.mark.slow
def test_in_robust_mode_one_members_word_stops_no_loop_that_has_others(loops):
    firsts, options = [drawn(0), drawn(1)], {"pause_s": 0.25, "fault_model": "byzantine"}

    def odd():
        with pytest.raises(RunError, match="same seed"):
            train("c", firsts[1], 60, **options)

    a, b = (
        partial(train, "a", firsts[0], 60, **options),
        partial(train, "b", firsts[0], 50, 2, **options),
    )
    assert_all_have_one_draw(loops.together(a=a, b=b, c=odd)[:2], firsts)


def test_a_run_by_steps_needs_no_seed_under_any_staleness_rule(loops):
    def member(name, weights):
        with join(weights, name=name, **NO_REPLACEMENTS["plain"]) as swarm:
            sleep(1)
            for _ in swarm.steps(10, wait_for=2):
                weights = swarm.mix(weights + np.float32(1e-6))
        return swarm.result()

    firsts = drawn(0), drawn(1)
    ends = loops.together(a=partial(member, "a", firsts[0]), b=partial(member, "b", firsts[1]))
    assert_all_have_one_draw(ends, firsts)


def test_a_run_keeps_the_earlier_training_that_another_members_model_replaces(loops, caplog):
    def again(name, first):
        with join(first.copy(), name=name, resume=True) as swarm:
            for _ in swarm.steps(5, wait_for=2):
                first = swarm.mix(first)

    async def script():
        await loops.run("a", partial(train, "a", drawn(0), 40))
        await loops.run("b", partial(train, "b", drawn(1), 20))
        await asyncio.gather(*(loops.run(one, partial(again, one, drawn(2))) for one in "ab"))
        return await loops.run("b", fetch)

    def fetch():
        with join(drawn(2), name="b", resume=True) as swarm:
            return swarm.result(re.search(r"which is kept as model (\w+)", caplog.text)[1])

    assert sources_of(loops.play(script), [drawn(0), drawn(1)]) == {1}
