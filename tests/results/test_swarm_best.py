"""What a swarm without an end serves while it overfits, and when things change; in virtual time."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.results.listing import model_id
from p2pfl.learning.datasets import digits
from p2pfl.learning.no_data import NoData
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import build_learner
from p2pfl.learning.task.task_loader import task_in_memory
from p2pfl.node.status import describe, gossiped_fields
from p2pfl.storage.kept_models import list_models
from tests.node.swarm import virtual
from tests.results.test_keeper import start

(X, Y), (TEST_X, TEST_Y) = digits().train, digits().test
MODEL = MLP(64, 32, 10)
PACE = {"cycle_min_s": 0.5, "evaluate_every_s": 0.5, "steps_max": 50}
_rng = np.random.default_rng(0)
NOISY = np.where(_rng.random(len(Y)) < 0.3, _rng.integers(10, size=len(Y)), Y)


class Device:
    """Has rows with noisy labels, which all change by `shift`; the test's do if they follow."""

    def __init__(self, swarm, folder, place, test=slice(None), *, follows=True, **options):
        self.shift, self.starts, self.name = 0, 0, ("a1", "b2", "c3")[place]
        self.rows = np.arange(120 * place, 120 * (place + 1))
        self._task = SimpleNamespace(
            model=MODEL,
            learning_rate=0.1,
            train_data=lambda: (X[self.rows], (NOISY[self.rows] + self.shift) % 10),
            test_data=lambda: (TEST_X[test], (TEST_Y[test] + follows * self.shift) % 10),
            reload_every_s=0.5,
        )
        self._swarm, self._folder = swarm, folder
        self._options = {"train": PACE, "seal": True} | options
        self.start()

    def learner(self):
        task = replace(task_in_memory(self._task), is_embedded=True)
        return build_learner(task, swarm="default", seed=0)

    def start(self):
        self.starts += 1
        arguments = self._swarm, self._folder, self.name, self.learner(), self.starts
        self.node = start(*arguments, **self._options)

    @property
    def served(self):
        result = self.node.result(sealed=False)
        return model_id(result.provenance) if result.name == "best" else result.name

    def accuracy(self, weights=None):
        weights = self.node.result(sealed=False).weights if weights is None else weights
        found = MODEL.outputs(self.node.layout.views(weights), TEST_X).argmax(1)
        return np.mean(found == (TEST_Y + self.shift) % 10)

    def accuracy_of_mean(self):
        return self.accuracy(self.node.keeper.present())


class WithoutData(Device):
    def learner(self):
        return NoData(super().learner().layout)


async def overfitted(swarm, folder, **options):
    """Return two devices that serve one best model."""
    devices = [Device(swarm, folder, place, **options) for place in range(2)]
    await asyncio.sleep(12)
    assert devices[0].served == devices[1].served != "mean"
    return devices


async def served_during(seconds, devices):
    found = set()
    for _ in range(4 * seconds):
        await asyncio.sleep(0.25)
        found |= {device.served for device in devices}
    return found


async def peak_of(device, seconds):
    found = []
    for _ in range(2 * seconds):
        await asyncio.sleep(0.5)
        found.append(device.accuracy_of_mean())
    return max(found)


@pytest.mark.extended
@virtual
async def test_an_overfitting_swarm_serves_one_best_model_also_after_a_restart(swarm, tmp_path):
    devices = Device(swarm, tmp_path, 0), Device(swarm, tmp_path, 1, slice(8))
    peak = await peak_of(devices[0], 14)
    for device in devices:
        assert device.accuracy() > peak - 0.03 > device.accuracy_of_mean() + 0.03
        told = gossiped_fields(device.node)
        assert (told["serves"], told["scored_model"]) == ("best", "best")
    best = devices[0].served
    for device in devices:
        await swarm.stop(device.name)
    for device in devices:
        listing = list_models(tmp_path / device.name)
        assert (listing.default, listing.best.id) == ("best", best)
        device.start()
    assert await served_during(4, devices) == {best}


@pytest.mark.extended
@pytest.mark.parametrize("kind", [Device, WithoutData])
@virtual
async def test_a_newcomer_gets_the_best_model_and_the_run_ends_with_it(swarm, tmp_path, kind):
    devices = await overfitted(swarm, tmp_path)
    best, newcomer = devices[0].served, kind(swarm, tmp_path, 2)
    assert await served_during(4, devices) == {best} == {newcomer.served}
    await devices[1].node.sealer.finish()
    await asyncio.sleep(4)
    for device in (*devices, newcomer):
        seal = list_models(tmp_path / device.name).choose().provenance.sealed.seal
        assert (seal.model_id, seal.is_complete) == (best, True)
    assert list_models(tmp_path / "a1").best.id == best


