"""What a swarm without an end serves while it overfits, and when data arrive; in virtual time."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.update.rest import PATIENCE_STEPS, Rest
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import build_learner
from p2pfl.learning.task.task_loader import task_in_memory
from p2pfl.node.status import describe, gossiped_fields
from p2pfl.storage.kept_models import list_models
from tests.models.test_keeper import start
from tests.node.swarm import virtual

(X, Y), (TEST_X, TEST_Y) = digits().train, digits().test
MODEL = MLP(64, 32, 10)
PACE = {"cycle_min_s": 0.5, "evaluate_every_s": 0.5, "steps_max": 50}
_rng = np.random.default_rng(0)
NOISY = np.where(_rng.random(len(Y)) < 0.3, _rng.integers(10, size=len(Y)), Y)


class Device:
    """Has 120 rows with noisy labels, which all change by `shift`; the test's do if they follow."""

    def __init__(self, swarm, folder, place, test=slice(None), *, follows=True, **train):
        self.shift, self.starts, self.name = 0, 0, ("a1", "b2")[place]
        rows = slice(120 * place, 120 * (place + 1))
        self._task = SimpleNamespace(
            model=MODEL,
            learning_rate=0.1,
            train_data=lambda: (X[rows], (NOISY[rows] + self.shift) % 10),
            test_data=lambda: (TEST_X[test], (TEST_Y[test] + follows * self.shift) % 10),
            reload_every_s=0.5,
        )
        self._swarm, self._folder, self._train = swarm, folder, PACE | train
        self.start()

    def start(self):
        self.starts += 1
        task = replace(task_in_memory(self._task), is_embedded=True)
        learner = build_learner(task, swarm="default", seed=0)
        arguments = self._swarm, self._folder, self.name, learner, self.starts
        self.node = start(*arguments, train=self._train)

    def accuracy(self, weights=None, **options):
        weights = self.node.result(**options).weights if weights is None else weights
        found = MODEL.outputs(self.node.layout.views(weights), TEST_X).argmax(1)
        return np.mean(found == (TEST_Y + self.shift) % 10)

    def accuracy_of_mean(self):
        return self.accuracy(self.node.keeper.present())


async def peak_of(device, seconds):
    found = []
    for _ in range(2 * seconds):
        await asyncio.sleep(0.5)
        found.append(device.accuracy_of_mean())
    return max(found)


@pytest.mark.slow
@virtual
async def test_an_overfitting_swarm_serves_its_best_and_rests_also_after_a_restart(
    swarm, tmp_path, monkeypatch
):
    monkeypatch.setattr("p2pfl.core.update.rest.QUIET_S", 4.0)
    slow = {"steps_max": 20, "evaluate_every_s": 1.0}
    large, small = Device(swarm, tmp_path, 0, **slow), Device(swarm, tmp_path, 1, slice(8), **slow)
    peak = await peak_of(large, 35)
    for device in (large, small):
        assert device.accuracy() > peak - 0.03 > device.accuracy_of_mean() + 0.03
        told = gossiped_fields(device.node)
        assert (told["serves"], told["scored_model"], told["state"]) == ("best", "best", "resting")
    assert "overfits" in describe(large.node)["warnings"][0]
    served = large.accuracy()
    await swarm.stop("a1")
    assert list_models(tmp_path / "a1").default == "best"
    large.start()
    for _ in range(3):
        assert large.accuracy() == served
        await asyncio.sleep(1)


@pytest.mark.slow
@pytest.mark.parametrize("follows", [True, False])
@virtual
async def test_after_a_drift_the_newest_model_wins_even_on_old_test_data(swarm, tmp_path, follows):
    devices = [Device(swarm, tmp_path, place, follows=follows) for place in range(2)]
    await asyncio.sleep(10)
    assert [device.node.result().name for device in devices] == ["best", "best"]
    for device in devices:
        device.shift = 1
    await asyncio.sleep(1.6)
    assert [device.node.result().name for device in devices] == ["mean", "mean"]
    await asyncio.sleep(10)
    assert min(device.accuracy() for device in devices) > 0.6


