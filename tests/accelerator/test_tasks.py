"""A task on an accelerator: it learns what it learns on a CPU, and copies little."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from p2pfl.core.update.moments import PAGE_MAX
from p2pfl.errors import ConfigError, LearnerError, TaskError
from p2pfl.learning.partition import Shard, parse_partition
from p2pfl.ports import Teacher
from tests.accelerator.gpu import IS_REAL, NAME
from tests.learning.pytorch.test_learner import (
    SOURCES,
    X,
    Y,
    backbone,
    body,
    delta,
    learner,
    measured,
    normalised,
    with_memory_for,
)
from tests.learning.test_learner import OPTIMIZERS, perceptron

WEIGHTS = torch.tensor([1.0, 2.0, 3.0])
FEW_LABELS = torch.where(torch.arange(40) < 7, Y, -100)


def accelerated(*arguments, **options):
    made = learner(*arguments, device="auto", **options)
    assert f"on {NAME}" in made.summary
    return made


def convnet():
    layers = nn.Conv2d(1, 2, 2, bias=False), nn.BatchNorm2d(2), nn.Flatten(), nn.Linear(4, 3)
    return nn.Sequential(nn.Unflatten(1, (1, 2, 3)), *layers)


TASKS = {
    "convnet": {"model": convnet, "optimizer": "adamw"},
    "local statistics": {"model": convnet, "buffers": "local"},
    "frozen base": {"model": backbone},
    "half base": {"model": lambda: backbone().bfloat16()},
    "float64": {"model": lambda: perceptron().double(), "data": SOURCES["generator"]},
    "loader": {"data": SOURCES["DataLoader"]},
    "closure": {"optimizer": OPTIMIZERS["LBFGS"]},
    "class weights": {"loss": partial(cross_entropy, weight=WEIGHTS)},
    "few labels": {"data": lambda: (X, FEW_LABELS), "batch_size": 2, "optimizer": "adamw"},
    "little memory": {"model": lambda: with_memory_for(5)},
}


@pytest.mark.parametrize("name", TASKS)
def test_a_task_takes_the_steps_that_it_takes_on_a_cpu(name):
    made, plain = accelerated(**TASKS[name]), learner(**TASKS[name])
    assert (made.layout, made.settings) == (plain.layout, plain.settings)
    np.testing.assert_equal(made.state(), plain.state())
    np.testing.assert_array_equal(start := made.initial(), plain.initial())
    found, expected = (one.step(start, 4, start / 100) for one in (made, plain))
    tolerance = 0.01 if name == "half base" else 1e-5
    np.testing.assert_allclose(found.delta, expected.delta, atol=tolerance)
    assert found.loss == pytest.approx(expected.loss, tolerance)
    assert made.evaluate(start).loss == pytest.approx(plain.evaluate(start).loss, tolerance)


@pytest.mark.parametrize("precision", ["bfloat16", "float16"])
def test_mixed_precision_takes_nearly_the_same_steps(device, precision):
    device.has_float64 = True
    assert 0 < np.abs(delta(accelerated(precision=precision)) - delta(learner())).max() < 0.01


@pytest.mark.usefixtures("standin")
def test_float16_that_torch_cannot_scale_is_refused_at_the_start():
    with pytest.raises(ConfigError, match="float16 on standin; give --precision bfloat16"):
        learner(device=NAME, precision="float16")


def test_a_restart_continues_bit_for_bit():
    first, second = (accelerated(normalised, shared=body, optimizer="adamw") for _ in range(2))
    weights = first.initial()
    for _ in range(2):
        weights += first.step(weights, 2, None).delta
    second.restore(first.state())
    np.testing.assert_array_equal(*(one.step(weights, 2, None).delta for one in (first, second)))


def test_a_loss_that_is_not_finite_is_found_at_the_end_of_the_cycle_and_rolled_back():
    made = accelerated(normalised, shared=body)
    start = made.initial()
    before = made.evaluate(start)
    with pytest.raises(LearnerError, match="loss is nan in local step 2 of 3"):
        made.step(start, 3, np.full_like(start, np.inf))
    assert made.evaluate(start) == before


# --- copies, waits and threads ------------------------------------------------------------------


@pytest.mark.parametrize("optimizer", ["sgd", "adamw"])
@pytest.mark.usefixtures("standin")
def test_a_step_copies_only_its_batch_and_an_update_each_value_once_each_way(device, optimizer):
    made = accelerated(optimizer=optimizer, batch_size=8)
    start = made.initial()
    made.step(start, 1, None)
    waits = set()
    for steps in (1, 5):
        with device.counting() as usage:
            made.step(start, steps, None)
        assert usage.bytes_up == start.nbytes + steps * (X[:8].float().nbytes + Y[:8].nbytes)
        assert usage.bytes_down == start.nbytes + steps * 4  # and the losses
        waits.add(usage.waits)
    assert len(waits) == 1


@pytest.mark.usefixtures("standin")
def test_shared_moments_are_those_of_a_cpu_and_only_their_means_cross_the_bus(device):
    made, plain = accelerated(optimizer="adamw"), learner(optimizer="adamw")
    start, pages = made.initial(), []
    for one in (plain, made):
        one.step(start, 1, None)
        with device.counting() as alone:
            one.step(start, 1, None)
        page = one.moments.page_for("peer", 1 << 20, PAGE_MAX, np.random.default_rng(0))
        one.moments.receive_page(page)
        with device.counting() as sharing:
            one.step(start, 1, None)
        one.moments.wants_means = True
        one.step(start, 1, None)
        pages.append((page, one.moments.take_means()))
    means_bytes = 4 * len(page[4:])
    assert sharing.bytes_up - alone.bytes_up == sharing.bytes_down - alone.bytes_down == means_bytes
    assert pages[0] == pages[1]


@pytest.mark.usefixtures("standin")
def test_one_thread_uses_the_device_whoever_calls(device):
    made = accelerated(backbone, optimizer="adamw")
    with device.counting() as usage:
        start = made.initial()
        made.step(start, 1, None), made.step(start, 1, None), made.evaluate(start), made.frozen()
        made.restore(made.state())
        assert all(made.moments.page_for("peer", 0, PAGE_MAX, np.random.default_rng(0))[-2:])
    assert usage.threads == {"p2pfl-device_0"}


# --- falling back -------------------------------------------------------------------------------


class Noisy(nn.Linear):
    def forward(self, x):
        return super().forward(x + torch.randn(x.shape) if self.training else x)


ONLY_ON_A_CPU = {
    "a global tensor": ({"loss": lambda out, y: cross_entropy(out, y, WEIGHTS)}, ()),
    "float64": ({"loss": lambda out, y: cross_entropy(out.double(), y)}, ()),
    "noise in training": ({"model": lambda: Noisy(6, 3)}, ()),
    "backward": ({"model": convnet, "loss": nn.CrossEntropyLoss(WEIGHTS)}, ["nll_loss_backward"]),
    "optimizer": ({"optimizer": "adamw"}, ["addcdiv"]),
    "float16": ({"precision": "float16"}, ()),
}


@pytest.mark.parametrize("name", ONLY_ON_A_CPU)
def test_auto_falls_back_to_the_cpu_with_one_warning(device, name, caplog):
    options, device.missing = ONLY_ON_A_CPU[name]
    if IS_REAL and (device.missing or name.startswith("float")):
        pytest.skip("a GPU lacks none of this")
    made, plain = learner(device="auto", **options), learner(**options)
    np.testing.assert_array_equal(delta(made), delta(plain))
    assert measured(made) == measured(plain)
    (warning,) = caplog.messages
    assert warning.startswith(f"training on the CPU, since the task fails on {NAME}: ")


def test_a_device_that_was_named_is_not_given_up():
    with pytest.raises(TaskError, match="same device"):
        learner(device=NAME, **ONLY_ON_A_CPU["a global tensor"][0])


@pytest.mark.usefixtures("standin")
def test_a_task_that_works_nowhere_gets_its_errors_and_no_warning(caplog):
    with pytest.raises(TaskError, match=r"^train_data\(\): y has class 3"):
        learner(device="auto", data=lambda: (X, Y + 1))
    with pytest.raises(TaskError, match=r"on the CPU, .*same device.*; on standin, .*float64"):
        learner(device="auto", loss=lambda out, _: (out * WEIGHTS.to(NAME)).double().sum())
    assert not caplog.messages


# --- tasks that use the device themselves -------------------------------------------------------


@pytest.mark.parametrize(("missing", "used"), [((), NAME), (["nll_loss_backward"], "cpu")])
def test_a_default_device_holds_in_the_threads_that_train(device, missing, used):
    if IS_REAL and missing:
        pytest.skip("a GPU lacks no operator")
    device.missing = missing
    torch.set_default_device(NAME)
    try:
        made = learner(lambda: Noisy(6, 3), device="auto", optimizer="adamw")
        with ThreadPoolExecutor(1) as worker:
            assert worker.submit(delta, made).result().all()
    finally:
        torch.set_default_device(None)
    assert f"on {used}" in made.summary
    assert made.settings.items == learner(lambda: Noisy(6, 3)).settings.items


@pytest.mark.parametrize("kind", [lambda *pair: pair, TensorDataset, lambda x, y: {"x": x, "y": y}])
def test_data_may_be_on_the_device_already(kind):
    shard = Shard(1, 2, parse_partition("classes:2:min=4"), 0)
    made = accelerated(data=lambda: kind(X.float().to(NAME), Y.to(NAME)), shard=shard)
    np.testing.assert_allclose(delta(made), delta(learner(shard=shard)), atol=1e-6)


def test_weights_that_are_drawn_on_the_device_are_seeded_by_the_swarm():
    def start(seed):
        getattr(torch, NAME).manual_seed(seed)
        return accelerated(lambda: nn.Linear(6, 3, device=NAME)).initial()

    np.testing.assert_array_equal(start(1), start(2))


def test_a_teacher_gives_the_step_that_it_gives_on_a_cpu():
    deltas = []
    for made in learner(perceptron, device="cpu"), accelerated(perceptron):
        weights = made.initial()
        made.keep_classes(Teacher(2 * weights, np.array([False, True, True])))
        deltas.append(made.step(weights, 2, None).delta)
    assert deltas[1] == pytest.approx(deltas[0], abs=1e-5)
