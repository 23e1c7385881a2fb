"""Running statistics are the members' mean at barriers, and are frozen if a key says so."""

import asyncio
import copy
import pickle  # noqa: TID251 (as torch.save does with a whole model)
from contextlib import suppress
from functools import partial

import pytest

from p2pfl.errors import PartialResultError, TaskError
from tests.loop.programs import Loops, join, meet
from tests.sim.sites import until
from tests.tiers import extended_case

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.slow
FREEZE = {"freeze_batchnorm": True}


class Site:
    """Its inputs lie around `level`; it notes the running mean of each frozen step and barrier."""

    def __init__(self, name, level, *, wait_for=2, at_barrier=lambda site: None, **options):
        self.level, self.wait_for, self.at_barrier = level, wait_for, at_barrier
        self.join = partial(join, name=name, **options)
        self.draws = torch.Generator().manual_seed(ord(name))
        self.model = nn.Sequential(nn.BatchNorm1d(4, momentum=0.3))
        self.norm, self.optimizer = self.model[0], torch.optim.SGD(self.model.parameters(), 0.01)
        self.frozen, self.met, self.steps, self.progress = [], [], 0, 0

    def step(self, swarm):
        self.model.train()
        self.steps += 1
        if not self.norm.training:
            self.frozen.append(self.norm.running_mean.mean().item())
        self.optimizer.zero_grad()
        self.model(torch.randn(256, 4, generator=self.draws) + self.level).mean().backward()
        self.optimizer.step()
        swarm.step()

    def __call__(self):
        with suppress(PartialResultError), self.join(self.model, self.optimizer) as swarm:
            for epoch in swarm.epochs(4, range(20), wait_for=self.wait_for):
                for _ in epoch:
                    self.step(swarm)
                    self.progress = swarm.progress
                self.copy = copy.deepcopy(self.model)
                self.pickled = pickle.dumps(self.model)
                with swarm.together():
                    self.met.append(self.norm.running_mean.mean().item())
                    self.at_barrier(self)
        self.warnings = swarm.status()["warnings"]
        return self


@pytest.mark.extended
def test_every_barrier_has_the_weighted_mean_whoever_arrives_last():
    loops, train = Loops(signs=True), {"freeze_batchnorm": False, "weighting": "rows"}
    loops.host("c", 0.028)
    site = partial(Site, wait_for=3, train=train)
    a, b, c = loops.together(
        a=site("a", 0, samples=10), b=site("b", 4, samples=10), c=site("c", 10, samples=20)
    )
    assert a.met == b.met == c.met == pytest.approx([6] * 4, abs=0.1)
    assert not a.frozen


@pytest.mark.extended
def test_one_members_key_freezes_them_at_their_mean_and_the_model_stays_plain(capfd):
    a, b = Loops().together(a=Site("a", 0, quiet=False, train=FREEZE), b=Site("b", 10))
    assert 0.78 < len(a.frozen) / a.steps < 0.88
    assert set(a.frozen) == set(b.frozen) == {a.met[-1]}
    assert a.met[-1] == pytest.approx(5, abs=0.1)
    assert capfd.readouterr().err.count("BatchNorm is frozen") == 1
    assert a.norm.training
    assert "train" not in vars(a.norm)
    assert a.copy.train()[0].training
    assert b"p2pfl" not in a.pickled


@pytest.mark.extended
@pytest.mark.parametrize(("key", "is_frozen"), [("auto", False), (True, True)])
def test_equal_statistics_are_frozen_only_if_a_member_asks_for_it(key, is_frozen):
    _, b = Loops().together(a=Site("a", 3, train={"freeze_batchnorm": key}), b=Site("b", 3))
    assert bool(b.frozen) == is_frozen


