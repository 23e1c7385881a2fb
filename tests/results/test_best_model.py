"""The alarm and the best model, while test data change and nodes restart; in virtual time."""

import asyncio
import json
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import build_learner
from p2pfl.learning.task.task_loader import task_in_memory
from p2pfl.node.status import describe
from p2pfl.ports import Evaluation
from p2pfl.storage import provenance_text
from p2pfl.storage.checkpoint_file import read
from p2pfl.storage.kept_models import choose_model, list_models
from tests.cli.commands import json_output, output, p2pfl, refusal
from tests.node.swarm import virtual
from tests.products.tables.made_up import patients
from tests.results.seals.runs import Run
from tests.results.test_keeper import start

pytestmark = pytest.mark.slow

(X, Y), (TEST_X, TEST_Y) = digits().train, digits().test
BRIEF = {"cycle_min_s": 0.5, "evaluate_every_s": 1.0, "steps_max": 25}
NOISE = np.random.default_rng(0).normal(0, TEST_X.std(), TEST_X.shape).astype(np.float32)


class Device:
    """Has labels that can go wrong, and test rows that are a function of the time."""

    def __init__(self, swarm, folder, name="a1", test=lambda now: rows(slice(200)), **options):
        self.test, self.is_wrong, self.directory = test, False, folder / name
        self._arguments, self._starts = (swarm, folder, name), 0
        self._options = {"train": BRIEF} | options

    def task(self):
        return {"model": MLP(64, 10), "train_data": lambda: (X, (Y + self.is_wrong) % 10)}

    def start(self):
        clock = asyncio.get_running_loop().time
        names = {"test_data": lambda: self.test(clock()), "reload_every_s": 1} | self.task()
        task = replace(task_in_memory(SimpleNamespace(**names)), is_embedded=True)
        self._starts += 1
        self.learner = build_learner(task, swarm="default", seed=self._arguments[0].seed)
        self.node = start(*self._arguments, self.learner, self._starts, **self._options)
        return self

    async def stop(self):
        await self._arguments[0].stop(self._arguments[2])

    @property
    def alarms(self):
        return self._arguments[0].details(self._arguments[2], "score-fell")

    @property
    def has_fallen(self):
        return describe(self.node)["score_fell"] == 1

    async def spoil(self, after_s=10):
        await asyncio.sleep(after_s)
        assert not self.alarms
        self.is_wrong = True
        await asyncio.sleep(14)

    def accuracy(self, choice="best"):
        found = choose_model(self.directory, choice)
        outputs = MLP(64, 10).outputs(found.layout.views(found.saved.weights), TEST_X)
        return np.mean(outputs.argmax(1) == TEST_Y)


def rows(which, noise=0.0):
    return (TEST_X + noise * NOISE)[which], TEST_Y[which]


def sliding(now, size=60):
    return rows((5 * int(now) + np.arange(size)) % len(TEST_Y))


@pytest.mark.parametrize("test", [lambda now: rows(slice(100 + int(now))), sliding])
@virtual
async def test_rows_that_keep_arriving_neither_silence_the_alarm_nor_spoil_the_best(
    swarm, tmp_path, test
):
    device = Device(swarm, tmp_path, test=test).start()
    await device.spoil()
    assert device.has_fallen
    await device.stop()
    assert len(device.alarms) == 1
    said = json_output("restore", device.directory, "best")
    assert (said["scores_are_comparable"], said["warnings"]) == (True, [])
    assert said["score"]["accuracy"] > 0.9 > 0.2 > said["replaced_score"]["accuracy"]
    assert device.accuracy("latest") > 0.9


@pytest.mark.extended
@pytest.mark.parametrize("later", [rows(slice(200)), rows(slice(200, None), noise=1.0)])
@virtual
async def test_a_fall_outlasts_a_restart_and_ends_with_a_restore(swarm, tmp_path, later):
    device = Device(swarm, tmp_path).start()
    await device.spoil()
    await device.stop()
    device.test = lambda now: later
    assert device.start().has_fallen
    await asyncio.sleep(10)
    assert device.has_fallen
    await device.stop()
    assert list_models(device.directory).best.provenance.score.samples == len(later[1])
    assert "both are of the same rows" in output("restore", device.directory, "best")
    device.is_wrong = False
    device.start()
    await asyncio.sleep(10)
    assert (device.has_fallen, len(device.alarms)) == (False, 1)
    assert device.accuracy() > 0.9


