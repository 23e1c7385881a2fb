"""Wild steps never reach the common model, and what scripts do on purpose is not wild."""

import copy
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest

from p2pfl.errors import RunError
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

    def __init__(
        self, name, habit=lambda script: None, kind=SGD, norm=nn.Identity, steps=60, **options
    ):
        torch.manual_seed(0)
        width, bias = options.get("width", 32), options.get("bias", True)
        self.model = nn.Sequential(
            nn.Linear(64, width, bias), norm(width), nn.ReLU(), nn.Linear(width, 10, bias)
        )
        self.options, self.target = options, 1.0
        self.optimizer = kind(self.model.parameters())
        self.name, self.habit, self.step, self.scale = name, habit, 0, 1
        draws = torch.Generator().manual_seed(ord(name))
        self.batches = list(torch.randint(len(Y), (steps, 32), generator=draws))

    def __call__(self):
        with join(self.model, self.optimizer, name=self.name, samples=100) as swarm:
            for epoch in swarm.epochs(1, self.batches, wait_for=self.options.get("wait_for", 2)):
                for rows in epoch:
                    self.habit(self)
                    self.model.zero_grad(self.options.get("set_to_none", True))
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


def late(script):
    rates(lambda step: 0.1 * max(1 - step / 60, 0))(script)
    unscaled(50, 53, 60)(script)


QUICK = "sgd", "adam, again and again", "targets", "batch norm", "one value", "first steps"
WILD = {
    "sgd": (unscaled(40, 43), {}),
    "at a low rate": (late, {}),
    "adam, again and again": (
        lambda script: setattr(script, "scale", 255 if script.step % 10 == 5 else 1),
        {"kind": ADAM},
    ),
    "targets": (targets({10, 11, 30}, 100.0), {"kind": ADAM, "loss": nn.functional.mse_loss}),
    "no bias": (unscaled(20, 23), {"kind": ADAM, "bias": False}),
    "a large head": (unscaled(20, 23), {"kind": partial(ADAM, lr=0.001), "width": 3400}),
    "moderate": (unscaled(40, 43, 30), {}),
    "first steps": (unscaled(0, 3), {}),
    "last steps": (unscaled(56, 99), {}),
    "a long stretch": (unscaled(20, 35), {}),
    "adam": (unscaled(20, 23), {"kind": ADAM}),
    "adam's first steps": (unscaled(0, 3), {"kind": ADAM}),
    "one value": (at(40, lambda script: script.model[3].bias[:1].fill_(1e4)), {"kind": ADAM}),
    "adagrad": (unscaled(20, 23), {"kind": partial(torch.optim.Adagrad, lr=0.05)}),
    "batch norm": (unscaled(54, 57, 16), {"norm": nn.BatchNorm1d}),
    "a rate": (rates(lambda step: 3.0 if step == 40 else 0.01), {"kind": ADAM}),
    "an edit": (at(40, lambda script: script.model[0].weight.normal_(0, 5)), {"kind": ADAM}),
}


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


@slow
def test_huge_moments_of_one_member_do_not_freeze_another():
    a, b = Script("a", targets(range(999), 1e-3), kind=ADAM), Script("b", kind=ADAM)
    Loops().together(a=a, b=b)
    assert all(state["exp_avg_sq"].max() < 1e-6 for state in a.optimizer.state.values())
    assert "the gradients of b are over 30 times" in a.warnings


@pytest.mark.parametrize("set_to_none", [True, False])
def test_one_wild_step_among_many_of_an_update_is_found(set_to_none):
    def hidden(script):
        for scale in [1, 1, 255, *[1] * 40] if script.step == 10 else []:
            script.model.zero_grad(set_to_none)
            nn.functional.cross_entropy(script.model(scale * X[:99]), Y[:99]).backward()
            script.optimizer.step()

    options = {"kind": partial(ADAM, lr=0.001), "steps": 20, "set_to_none": set_to_none}
    a = Script("a", **options)
    Loops().together(a=a, b=Script("b", hidden, **options))
    assert TOLD in a.warnings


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


