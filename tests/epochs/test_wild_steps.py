"""Wild steps never reach the common model, and what scripts do on purpose is not wild."""

import copy
from contextlib import nullcontext, suppress
from functools import partial

import numpy as np
import pytest

from p2pfl.errors import PartialResultError, RunError
from p2pfl.learning.datasets import digits
from tests.loop.programs import Loops, join, polling

torch = pytest.importorskip("torch")
nn = torch.nn
slow = pytest.mark.slow

X, Y, TEST_X, TEST_Y = map(torch.tensor, (*digits().train, *digits().test))
SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.8)
ADAM = partial(torch.optim.Adam, lr=0.01)
TOLD = "b has taken wild steps"


class Script:
    """Learns digits; `habit` is called with it before each step."""

    def __init__(self, name, habit=lambda script: None, kind=SGD, steps=60, **options):
        torch.manual_seed(0)
        width = options.get("width", 32)
        self.model = nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))
        self.train = options.get("train", {})
        self.options, self.target = options, 1.0
        self.optimizer = kind(self.model.parameters())
        self.name, self.habit, self.step, self.scale = name, habit, 0, 1
        draws = torch.Generator().manual_seed(ord(name))
        self.batches = list(torch.randint(len(Y), (steps, 32), generator=draws))

    def __call__(self):
        swarm = join(self.model, self.optimizer, name=self.name, samples=100, train=self.train)
        with suppress(PartialResultError), swarm:
            for epoch in swarm.epochs(1, self.batches, wait_for=self.options.get("wait_for", 2)):
                for rows in epoch:
                    self.habit(self)
                    self.model.zero_grad()
                    outputs = self.model(self.scale * X[rows])
                    targets = self.target * nn.functional.one_hot(Y[rows], 10)
                    loss = self.options.get("loss", nn.functional.cross_entropy)
                    loss(outputs, targets).backward()
                    self.optimizer.step()
                    swarm.step()
                    self.step += 1
        self.warnings = " ".join(swarm.status()["warnings"])
        self.is_partial = swarm.status()["progress"]["is_partial"]
        self.accuracy = float((self.model.eval()(TEST_X).argmax(1) == TEST_Y).float().mean())


def unscaled(since, until, scale=255):
    def habit(script):
        script.scale = scale if since <= script.step < until else 1

    return habit


def at(step, edit):
    @torch.no_grad()
    def habit(script):
        if script.step == step:
            edit(script)

    return habit


def rates(rate_at):
    return lambda script: script.optimizer.param_groups[0].update(lr=rate_at(script.step))


def targets(steps, scale):
    return lambda script: setattr(script, "target", scale if script.step in steps else 1.0)


QUICK = ("sgd",)
WILD = {
    "sgd": (unscaled(40, 43), {}),
    "moderate": (unscaled(40, 43, 30), {}),
    "first steps": (unscaled(0, 3), {}),
    "last steps": (unscaled(56, 99), {}),
    "a long stretch": (unscaled(20, 35), {}),
    "a matrix that travels as factors": (unscaled(10, 13), {"width": 600, "steps": 30}),
    "one value": (at(40, lambda script: script.model[2].bias[:1].fill_(1e4)), {"kind": ADAM}),
    "an edit": (at(40, lambda script: script.model[0].weight.normal_(0, 5)), {"kind": ADAM}),
}


@pytest.mark.ci_cases("first steps", "a matrix that travels as factors")
@pytest.mark.parametrize(
    ("habit", "options"),
    [
        pytest.param(*case, id=name, marks=() if name in QUICK else slow)
        for name, case in WILD.items()
    ],
)
def test_wild_steps_are_dropped_and_all_are_told_whose_they_were(habit, options):
    a, b = Script("a", **options), Script("b", habit, **options)
    Loops().together(a=a, b=b)
    assert a.accuracy == b.accuracy > 0.8
    for one in a, b:
        assert TOLD in one.warnings
        assert "a has taken" not in one.warnings
        moments = (state.get("exp_avg_sq") for state in one.optimizer.state.values())
        assert all(moment is None or moment.max() < 0.1 for moment in moments)
    assert not a.is_partial


@pytest.mark.extended
@slow
def test_a_member_that_is_wild_from_its_start_leaves_and_spoils_nothing():
    a = Script("a", steps=80)

    def broken():
        with pytest.raises(RunError, match=r"100 updates in a row.*not scaled"):
            Script("b", unscaled(0, 999), steps=80)()

    Loops().together(a=a, b=broken)
    assert a.accuracy > 0.8
    assert a.is_partial
    assert TOLD in a.warnings