@pytest.mark.extended
@pytest.mark.parametrize("is_of_0_14", [False, True])
@virtual
async def test_a_fall_that_begins_at_a_restart_with_other_rows_is_noticed(
    swarm, tmp_path, is_of_0_14
):
    device = Device(swarm, tmp_path).start()
    await asyncio.sleep(10)
    await device.stop()
    for path in device.directory.rglob("*.safetensors") if is_of_0_14 else ():
        found = read(path)
        old = json.loads(found.about[provenance_text.KEY])
        del old["baseline"], old["score"]["test_set"]
        provenance = provenance_text.decode({provenance_text.KEY: json.dumps(old)})
        with path.open("wb") as file:
            kept_as = {key: text for key, text in found.about.items() if key == "kept_as"}
            found.write_as(file, replace(found.saved, provenance=provenance), kept_as)
    device.test, device.is_wrong = sliding, True
    device.start()
    await asyncio.sleep(14)
    assert device.has_fallen
    assert device.accuracy() > 0.9


@pytest.mark.extended
@pytest.mark.parametrize("restarts", [False, True])
@virtual
async def test_harder_rows_are_no_fall_but_a_later_one_on_them_is(swarm, tmp_path, restarts):
    device = Device(swarm, tmp_path).start()
    await asyncio.sleep(10)
    device.test = lambda now: rows(slice(200), noise=1.5)
    if restarts:
        await device.stop()
        device.start()
    await asyncio.sleep(14)
    assert describe(device.node)["accuracy"] < 0.8
    await device.spoil(after_s=0)
    assert device.has_fallen


@pytest.mark.extended
@virtual
async def test_a_spoilt_model_that_wins_on_a_few_rows_does_not_become_the_best(swarm, tmp_path):
    device = Device(swarm, tmp_path).start()
    await device.spoil()
    usual, device.test = device.test, lambda now: (TEST_X[:3], (TEST_Y[:3] + 1) % 10)
    await asyncio.sleep(10)
    assert describe(device.node)["accuracy"] > device.node.keeper.best.provenance.score.accuracy
    device.test = usual
    await asyncio.sleep(14)
    assert device.has_fallen
    await device.stop()
    assert device.accuracy() > 0.9


@virtual
async def test_test_labels_that_follow_a_change_of_the_truth_end_the_alarm(swarm, tmp_path):
    device = Device(swarm, tmp_path).start()
    await device.spoil()
    device.test = lambda now: (TEST_X[:200], (TEST_Y[:200] + 1) % 10)
    await asyncio.sleep(10)
    assert not device.has_fallen
    await device.stop()
    assert (
        device.accuracy() < 0.1 < 0.9 < list_models(device.directory).best.provenance.score.accuracy
    )


@pytest.mark.extended
@virtual
async def test_a_start_without_test_data_has_no_alarm_and_loses_nothing(swarm, tmp_path):
    device = Device(swarm, tmp_path).start()
    await device.spoil()
    await device.stop()
    device.test = lambda now: rows(slice(0))
    device.start()
    await asyncio.sleep(3)
    assert not device.has_fallen
    await device.stop()
    device.test = sliding
    device.start()
    await asyncio.sleep(5)
    assert device.has_fallen
    assert device.accuracy() > 0.9


@virtual
async def test_a_fall_on_private_rows_outlasts_a_restart_only_in_the_log(
    swarm, tmp_path, caplog, monkeypatch
):
    monkeypatch.setattr("p2pfl.config.NodeConfig.hides_test_results", True)
    device = Device(swarm, tmp_path, test=sliding).start()
    await device.spoil()
    await device.stop()
    device.start()
    await asyncio.sleep(2)
    assert "before the restart, the accuracy has fallen" in caplog.text
    assert (describe(device.node)["warnings"], device.alarms) == ([], [])
    await device.stop()
    output("export", device.directory, tmp_path / "out.safetensors")
    assert b"accuracy" not in (tmp_path / "out.safetensors").read_bytes()
    assert "picked by this node's private" in refusal("restore", device.directory, "best")
    assert "restore an earlier one instead" in output("restore", device.directory, "latest")