@pytest.mark.slow
@virtual
async def test_a_choice_by_private_scores_stays_on_the_device(swarm, tmp_path, monkeypatch):
    for name in ("hides_test_results", "is_private"):
        monkeypatch.setattr(f"p2pfl.config.NodeConfig.{name}", True)
    monkeypatch.setattr("p2pfl.core.update.rest.QUIET_S", 1.0)
    device = Device(swarm, tmp_path, 0)
    peak = await peak_of(device, 16)
    assert device.accuracy(private=True) > peak - 0.03 > device.accuracy()
    status = describe(device.node) | gossiped_fields(device.node)
    assert (status["result"]["model"], status["state"]) == ("latest", "alone")
    assert "best" not in str(status)
    assert "held_out" not in status
    await swarm.stop("a1")
    assert list_models(tmp_path / "a1").default == "latest"


@pytest.mark.parametrize(("rest_s", "rests"), [(120.0, True), (0.0, False)])
def test_overfitting_ends_learning_after_some_patience_unless_rest_is_off(rest_s, rests):
    rest = Rest(rest_s, 0.0)
    for age in (0, 100 + PATIENCE_STEPS - 1):
        rest.on_held_out(is_worse=True, best_age=100, age=age)
        assert rest.quiet_s(60.0) == 0
    rest.on_held_out(is_worse=True, best_age=100, age=100 + PATIENCE_STEPS)
    assert (rest.quiet_s(60.0) > 0, rest.pause_s(60.0) > 0) == (rests, rests)
    rest.wake(60.0)
    rest.on_held_out(is_worse=True, best_age=100, age=5000)
    assert rest.quiet_s(90.0) == 0


@pytest.mark.slow
@virtual
async def test_no_model_becomes_the_best_by_forgetting_a_member_that_is_not_awaited(
    swarm, tmp_path
):
    def device(name, classes):
        rows, tested = np.isin(Y, classes), np.isin(TEST_Y, classes)
        task = SimpleNamespace(
            model=MLP(64, 10),
            learning_rate=0.1,
            train_data=lambda: (X[rows], Y[rows]),
            test_data=lambda: (TEST_X[tested], TEST_Y[tested]),
        )
        task = replace(task_in_memory(task), is_embedded=True)
        learner = build_learner(task, swarm="default", seed=0)
        return start(swarm, tmp_path, name, learner, 1, train=PACE | {"keep_classes": False})

    staying = [device("a1", [0, 1, 2]), device("b2", [3, 4, 5])]
    device("c3", [6, 7, 8, 9])
    await asyncio.sleep(12)
    await swarm.stop("c3")
    await asyncio.sleep(1)
    chosen = [node.keeper.best.provenance.at for node in staying]
    for node in staying:
        node.keeper.shared.contributors.regroup()
    await asyncio.sleep(12)
    assert [len(node.keeper.latest().contributors) for node in staying] == [2, 2]
    assert [node.keeper.best.provenance.at for node in staying] == chosen


@pytest.mark.slow
@virtual
async def test_the_best_model_is_still_chosen_while_under_a_tenth_are_away(swarm, tmp_path):
    def device(place):
        tested = place % 10 != TEST_Y
        task = SimpleNamespace(
            model=MLP(64, 10),
            learning_rate=0.02,
            train_data=lambda: (X[place::11], Y[place::11]),
            test_data=lambda: (TEST_X[tested], TEST_Y[tested]),
        )
        task = replace(task_in_memory(task), is_embedded=True)
        learner = build_learner(task, swarm="default", seed=0)
        pace = {"cycle_min_s": 1.0, "evaluate_every_s": 1.0, "steps_max": 10}
        return start(swarm, tmp_path, f"{place:x}1", learner, 1, train=pace)

    first, *_ = map(device, range(11))
    await asyncio.sleep(15)
    await swarm.stop("a1")
    await asyncio.sleep(3)
    chosen = first.keeper.best.provenance.age
    await asyncio.sleep(10)
    assert len(first.member_record.away) == 1
    assert first.keeper.best.provenance.age > chosen
