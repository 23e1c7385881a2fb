"""Kept models: the disk budget, the thinning history, and the commands that use them."""

import asyncio
import json
from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest

from p2pfl.core.generations import age_of, generation_of, steps_of
from p2pfl.core.parameters import Entry, Layout
from p2pfl.core.results.provenance import Provenance, Sealed
from p2pfl.core.results.score import Score
from p2pfl.errors import StateError
from p2pfl.node.training.kept_models import KeptModels
from p2pfl.ports import Checkpoint
from p2pfl.saved_models import read_model
from p2pfl.storage import state_files
from p2pfl.storage.checkpoint_file import Checkpoints
from p2pfl.storage.identity import StateDir
from p2pfl.storage.kept_models import ModelDirectory, choose_model, list_models
from tests.cli.commands import json_output, output, refusal
from tests.platforms import needs_posix

LAYOUT = Layout((Entry("w", (1000,)),))
BOTH = {"a" * 32: "anna", "b" * 32: "ben\x1b[2J"}


class Disk:
    def __init__(self, path, budget_bytes=None):
        self.now = 0.0
        self.checkpoints = Checkpoints(path, LAYOUT, swarm="s", node="a" * 32, incarnation=1)
        self.models = KeptModels(
            ModelDirectory(path, self.checkpoints), budget_bytes, lambda: self.now
        )

    def add(self, reason, age, accuracy=None, apart=0, score=None):
        self.now = float(steps_of(age) + 1000 * generation_of(age))
        score = score if accuracy is None else Score(accuracy, 1.0, 100)
        provenance = Provenance(self.now, age, BOTH, apart, score)
        saved = Checkpoint(
            np.full(1000, age, np.float32), None, None, age, age, 1, provenance=provenance
        )
        if reason == "latest":
            self.checkpoints.save(saved)
        else:
            self.models.keep(saved, reason)


@pytest.fixture
def state(tmp_path):
    disk = Disk(tmp_path)
    disk.add("history", 100, 0.5)
    disk.add("best", 200, 0.8)
    disk.add("best", 300, 0.97)
    disk.add("shared", 400, 0.9)
    disk.add("latest", 500, 0.6, apart=100)
    return tmp_path


def test_history_thins_out_within_the_budget_and_spares_the_shared_and_the_best(tmp_path):
    disk = Disk(tmp_path, 40_000)
    disk.add("best", 1, 0.9)
    disk.add("shared", 2)
    for age in range(10, 1010, 10):
        disk.add("history", age, apart=age)
        assert sum(file.stat().st_size for file in (tmp_path / "models").iterdir()) <= 40_000
    *history, shared, best = (model.provenance.age for model in list_models(tmp_path).models)
    assert (history[0], history[-1], shared, best) == (1000, 10, 2, 1)
    gaps = [later - earlier for later, earlier in pairwise(history)]
    assert gaps[0] <= 20
    assert gaps[-1] >= 300


def test_time_passes_after_a_clock_was_ahead_and_models_show_the_true_date(tmp_path):
    Disk(tmp_path).add("history", 2_100_000_000)
    disk = Disk(tmp_path)
    disk.now = 1.8e9
    before = disk.models.now()
    disk.now += 3600
    provenance = Provenance(disk.models.now(), 1, clock_at=disk.models.today())
    assert provenance.at - before == pytest.approx(3600)
    weights = np.zeros(1000, np.float32)
    disk.checkpoints.save(Checkpoint(weights, None, None, 1, 1, 1, provenance=provenance))
    listed = output("models", tmp_path)
    assert listed.index("2027-01") < listed.index("2036-07")
    output("export", tmp_path, tmp_path / "out.safetensors")
    assert b'"trained_at":"2027-01' in (tmp_path / "out.safetensors").read_bytes()


def test_a_budget_too_small_for_one_model_is_said_once(tmp_path, caplog):
    disk = Disk(tmp_path, 1000)
    disk.add("shared", 1)
    disk.add("best", 2, 0.9)
    assert not list_models(tmp_path).models
    assert caplog.text.count("only the latest model is kept: one takes 4") == 1


def test_a_clock_that_was_set_back_does_not_change_the_order(state):
    assert Disk(state).models.now() > 500


def test_models_lists_time_score_and_contributors(state):
    text = output("models", state)
    _, latest, shared, best, earlier, summary = text.splitlines()
    assert "accuracy 0.600" in latest
    assert "then 100 steps without some of them" in latest
    assert (shared.split()[1], best.split()[1], "anna, ben" in earlier) == ("shared", "best", True)
    assert "export takes 'shared'" in summary
    assert "\x1b" not in text
    listed = json_output("models", state)
    assert [model["age"] for model in listed["models"]] == [500, 400, 300, 100]
    assert listed["models"][1]["contributors"] == BOTH