@pytest.mark.extended
def test_gradients_are_clipped_to_twice_their_usual_norm_only_while_frozen():
    a, norms = Site("a", 0, train=FREEZE), {True: [], False: []}
    a.norm.weight.register_hook(torch.zeros_like)
    a.norm.bias.register_hook(lambda gradient: gradient * (1 if a.norm.training else 100))
    a.optimizer.register_step_post_hook(
        lambda *_: norms[a.norm.training].append(round(a.norm.bias.grad.norm().item(), 3))
    )
    Loops().together(a=a, b=Site("b", 10))
    assert (set(norms[True]), set(norms[False])) == ({0.5}, {1.0})


@pytest.mark.extended
@pytest.mark.parametrize("has_key", [True, False])
def test_a_second_run_keeps_the_frozen_statistics_or_says_that_it_thaws_them(has_key):
    def twice(name, level):
        first = Site(name, level, train=FREEZE)()
        return first, Site(name, level + 2, train=FREEZE if has_key else {}, resume=True)()

    (first, a), _ = Loops().together(a=partial(twice, "a", 0), b=partial(twice, "b", 10))
    assert a.frozen == [first.frozen[0]] * (a.steps - 1) * has_key
    assert any("thaws it" in one for one in a.warnings) != has_key


@pytest.mark.extended
def test_a_member_alone_in_its_second_run_freezes_nothing():
    def twice():
        assert Site("a", 0, train=FREEZE)().frozen
        return Site("a", 20, wait_for=1, train=FREEZE, resume=True)()

    a, _ = Loops().together(a=twice, b=Site("b", 10))
    assert (a.frozen, a.met[-1]) == ([], pytest.approx(20, abs=0.1))


def test_update_bn_fills_frozen_statistics_until_the_next_step():
    a, found = Site("a", 0, train=FREEZE), []

    def step_and_recalibrate(swarm):
        Site.step(a, swarm)
        if a.steps == 50:
            torch.optim.swa_utils.update_bn([torch.full((8, 4), 7.0)], a.model)
            found.extend(a.norm.running_mean.tolist())

    a.step = step_and_recalibrate
    Loops().together(a=a, b=Site("b", 10))
    assert found == [7] * 4
    assert set(a.frozen) == {a.met[-1]}
    assert len(a.frozen) > 60


def shrink_inputs(_, inputs):
    return inputs[0] / 10


@pytest.mark.extended
def test_a_small_frozen_variance_has_no_rest_of_the_initial_one():
    a, b = Site("a", 0, train={"freeze_batchnorm": True}), Site("b", 10)
    for site in a, b:
        site.norm.momentum = 0.1
        site.norm.register_forward_pre_hook(shrink_inputs)
    Loops().together(a=a, b=b)
    assert a.frozen
    assert a.norm.running_var.tolist() == pytest.approx([0.01] * 4, rel=0.1)
    assert a.norm.running_mean.tolist() == pytest.approx([0.5] * 4, rel=0.02)


@pytest.mark.extended
def test_one_member_forbids_freezing_for_all():
    _, b = Loops().together(
        a=Site("a", 0, train={"freeze_batchnorm": False}), b=Site("b", 10, train=FREEZE)
    )
    assert not b.frozen
    assert "train.freeze_batchnorm = false" in b.warnings[0]


@pytest.mark.extended
def test_a_member_alone_freezes_nothing():
    (a,) = Loops().together(a=Site("a", 3, wait_for=1, train={"freeze_batchnorm": True}))
    assert not a.frozen


@pytest.mark.extended
def test_a_script_can_recalibrate_at_a_barrier_without_moving_the_frozen_statistics():
    def recalibrate(site):
        if site.frozen:
            torch.optim.swa_utils.update_bn([torch.full((8, 4), 7.0)], site.model)
            assert site.norm.running_mean.tolist() == [7] * 4

    a, _ = Loops().together(a=Site("a", 0, at_barrier=recalibrate, train=FREEZE), b=Site("b", 10))
    assert [*a.met, a.frozen[-1]] == pytest.approx([5] * 5, abs=0.1)