def test_gross_first_steps_wait_for_those_of_a_slower_member():
    b = Script("b", unscaled(0, 5, 100))
    a = Script("a", at(0, lambda _: list(polling(lambda: b.step > 5))))
    Loops().together(a=a, b=b)
    assert a.accuracy > 0.8
    assert TOLD in a.warnings


def test_a_latecomer_is_told_of_wild_steps_that_the_first_member_took_alone():
    a, b = Script("a", wait_for=1), Script("b", unscaled(30, 31), steps=200, wait_for=1)

    def latecomer():
        list(polling(lambda: b.step > 50))
        a()

    Loops().together(b=b, a=latecomer)
    assert all("b took wild steps before another member came" in one.warnings for one in (a, b))


@slow
def test_wild_steps_are_dropped_while_the_other_member_is_away():
    a, b = Script("a", at(10, lambda _: 1 / 0)), Script("b", unscaled(80, 83))

    def crashes():
        with pytest.raises(ZeroDivisionError):
            a()

    Loops().together(a=crashes, b=b)
    assert TOLD in b.warnings
    assert b.accuracy > 0.8


@slow
def test_members_that_are_wild_at_the_same_step_do_not_excuse_each_other():
    a, b = (Script(name, unscaled(40, 43)) for name in "ab")
    Loops().together(a=a, b=b)
    assert a.accuracy > 0.8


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
    assert kind is not ADAM or "dropped" not in caplog.text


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


@pytest.mark.parametrize("is_wild", [False, pytest.param(True, marks=slow)])
def test_a_step_that_a_grad_scaler_has_fused_adam_skip_is_not_judged(is_wild):
    scaler = torch.amp.GradScaler("cpu")

    def scaled_step(script):
        script.model.zero_grad()
        inputs = X[:32] * (255 if is_wild and script.step == 15 else 1)
        scaler.scale(nn.functional.cross_entropy(script.model(inputs), Y[:32])).backward()
        if script.step == 10:
            script.model[0].bias.grad[0] = torch.inf
        scaler.step(script.optimizer)
        scaler.update()

    options = {"kind": partial(ADAM, fused=True), "steps": 20}
    a = Script("a", **options)
    Loops().together(a=a, b=Script("b", scaled_step, **options))
    assert scaler.get_scale() == 2**15
    assert (TOLD in a.warnings) == is_wild


@slow
def test_small_batches_among_very_many_classes_are_not_wild(caplog):
    def program(name):
        torch.manual_seed(0)
        model, draws = nn.Linear(32, 10_000), torch.Generator().manual_seed(ord(name))
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with join(model, optimizer, name=name, samples=100) as swarm:
            for _ in swarm.steps(30, wait_for=2):
                inputs = 2 * torch.randn(2, 32, generator=draws)
                labels = torch.randint(10_000, (2,), generator=draws)
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(inputs), labels).backward()
                optimizer.step()
                swarm.step()

    Loops().together(a=partial(program, "a"), b=partial(program, "b"))
    assert "dropped" not in caplog.text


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
    "new head": at(30, lambda script: script.model[3].reset_parameters()),
    "warm-up": rates(lambda step: 0.1 * min(step / 20 + 1e-8, 1)),
    "sudden warm-up": rates(lambda step: 1e-4 if step < 20 else 0.1),
    "restarts": rates(lambda step: 0.1 if step % 30 < 15 else 1e-4),
    "unfreezes": lambda script: script.model[0].requires_grad_(script.step > 30),
    "takes adam": at(30, lambda one: setattr(one, "optimizer", ADAM(one.model.parameters()))),
}


@pytest.mark.parametrize(
    "habit", [reloads, *(pytest.param(one, id=name, marks=slow) for name, one in MEANT.items())]
)
def test_what_scripts_do_on_purpose_is_not_wild(habit, caplog):
    a, b = Script("a", habit), Script("b", habit)
    Loops().together(a=a, b=b)
    assert a.accuracy > 0.5
    assert "dropped" not in caplog.text


@slow
def test_a_change_that_all_members_make_is_accepted():
    a, b = (Script(name, unscaled(20, 999), kind=ADAM) for name in "ab")
    Loops().together(a=a, b=b)
    assert a.step + b.step < 120 + 30  # each drops ten updates first
    assert not a.is_partial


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