@pytest.mark.parametrize(
    ("choice", "age"), [(None, 400), ("latest", 500), ("BEST", 300), ("id", 100)]
)
def test_export_takes_the_chosen_model_with_its_provenance(state, choice, age):
    choice = list_models(state).models[-1].id if choice == "id" else choice
    text = output("export", state, state / "out.npz", *(("--model", choice) if choice else ()))
    with np.load(state / "out.npz") as arrays:
        about = json.loads(str(arrays["__metadata__"]))
        assert arrays["w"][0] == age == int(about["age"])
    assert json.loads(about["contributors"]) == BOTH
    assert about["trained_at"].startswith("1970-01-01T00:0")
    assert f"accuracy {json.loads(about['score'])['accuracy']:.3f}" in text
    assert ("--model best has accuracy 0.970" in text) == (choice is None)


def test_mistakes_get_one_sentence_and_change_nothing(state):
    assert "has no model '../x': give sealed, mean, latest" in refusal("restore", state, "../x")
    assert "there is no state directory" in refusal("models", state / "none")
    assert "own checkpoints" in refusal("export", state, state / "models" / "x.safetensors")
    with StateDir.open(state, swarm="s", layout=LAYOUT):
        assert "stop it, restore, and start it again" in refusal("restore", state, "best")
    path = list_models(state).shared.path
    path.write_bytes(path.read_bytes()[:-1] + b"\1")
    assert "is damaged" in refusal("export", state, state / "out.npz")
    assert choose_model(state, "latest").saved.age == 500


def test_restore_can_be_undone(state):
    undo = output("restore", state, "best").splitlines()[-1].split()[-1]
    assert choose_model(state).saved.weights[0] == 300
    output("restore", state, undo)
    assert Disk(state).checkpoints.load().weights[0] == 500


def test_a_peer_that_has_taken_over_a_restored_model_does_not_export_the_replaced_one(state):
    Disk(state).add("latest", age_of(1, 300), 0.95, apart=100)
    assert list_models(state).default == "latest"


def test_restore_doubts_a_best_model_that_0_14_may_have_chosen_anew(state):
    assert "may be spoilt" not in output("restore", state, "best")
    disk = Disk(state)
    disk.add("best", 600, 0.6)
    disk.add("latest", 700, 0.59)
    said = output("restore", state, "best")
    assert "not known to be of the same rows" in said
    assert "may be spoilt: a loop, and p2pfl up to 0.14, choose it anew" in said


@pytest.mark.parametrize(("loss", "is_doubted"), [(5.12, True), (5.5, False)])
def test_restore_does_not_doubt_a_best_model_with_a_clearly_lower_loss(state, loss, is_doubted):
    disk = Disk(state)
    disk.add("best", 600, score=Score(0.128, 5.1, 673, test_set=1.0, error=0.08))
    disk.add("latest", 700, score=Score(0.122, loss, 673, test_set=1.0, error=0.08))
    assert ("may be spoilt" in output("restore", state, "best")) == is_doubted


@pytest.mark.parametrize(
    ("age", "warns"), [(0, True), (1, False), (age_of(1, 1), True), (age_of(1, 2), False)]
)
def test_an_untrained_model_is_exported_only_by_name(tmp_path, age, warns):
    Disk(tmp_path).add("latest", age)
    out = tmp_path / "model.npz"
    if warns:
        assert "this model is untrained" in refusal("export", tmp_path, out)
        assert not out.exists()
    said = output("export", tmp_path, out, "--quiet", *["--model", "latest"] * warns)
    assert said.startswith("warning: this model is untrained") == warns


@needs_posix
def test_an_export_is_private_also_where_it_replaces_a_public_file(state, tmp_path):
    (out := tmp_path / "model.npz").touch(0o644)
    output("export", state, out, "--overwrite")
    assert out.stat().st_mode & 0o777 == 0o600


def test_an_export_fails_if_the_running_node_does_not_answer(tmp_path, monkeypatch):
    monkeypatch.setattr(state_files, "_SILENT_S", 0.0)
    monkeypatch.setattr(state_files, "is_in_use", lambda _: True)
    disk, out = Disk(tmp_path), tmp_path / "model.npz"
    disk.add("latest", 100)
    output("export", tmp_path, tmp_path / "of-an-ended-node.npz")
    disk.checkpoints.save(replace(choose_model(tmp_path).saved, is_last=False))
    assert "does not answer" in refusal("export", tmp_path, out)
    output("export", tmp_path, out, "--model", list_models(tmp_path).latest.id)


def test_restore_mends_a_damaged_checkpoint(state):
    (state / "checkpoint.safetensors").write_bytes(b"broken")
    output("restore", state, "shared")
    assert Disk(state).checkpoints.load().weights[0] == 400