@pytest.mark.extended
@virtual
async def test_a_fall_on_private_rows_is_not_published_after_a_change_to_public_ones(
    swarm, tmp_path, monkeypatch
):
    monkeypatch.setattr("p2pfl.config.NodeConfig.hides_test_results", True)
    device = Device(swarm, tmp_path).start()
    await device.spoil()
    private = device.node.keeper.best.warnings["score-fell"]
    await device.stop()
    monkeypatch.setattr("p2pfl.config.NodeConfig.hides_test_results", False)
    device.start()
    await asyncio.sleep(0.1)
    assert private not in describe(device.node)["warnings"]
    await device.stop()


@pytest.mark.extended
@virtual
async def test_a_fall_on_public_rows_outlasts_a_restart_though_private_ones_chose_the_best(
    swarm, tmp_path, monkeypatch
):
    monkeypatch.setattr("p2pfl.config.NodeConfig.hides_test_results", True)
    device = Device(swarm, tmp_path).start()
    await asyncio.sleep(45)
    await device.stop()
    monkeypatch.setattr("p2pfl.config.NodeConfig.hides_test_results", False)
    await device.start().spoil(after_s=0)
    assert device.has_fallen
    assert device.node.keeper.best.provenance.score.is_private
    await device.stop()
    device.start()
    await asyncio.sleep(3)
    assert device.has_fallen
    await device.stop()


@virtual
async def test_a_damaged_best_model_is_chosen_anew(swarm, tmp_path, caplog):
    device = Device(swarm, tmp_path).start()
    await asyncio.sleep(3)
    await device.stop()
    path = list_models(device.directory).best.path
    path.write_bytes(path.read_bytes()[:-1] + b"\1")
    device.start()
    await asyncio.sleep(3)
    assert caplog.text.count("the best model is lost") == 1
    assert list_models(device.directory).best.path != path
    assert device.accuracy() > 0.7


@virtual
async def test_restoring_a_later_model_than_the_best_gets_a_warning(swarm, tmp_path):
    device = Device(swarm, tmp_path, test=sliding).start()
    await device.spoil()
    await device.stop()
    later = next(one for one in list_models(device.directory).models if one.reason == "history")
    lines = output("models", device.directory).splitlines()
    assert [" *" in line for line in lines if later.id in line or " best " in line] == [True, False]
    said = p2pfl("restore", device.directory, later.id)
    assert "so do not compare them" in said.stdout
    assert "may be spoilt: it is later than model 'best'" in said.stderr
    assert "may be spoilt" not in output("restore", device.directory, "best")


@pytest.mark.extended
@virtual
async def test_peers_tell_of_a_restored_model_and_warn_again_if_its_cause_remains(
    swarm, tmp_path, caplog
):
    first, away = (Device(swarm, tmp_path, name).start() for name in ("a1", "b2"))
    bad = Device(swarm, tmp_path, "c3", train=BRIEF | {"steps_max": 75}).start()
    await bad.spoil()
    await asyncio.sleep(4)
    assert first.has_fallen
    for device in (first, away):
        await device.stop()
    output("restore", first.directory, "best")
    first.start()
    await asyncio.sleep(18)
    assert (first.has_fallen, len(first.alarms)) == (True, 2)
    for device in (first, bad):
        await device.stop()
    output("restore", first.directory, "best")
    for device in (first, away):
        device.start()
    await asyncio.sleep(10)
    assert not first.has_fallen
    assert not away.has_fallen
    assert [len(swarm.details(name, "restored")) for name in ("a1", "b2", "c3")] == [0, 1, 1]
    assert "took over the model that a member has restored" in caplog.text
    await away.stop()
    assert away.accuracy(None) > 0.9


@virtual
async def test_a_loop_keeps_its_best_while_its_rows_grow_a_little_at_a_time(swarm, tmp_path):
    device = Device(swarm, tmp_path, train=BRIEF | {"evaluate_every_s": 1000}).start()
    keeper = device.node.keeper

    def report(accuracy, samples):
        keeper.on_evaluation("latest", Evaluation(1.0, accuracy, samples), 1, keeper.present().copy)

    await asyncio.sleep(1)
    for second in range(20):
        report(0.99 if second < 5 else 0.5, 200 + 5 * second)
        await asyncio.sleep(1)
    assert (device.has_fallen, keeper.best.provenance.score.accuracy) == (True, 0.99)
    report(0.4, 1000)
    assert (device.has_fallen, keeper.best.provenance.score.accuracy) == (False, 0.4)