@pytest.mark.extended
@pytest.mark.parametrize("restarted", [extended_case("b"), "ab", ""])
def test_restarted_and_late_members_go_on_with_the_frozen_statistics(restarted):
    loops, levels = Loops(), {"a": 0, "b": 10, "c": 30}
    first, later = (
        {name: Site(name, levels[name], checkpoint_every_s=0.5, train=train) for name in names}
        for names, train in (("ab", FREEZE), (restarted or "c", {}))
    )
    for name in levels:
        loops.host(name, 0.2)

    async def script():
        tasks = {name: loops.world.loop.create_task(loops.run(name, first[name])) for name in first}
        await until(lambda: first["a"].progress > 0.55, 60)
        for name in restarted:
            tasks.pop(name).cancel()
        await asyncio.sleep(0.1)
        await asyncio.gather(*tasks.values(), *(loops.run(*one) for one in later.items()))

    loops.play(script)
    for site in later.values():
        assert len(site.frozen) >= site.steps - 1 > 5
        assert {*site.frozen, site.met[-1]} == {first["a"].frozen[0]}


@pytest.mark.ci_cases("999-True")
@pytest.mark.parametrize(("unseen_steps", "refuses"), [(3, False), (999, True)])
def test_a_late_member_freezes_only_once_its_steps_can_be_clipped(unseen_steps, refuses):
    loops, a, late = Loops(), Site("a", 0, train=FREEZE), Site("c", 30)
    seen_step = late.optimizer.step
    late.optimizer.step = lambda: late.steps > unseen_steps and seen_step()
    loops.host("a", 0.2), loops.host("b", 0.2), loops.host("c", 0.1)

    async def join_late():
        await until(lambda: a.frozen, 60)
        await loops.run("c", late)

    async def script():
        await asyncio.gather(loops.run("a", a), loops.run("b", Site("b", 10)), join_late())

    loops.play(script)
    assert len(late.frozen) == (0 if refuses else late.steps - unseen_steps - 1)
    assert any("cannot be clipped" in one for one in late.warnings) == refuses
    assert any("BatchNorm is not frozen" in one for one in a.warnings) == refuses


@pytest.mark.extended
@pytest.mark.parametrize("mode", [{}, {"members": 2, "steps": 170}], ids=["gossip", "rounds"])
@pytest.mark.parametrize("level", [0, 1])
def test_modes_that_freeze_nothing_warn_of_different_statistics(mode, level, caplog):
    def program(site):
        with site.join(site.model, site.optimizer, **mode) as swarm:
            meet(swarm)
            for _ in range(170):
                site.step(swarm)

    loops = Loops()
    loops.host("a", 0.005), loops.host("b", 0.005)
    loops.together(a=partial(program, Site("a", 0)), b=partial(program, Site("b", level)))
    assert caplog.text.count("BatchNorm statistics differ") == 2 * level


@pytest.mark.extended
@pytest.mark.parametrize(
    ("other", "shared", "is_named"),
    [(2.0, None, True), (1.0, None, False), (2.0, lambda name: name != "input_mean", False)],
)
def test_a_buffer_that_makes_the_saved_models_differ_is_named(other, shared, is_named, caplog):
    a, b = Site("a", 0, shared=shared), Site("b", 0, shared=shared)
    a.model.register_buffer("input_mean", torch.full((4,), 1.0))
    b.model.register_buffer("input_mean", torch.full((4,), other))
    Loops().together(a=a, b=b)
    assert ("input_mean" in caplog.text) == is_named


def test_a_shared_that_excludes_nothing_is_refused():
    with pytest.raises(ExceptionGroup) as caught:
        Loops().together(a=Site("a", 0, wait_for=1, shared=lambda name: "bn" not in name))
    assert caught.group_contains(TaskError, match=r"excludes nothing; .* such as '0\.weight'")