@pytest.mark.extended
@virtual
async def test_one_new_row_and_a_members_absence_change_nothing(swarm, tmp_path):
    devices = await overfitted(swarm, tmp_path)
    best, devices[0].rows = devices[0].served, np.append(devices[0].rows, 500)
    assert await served_during(3, devices) == {best}
    await swarm.stop("b2")
    assert await served_during(3, devices[:1]) == {best}


@pytest.mark.ci_cases("False")
@pytest.mark.slow
@pytest.mark.parametrize("follows", [True, False])
@virtual
async def test_after_a_drift_the_newest_model_wins_even_on_old_test_data(swarm, tmp_path, follows):
    devices = await overfitted(swarm, tmp_path, follows=follows)
    for device in devices:
        device.shift = 1
    await asyncio.sleep(3)
    assert [device.served for device in devices] == ["mean", "mean"]
    await asyncio.sleep(7)
    assert min(device.accuracy() for device in devices) > 0.6
    assert ("no test data stand" in str(describe(devices[0].node)["warnings"])) != follows
    await swarm.stop("a1")
    devices[0].start()
    await asyncio.sleep(4)
    assert min(device.accuracy() for device in devices) > 0.6


@pytest.mark.extended
@virtual
async def test_a_drift_while_the_nodes_are_down_ends_the_choice(swarm, tmp_path):
    devices = await overfitted(swarm, tmp_path, follows=False)
    for device in devices:
        await swarm.stop(device.name)
        device.shift = 1
    for device in devices:
        device.start()
    await asyncio.sleep(8)
    assert min(device.accuracy() for device in devices) > 0.6


@pytest.mark.ci_cases("options1-False")
@pytest.mark.slow
@pytest.mark.parametrize(("options", "serves_best"), [({}, True), ({"seal": False}, False)])
@virtual
async def test_a_member_without_test_data_follows_and_one_that_cannot_is_a_doubt(
    swarm, tmp_path, options, serves_best
):
    devices = Device(swarm, tmp_path, 0), Device(swarm, tmp_path, 1, slice(0), **options)
    await asyncio.sleep(12)
    assert devices[0].served == devices[1].served
    assert (devices[0].served != "mean") == serves_best


@pytest.mark.slow
@virtual
async def test_each_run_that_ends_with_the_same_best_model_keeps_its_result(swarm, tmp_path):
    devices = await overfitted(swarm, tmp_path)
    best = devices[0].served
    await devices[0].node.sealer.finish()
    await asyncio.sleep(8)
    for device in devices:
        device._options["stop"] = {"next_run": True}
        device.start()
    await asyncio.sleep(4)
    await devices[0].node.sealer.finish()
    await asyncio.sleep(4)
    results = list_models(tmp_path / "a1").results()
    ends = {name: (one.id, one.provenance.sealed.is_final) for name, one in results.items()}
    assert ends == {"run-1": (best, True), "run-2": (best, True)}


@pytest.mark.extended
@virtual
async def test_a_newcomer_with_untested_classes_ends_the_choice_also_once_it_has_left(
    swarm, tmp_path
):
    class OfClasses(Device):
        def learner(self):
            is_new = self.name == "c3"
            self.rows = np.flatnonzero((np.maximum(Y, NOISY) >= 7) == is_new)
            self.rows = self.rows[Y[self.rows] >= 7] if is_new else self.rows
            self.rows = self.rows[self.name == "b2" :: 2][:100]
            return super().learner()

    devices = [OfClasses(swarm, tmp_path, place, TEST_Y < 7) for place in range(2)]
    await asyncio.sleep(12)
    assert devices[0].served == devices[1].served != "mean"
    OfClasses(swarm, tmp_path, 2, TEST_Y < 7)
    await asyncio.sleep(5)
    assert [device.served for device in devices] == ["mean", "mean"]
    await swarm.stop("c3")
    assert await served_during(6, devices) <= {"mean", "shared"}


@virtual
async def test_a_swarm_that_still_learns_sends_nothing_for_its_best(swarm, tmp_path):
    slow = {"train": PACE | {"steps_max": 2}}
    devices = [Device(swarm, tmp_path, place, **slow) for place in range(2)]
    await asyncio.sleep(8)
    for device in devices:
        assert device.node.keeper.best.provenance is not None
        assert "best" not in gossiped_fields(device.node)
        assert device.node.sealer.sealing.ledger.own.offer is None


@pytest.mark.extended
@virtual
async def test_private_scores_choose_nothing(swarm, tmp_path, monkeypatch):
    for name in ("hides_test_results", "is_private"):
        monkeypatch.setattr(f"p2pfl.config.NodeConfig.{name}", True)
    device = Device(swarm, tmp_path, 0)
    assert await served_during(10, [device]) == {"latest"}
    assert "best" not in str(describe(device.node) | gossiped_fields(device.node))
    await swarm.stop("a1")
    assert list_models(tmp_path / "a1").default == "latest"


@pytest.mark.extended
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


@pytest.mark.extended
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
