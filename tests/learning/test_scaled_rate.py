"""A learner whose rate is scaled takes the steps of one that was given that rate."""

import numpy as np
import pytest

from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import Task, build_learner

X = np.random.default_rng(0).normal(size=(64, 3)).astype(np.float32)
DATA = X, X.argmax(1)


def learner_of(kind, rate):
    parts = {"model": lambda: MLP(3, 3), "learning_rate": rate}
    if kind != "numpy":
        torch = pytest.importorskip("torch", reason="torch is missing")
        schedules = torch.optim.lr_scheduler
        parts |= {"model": lambda: torch.nn.Linear(3, 3), "weight_decay": 0.1}
        parts |= {
            "sgd": {},
            "warm-up": {"optimizer": "adamw"},
            "decay": {"scheduler": lambda one: schedules.ExponentialLR(one, 0.9)},
            "one cycle": {"scheduler": lambda one: schedules.OneCycleLR(one, rate, 20)},
        }[kind]
    task = Task(name="t", train_data=lambda: DATA, test_data=lambda: DATA, **parts)
    return build_learner(task, swarm="t", seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["numpy", "sgd", "warm-up", "decay", "one cycle"])
def test_the_schedule_scales_the_new_rate_and_is_saved_without_it(kind):
    scaled, low, usual = (learner_of(kind, rate) for rate in (0.1, 0.02, 0.1))
    weights = scaled.initial()
    assert scaled.base_rate == 0.1
    scaled.scale_rate(0.2)
    ours, theirs = (one.step(weights, 4, None) for one in (scaled, low))
    np.testing.assert_allclose(ours.delta, theirs.delta, atol=1e-6)
    assert (ours.learning_rate, scaled.headroom) == pytest.approx(
        (theirs.learning_rate, low.headroom)
    )
    usual.step(weights, 4, None)
    restarted = learner_of(kind, 0.1)
    restarted.restore(scaled.state())
    scaled.scale_rate(1.0)
    later = [one.step(weights, 4, None).learning_rate for one in (usual, scaled, restarted)]
    assert later == pytest.approx([later[0]] * 3)


def stepping(optimizer="SGD", scheduler=None, **options):
    """Return the optimizer of a task, and a function that takes a step and gives its length."""
    torch = pytest.importorskip("torch", reason="torch is missing")
    from p2pfl.learning.pytorch.optimizer import Optimizer

    module = torch.nn.Embedding.from_pretrained(
        torch.eye(2, dtype=torch.float64), freeze=False, sparse=optimizer == "SparseAdam"
    )
    task = Task(
        name="t",
        model=lambda: module,
        train_data=lambda: DATA,
        test_data=lambda: DATA,
        optimizer=lambda given: getattr(torch.optim, optimizer)(given, lr=1e-3, **options),
        scheduler=scheduler and (lambda one: scheduler(torch.optim, one)),
    )
    made = Optimizer(task, module, torch.GradScaler("cpu", enabled=False))

    def backward():
        made.zero_grad()
        (loss := module(torch.arange(2)).sum()).backward()
        return loss.item()

    def step():
        before = module.weight.detach().clone()
        made.step(backward)
        return float((module.weight.detach() - before).norm())

    return made, step


@pytest.mark.slow
def test_each_optimizer_of_torch_follows_a_factor_or_is_named():
    torch = pytest.importorskip("torch", reason="torch is missing")
    kinds = {kind.__name__ for kind in vars(torch.optim).values() if isinstance(kind, type)}
    named = set()
    for kind in kinds - {"Optimizer"}:
        (scaled, step), (_, usual) = stepping(kind), stepping(kind)
        if f"its {kind} " in scaled.why_fixed_rate:
            named.add(kind)
            continue
        step(), usual()
        scaled.factor = 0.1
        step(), usual()  # ASGD takes a rate for its next step
        assert step() == pytest.approx(0.1 * usual(), rel=0.02), kind
    assert named == {"Adafactor", "Rprop"}
    assert "chooses its rate" in stepping("LBFGS", line_search_fn="strong_wolfe")[0].why_fixed_rate


def of(name, *arguments, **options):
    def make(optim, one):
        kind = getattr(optim.lr_scheduler, name, None) or getattr(optim.swa_utils, name)
        given = [[part(optim, one) for part in a] if isinstance(a, tuple) else a for a in arguments]
        return kind(*given, one) if name == "ChainedScheduler" else kind(one, *given, **options)

    return make


CYCLIC = of("CyclicLR", 1e-3, 0.05, 4, cycle_momentum=False)
SETTABLE = [
    CYCLIC,
    of("ChainedScheduler", (of("ConstantLR"), of("ExponentialLR", 1.0))),
    of("ConstantLR"),
    of("CosineAnnealingLR", 5, 1e-5),
    of("CosineAnnealingWarmRestarts", 5),
    of("ExponentialLR", 0.9),
    of("LambdaLR", lambda step: min(1, (step + 1) / 5)),
    of("LinearLR"),
    of("MultiStepLR", [3, 6]),
    of("MultiplicativeLR", lambda _: 0.9),
    of("OneCycleLR", 0.05, 20, cycle_momentum=False),
    of("PolynomialLR"),
    of("SequentialLR", (of("LinearLR"), CYCLIC), [5]),
    of("StepLR", 3),
    of("SWALR", 0.05),
]


@pytest.mark.slow
def test_the_rate_that_is_set_becomes_the_peak_of_each_schedule_of_torch():
    for at, scheduler in enumerate(SETTABLE):
        optimizer, step = stepping(scheduler=scheduler)
        optimizer.factor = 0.01 / optimizer.base_rate
        assert max(step() / 2 for _ in range(20)) == pytest.approx(0.01), at
        assert not optimizer.why_fixed_rate


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "argument"), [("LambdaLR", lambda step: 0.25 * (step + 1)), ("ExponentialLR", 1.1)]
)
def test_a_schedule_that_rises_above_its_rate_is_named_and_left_alone(name, argument):
    (scaled, step), (_, usual) = (stepping(scheduler=of(name, argument)) for _ in range(2))
    scaled.factor = 5
    lengths = [(step(), usual()) for _ in range(6)]
    assert scaled.why_fixed_rate == f"its {name} rises above its rate of 0.001"
    assert lengths[-1][0] == pytest.approx(lengths[-1][1])