@pytest.mark.extended
@slow
def test_huge_moments_of_one_member_do_not_freeze_another():
    a, b = Script("a", targets(range(999), 1e-3), kind=ADAM), Script("b", kind=ADAM)
    Loops().together(a=a, b=b)
    assert all(state["exp_avg_sq"].max() < 1e-6 for state in a.optimizer.state.values())


@slow
def test_a_key_switches_the_guard_off():
    a = Script("a", steps=20)
    b = Script("b", unscaled(15, 18), steps=20, train={"guard": False})
    Loops().together(a=a, b=b)
    assert "wild" not in a.warnings
    assert a.accuracy < 0.5


@pytest.mark.extended
@slow
def test_a_drop_resets_the_moments_in_their_own_memory():
    seen = []

    def habit(script):
        at(10, lambda _: script.model[0].weight.fill_(9))(script)
        if state := script.optimizer.state.get(script.model[0].weight):
            seen.append((state["exp_avg"], int(state["step"])))

    Loops().together(a=Script("a", kind=ADAM, steps=20), b=Script("b", habit, ADAM, steps=20))
    assert all(moment is seen[0][0] for moment, _ in seen)
    assert 0 in [step for _, step in seen]


@slow
def test_a_regression_from_small_weights_to_large_targets_loses_no_step(caplog):
    def program(name):
        weights = np.ones(8, np.float32)
        with join(weights, name=name) as swarm:
            for _ in swarm.steps(30, wait_for=3):
                weights = swarm.mix(weights + 0.3 * (500 - weights))
        return swarm.result()[0]

    results = Loops().together(**{name: partial(program, name) for name in "abc"})
    assert results[0] == pytest.approx(500, abs=5)
    assert "wild" not in caplog.text


@pytest.mark.ci_cases
@slow
@pytest.mark.parametrize("is_in_meeting", [False, True])
def test_a_gross_edit_is_kept_where_the_warning_says(is_in_meeting):
    def program(name):
        model = nn.Linear(8, 8)
        optimizer = torch.optim.SGD(model.parameters(), 1e-4)
        with join(model, optimizer, name=name, samples=100) as swarm:
            for epoch in swarm.epochs(3, range(10), wait_for=2):
                for _ in epoch:
                    optimizer.zero_grad()
                    model(torch.ones(8)).sum().backward()
                    optimizer.step()
                    swarm.step()
                with swarm.together() if is_in_meeting else nullcontext():
                    if epoch == 1:
                        nn.init.constant_(model.weight, 5)
        return float(model.weight.detach().mean()), " ".join(swarm.status()["warnings"])

    (mean, warnings), _ = Loops().together(a=partial(program, "a"), b=partial(program, "b"))
    assert mean == pytest.approx(5 if is_in_meeting else 0, abs=0.3)
    assert ("inside swarm.together()" in warnings) != is_in_meeting


@pytest.mark.extended
@slow
def test_gross_first_steps_wait_for_those_of_a_slower_member():
    b = Script("b", unscaled(0, 5, 100))
    a = Script("a", at(0, lambda _: list(polling(lambda: b.step > 5))))
    Loops().together(a=a, b=b)
    assert a.accuracy > 0.8
    assert TOLD in a.warnings


@pytest.mark.ci_cases
@slow
@pytest.mark.parametrize("is_wild", [True, False])
def test_while_the_other_is_away_bad_batches_are_dropped_but_no_jump_of_the_rate(is_wild):
    a = Script("a", at(10, lambda _: 1 / 0))
    jump = rates(lambda step: 0.003 if step < 60 else 0.3)
    b = Script("b", unscaled(80, 83)) if is_wild else Script("b", jump, ADAM)

    def crashes():
        with pytest.raises(ZeroDivisionError):
            a()

    Loops().together(a=crashes, b=b)
    assert (TOLD in b.warnings) == is_wild
    assert b.accuracy > 0.8 or not is_wild


@pytest.mark.extended
@slow
def test_members_that_are_wild_at_the_same_step_do_not_excuse_each_other():
    a, b = (Script(name, unscaled(40, 43)) for name in "ab")
    Loops().together(a=a, b=b)
    assert a.accuracy > 0.8