def test_task_and_data_plan_carry_a_format_and_open_without_one(tmp_path):
    (tmp_path / "task.json").write_text('{"task": "digits"}')
    (tmp_path / "data-plan.json").write_text("[123, 4000000000]")
    assert state_files.load_task(tmp_path) == {"task": "digits"}
    plan = state_files.load_plan(tmp_path, "1GB/month")
    state_files.save_task(tmp_path, '{"task": "wine"}')
    with pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(state_files.keep_plan(tmp_path, plan), 0.01))
    assert state_files.load_task(tmp_path) == {"task": "wine"}
    assert state_files.load_plan(tmp_path, "1GB/month").used == 123
    for file in tmp_path.glob("*.json"):
        file.write_text(file.read_text().replace('"format": 1', '"format": 2'))
    with pytest.raises(StateError, match="has format 2"):
        state_files.load_task(tmp_path)
    with pytest.raises(StateError, match="has format 2"):
        state_files.load_plan(tmp_path, "1GB/month")


def test_a_model_that_windows_cannot_delete_yet_is_no_failure_to_keep(tmp_path, monkeypatch):
    def refuse(path, missing_ok=False):
        if path.suffix == ".safetensors":
            raise PermissionError(13, "The file is being used by another process")

    disk = Disk(tmp_path, budget_bytes=12_000)
    with monkeypatch.context() as patched:
        patched.setattr("pathlib.Path.unlink", refuse)
        for age in range(100, 600, 100):
            disk.add("history", age)
    assert len(list_models(tmp_path).models) == 5
    disk.add("history", 600)
    assert len(list_models(tmp_path).models) < 5


def add_sealed(disk, age, model_id, *, is_final=False):
    disk.now = float(age)
    sealed = Sealed(model_id, is_final, "")
    provenance = Provenance(disk.now, age, BOTH, 0, None, sealed)
    weights = np.full(1000, age, np.float32)
    disk.models.keep(Checkpoint(weights, None, None, age, age, 1, provenance=provenance), "sealed")


def test_the_sealed_model_is_the_result_and_an_export_names_it(state, tmp_path):
    add_sealed(Disk(state), 1000, "c" * 12, is_final=True)
    listing = json_output("models", state)
    assert listing["default"] == "sealed"
    assert listing["models"][0]["sealed"] == {
        "model_id": "c" * 12,
        "is_final": True,
        "is_partial": False,
        "shortfall": "",
        "signed_by": {},
    }
    assert f"final model {'c' * 12}" in output("export", state, tmp_path / "m.npz")
    assert read_model(tmp_path / "m.npz").about["model_id"] == "c" * 12
    assert refusal("finish", state).endswith(f"has ended already, with model {'c' * 12}")


def test_the_last_two_sealed_models_stay_whatever_the_budget(tmp_path):
    disk = Disk(tmp_path, budget_bytes=10)
    for age, digit in enumerate("abc", start=1):
        add_sealed(disk, age, digit * 12)
    assert [model.id for model in list_models(tmp_path).models] == ["c" * 12, "b" * 12]


def test_a_seal_gives_way_to_a_swarm_that_has_trained_on_for_a_day_without_sealing(state):
    disk = Disk(state)
    add_sealed(disk, 50_000, "c" * 12)
    disk.add("latest", 60_000)
    assert list_models(state).default == "sealed"
    disk.add("latest", 150_000)
    assert list_models(state).default == "latest"


def test_a_restore_begins_a_generation_that_no_earlier_seal_stands_for(state):
    add_sealed(Disk(state), 1000, "c" * 12, is_final=True)
    generations = []
    for _ in range(7):
        output("restore", state, "sealed")
        listing = json_output("models", state)
        latest = listing["models"][0]
        assert (listing["default"], latest["age"], latest["sealed"]) == ("latest", 1000, None)
        generations.append(latest["generation"])
    assert generations == [1, 2, 3, 4, 5, 6, 7]


def test_finish_needs_a_running_node(state):
    assert refusal("finish", state).startswith(f"no node runs in {state}")


def test_a_seal_gives_way_to_a_shared_model_of_twice_its_steps(state):
    disk = Disk(state)
    add_sealed(disk, 2000, "c" * 12)
    disk.add("latest", 4100)
    assert list_models(state).default == "latest"


def test_replaced_models_outlast_the_history_and_the_last_one_any_budget(tmp_path):
    disk = Disk(tmp_path, 12_000)
    for reason, age in ("replaced", 500), ("history", 600), ("history", 700):
        disk.add(reason, age, apart=1)
    for generation in range(1, 5):
        disk.add("replaced", age_of(generation, 10 - generation), apart=1)
    assert [steps_of(one.provenance.age) for one in list_models(tmp_path).models] == [6, 9, 500]


def test_a_stopped_node_cannot_begin_anew(state):
    assert "start it, and repeat the command" in refusal("restore", state, "initial")


def test_scores_of_unnamed_test_data_are_not_said_to_be_of_other_ones(state):
    disk, named = Disk(state), Score(0.99, 1.0, 100, test_set=5.0)
    provenance = Provenance(450.0, 450, BOTH, 0, named)
    weights = np.zeros(1000, np.float32)
    disk.models.keep(Checkpoint(weights, None, None, 450, 1, 1, provenance=provenance), "best")
    assert "other test data" not in output("models", state)
