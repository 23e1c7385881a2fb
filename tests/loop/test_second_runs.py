"""A script that is run again in its state directory: with other settings, or after a crash."""

import copy
from contextlib import suppress

import pytest
import torch
from torch import nn

from p2pfl.errors import StateError
from tests.cli.commands import json_output, output
from tests.loop.programs import join

pytestmark = pytest.mark.slow
EPOCHS, BATCHES = 4, 5


@pytest.fixture
def script(tmp_path):
    """Returns its model, which counts the steps that it has had."""

    def run(*, width=4, seed=0, accuracy=0.5, loads=None, after_epoch=None, **options):
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(3, width), nn.LayerNorm(width), nn.Linear(width, 1))
        model.register_buffer("steps", torch.tensor(0))
        if loads:
            model.load_state_dict(loads)
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        local = {"bind": "127.0.0.1", "mdns": False, "state_dir": tmp_path}
        with join(model, optimizer, **local, **options) as swarm:
            for epoch in swarm.epochs(EPOCHS, range(BATCHES)):
                for _ in epoch:
                    optimizer.zero_grad()
                    (model(torch.ones(3)) - 3).square().backward()
                    optimizer.step()
                    model.steps += 1
                    swarm.step()
                swarm.report(accuracy=accuracy, test_rows=10)
                if after_epoch:
                    after_epoch(int(epoch), model)
        return model

    return run


def began(state_dir):
    descent = json_output("report", state_dir)["descent"]
    return descent["has_begun_anew"], descent["continuing"]


def fails_after_two(epoch, model):
    if epoch == 1:
        raise MemoryError


def test_the_report_says_what_each_run_began_from_also_after_a_crash(script, tmp_path):
    def restarted(**options):
        with suppress(MemoryError):
            script(after_epoch=fails_after_two, **options)
        script(resume=True)
        return began(tmp_path)

    assert restarted() == (True, [])
    assert restarted(resume=True) == (False, ["any"])
    said = output("report", tmp_path, "--out", tmp_path / "second.html")
    assert "Run 2 began from a model that this swarm had trained before" in said
    assert restarted(resume=False) == (True, [])
    output("report", tmp_path, "--out", tmp_path / "third.html")
    assert "goes on from the model" not in (tmp_path / "third.html").read_text("utf-8")


@pytest.mark.extended
def test_the_best_model_is_that_of_the_present_experiment(script, tmp_path):
    def listed():
        return json_output("models", tmp_path)["models"]

    def best():
        return next(model for model in listed() if "best" in model["names"])

    script(accuracy=0.9)
    first = best()
    for seed, accuracy in (0, 0.8), (1, 0.7), (1, 0.6):
        script(seed=seed, accuracy=accuracy, resume=False)
        assert best()["score"]["accuracy"] == accuracy
    script(seed=1, accuracy=0.5, resume=True)
    assert best()["score"]["accuracy"] == 0.6
    assert first["id"] in [model["id"] for model in listed()]


@pytest.mark.extended
def test_a_model_of_another_width_begins_anew_and_the_earlier_one_is_kept(script, tmp_path):
    script()
    earlier = json_output("report", tmp_path)["model_id"]
    with pytest.raises(StateError, match=r"start anew with join\(resume=False\); to keep"):
        script(width=6, resume=True)
    assert script(width=6).steps == EPOCHS * BATCHES
    assert json_output("export", tmp_path, tmp_path / "wide.npz")["parameters"] == 43
    assert json_output("report", tmp_path / "earlier-1")["model_id"] == earlier
    with pytest.raises(StateError, match="do not fit"):
        script(resume=True)


def test_an_older_checkpoint_of_the_script_loses_no_epoch_of_an_unfinished_run(script):
    saved = {}

    def saves_once_and_fails(epoch, model):
        if epoch == 0:
            saved.update(copy.deepcopy(model.state_dict()))
        if epoch == 2:
            raise MemoryError

    with suppress(MemoryError):
        script(after_epoch=saves_once_and_fails)
    with pytest.raises(StateError, match="a run that has not ended"):
        script(loads=saved)
    assert script(loads=saved, resume=True).steps == EPOCHS * BATCHES