class Regression(Device):
    """Its quantity is so small that even a useless model has a loss far below 0.05."""

    def task(self):
        torch = pytest.importorskip("torch")
        return {
            "model": lambda: torch.nn.Linear(4, 1),
            "train_data": lambda: quantities(0, 200, -1 if self.is_wrong else 1),
            "loss": torch.nn.functional.mse_loss,
            "learning_rate": 0.05,
        }


def quantities(first, count, sign=1, noise=0.1):
    rng = np.random.default_rng(1)
    x, error = rng.normal(size=(1000, 4)), rng.normal(0, noise, (1000, 1))
    y = 0.01 * (sign * x[:, :1] + error)
    return x[first:][:count].astype(np.float32), y[first:][:count].astype(np.float32)


@pytest.mark.extended
@virtual
async def test_a_regression_warns_of_wrong_targets_but_not_of_noisier_rows(swarm, tmp_path):
    def test(now):
        return quantities(300 + 5 * int(now), 100, noise=0.1 if now < 8 else 1.0)

    device = Regression(swarm, tmp_path, test=test, train=BRIEF | {"steps_max": 5}).start()
    await device.spoil(after_s=20)
    assert "the test loss has risen" in device.alarms[0]
    await device.stop()
    said = json_output("restore", device.directory, "best")
    assert said["scores_are_comparable"]
    assert said["score"]["loss"] < said["replaced_score"]["loss"] / 3


class PrivateHead(Device):
    def task(self):
        nn = pytest.importorskip("torch").nn
        return super().task() | {
            "model": lambda: nn.Sequential(nn.Linear(64, 24), nn.Linear(24, 10)),
            "shared": lambda name: name.startswith("0."),
            "learning_rate": 0.2,
        }


@virtual
async def test_the_best_is_scored_with_its_own_private_layers_and_on_a_dataset_that_changes_unseen(
    swarm, tmp_path
):
    data = pytest.importorskip("torch.utils.data")
    held = list(rows(slice(100)))

    class Rows(data.Dataset):
        def __len__(self):
            return 100

        def __getitem__(self, at):
            return held[0][at], held[1][at]

    device = PrivateHead(swarm, tmp_path, test=lambda now: Rows(), train=BRIEF | {"steps_max": 10})
    device.start()
    await asyncio.sleep(8)
    held[:] = rows(slice(100), noise=1.5)
    await device.spoil(after_s=14)
    assert device.has_fallen
    assert describe(device.node)["own_accuracy"] < 0.3
    assert 0.5 < device.node.keeper.best.provenance.score.accuracy < 0.85


def test_a_table_that_grows_keeps_its_alarm_and_its_best(tmp_path):
    run = Run(tmp_path, train={"cycle_min_s": 0.25, "evaluate_every_s": 0.5, "steps_max": 20})
    other = {"ill": "well", "well": "ill"}
    wrong = [row | {"state": other[row["state"]]} for row in patients(1500, 1)]
    east, large = run.site("east", rows=patients(300)), run.site("large", rows=wrong)

    async def script():
        run.start(east)
        await asyncio.sleep(6)
        run.start(large)
        for more in range(1, 8):
            run.write(east, patients(300 + 10 * more))
            await asyncio.sleep(3)
        return describe(east.node), east.node.keeper.best.provenance.score

    status, best = run.play(script)
    assert status["score_fell"] == 1
    assert best.accuracy > 0.85 > 0.6 > status["accuracy"]


class SomeClasses(Device):
    def __init__(self, swarm, folder, name, classes):
        super().__init__(swarm, folder, name, lambda now: rows(np.isin(TEST_Y, classes)))
        self.own = np.isin(Y, classes)

    def task(self):
        return {"model": MLP(64, 10), "train_data": lambda: (X[self.own], Y[self.own])}


@virtual
async def test_the_best_is_a_model_of_all_though_a_lone_one_scores_higher_here(swarm, tmp_path):
    first = SomeClasses(swarm, tmp_path, "a1", [1, 3, 8, 9]).start()
    await asyncio.sleep(6)
    second = SomeClasses(swarm, tmp_path, "b2", [0, 2, 4, 5, 6, 7]).start()
    await asyncio.sleep(3)
    await first.stop()
    assert "had learnt from all its members" in output("restore", first.directory, "best")
    output("restore", first.directory, list_models(first.directory).models[1].id)
    first.start()
    await asyncio.sleep(16)
    await second.stop()
    await asyncio.sleep(8)
    await first.stop()
    assert not list_models(first.directory).best.provenance.has_drifted
    assert first.accuracy() > 0.75