@pytest.mark.ci_cases
@slow
@pytest.mark.parametrize("kind", [ADAM, partial(torch.optim.SGD, lr=0.1)], ids=["adam", "sgd"])
def test_a_rare_class_with_huge_gradients_is_learnt(kind, caplog):
    def program(name):
        torch.manual_seed(0)
        model = nn.Linear(64, 1)
        nn.init.constant_(model.bias, -6)
        optimizer, draws = kind(model.parameters()), torch.Generator().manual_seed(ord(name))
        loss = nn.BCEWithLogitsLoss(pos_weight=torch.tensor(100.0))
        with join(model, optimizer, name=name, samples=100) as swarm:
            for epoch in swarm.epochs(1, range(200), wait_for=2):
                for _ in epoch:
                    rows = torch.multinomial(torch.where(Y == 0, 0.03, 1), 32, generator=draws)
                    optimizer.zero_grad()
                    loss(model(X[rows])[:, 0], (Y[rows] == 0).float()).backward()
                    optimizer.step()
                    swarm.step()
        return float((model(TEST_X[TEST_Y == 0]) > 0).float().mean())

    recall, _ = Loops().together(a=partial(program, "a"), b=partial(program, "b"))
    assert recall > 0.7
    assert "dropped" not in caplog.text


@pytest.mark.extended
@slow
def test_a_weighted_class_of_one_member_gets_through_although_the_activations_have_grown():
    def loss(outputs, targets):
        weight = torch.tensor(1000.0)
        return nn.BCEWithLogitsLoss(pos_weight=weight)(outputs[:, 0], targets[:, 0])

    a, b = (Script(name, kind=ADAM, loss=loss) for name in "ab")
    common = torch.where(Y != 0)[0][:32]
    rare = torch.cat([common[1:], torch.where(Y == 0)[0][:1]])
    a.batches, b.batches = [common] * 100, [common] * 20 + [rare, *[common] * 3] * 20
    Loops().together(a=a, b=b)
    assert a.model(X[rare])[:, 0].argmax() == 31
    assert a.step + b.step < 200 + 10  # dropped steps are taken again


def reloads(script):
    if script.step == 5:
        script.best = copy.deepcopy(script.model.state_dict())
    if script.step == 40:
        script.model.load_state_dict(script.best)


def prunes(script):
    for one in script.model.parameters():
        one.data.mul_(one.abs() > one.abs().quantile(0.8))


MEANT = {
    "prunes": at(30, prunes),
    "new head": at(30, lambda script: script.model[2].reset_parameters()),
    "warm-up": rates(lambda step: 0.1 * min(step / 20 + 1e-8, 1)),
    "sudden warm-up": rates(lambda step: 1e-4 if step < 20 else 0.1),
    "restarts": rates(lambda step: 0.1 if step % 30 < 15 else 1e-4),
    "unfreezes": lambda script: script.model[0].requires_grad_(script.step > 30),
    "takes adam": at(30, lambda one: setattr(one, "optimizer", ADAM(one.model.parameters()))),
}


@pytest.mark.ci_cases
@slow
@pytest.mark.parametrize(
    "habit", [reloads, *(pytest.param(one, id=name) for name, one in MEANT.items())]
)
def test_what_scripts_do_on_purpose_is_not_wild(habit, caplog):
    a, b = Script("a", habit), Script("b", habit)
    Loops().together(a=a, b=b)
    assert a.accuracy > 0.5
    assert "dropped" not in caplog.text


@slow
def test_a_change_that_all_members_make_is_accepted():
    a, b = (Script(name, unscaled(20, 999)) for name in "ab")
    Loops().together(a=a, b=b)
    assert a.step + b.step < 120 + 30  # each drops ten updates first
    assert "count as intended" in a.warnings
    assert not a.is_partial


@pytest.mark.ci_cases
@slow
@pytest.mark.parametrize(("factor", "is_wild"), [(50, True), (0, False)])
def test_arrays_may_go_back_but_not_blow_up(factor, is_wild, caplog):
    def program(name):
        weights = np.ones(8, np.float32)
        with join(weights, name=name) as swarm:
            for epoch in swarm.epochs(1, range(30), wait_for=2):
                for step, _ in enumerate(epoch):
                    edit = factor if (name, step) == ("b", 20) else 1
                    weights = swarm.mix(edit * weights + 0.01)
        return swarm.result()[0]

    a, b = Loops().together(a=partial(program, "a"), b=partial(program, "b"))
    assert a == b == pytest.approx(1.3 if is_wild else 0.7, abs=0.05)
    assert (TOLD in caplog.text) == is_wild


@slow
def test_an_old_accident_of_one_member_does_not_excuse_another():
    def program(name, wild):
        weights = np.ones(8, np.float32)
        with join(weights, name=name) as swarm:
            for step, _ in enumerate(swarm.steps(40, wait_for=2)):
                weights = swarm.mix(weights + (100 if step in wild else 0.01))
        return swarm.result()[0]

    a, b = Loops().together(a=partial(program, "a", [4]), b=partial(program, "b", range(12, 36)))
    assert a == b < 2
