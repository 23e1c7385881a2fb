"""Trainers, backbones and exports on an accelerator."""

import threading
import warnings
from unittest.mock import patch

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.build import running
from p2pfl.learning.task import find_task
from p2pfl.products.media import named
from tests.accelerator.gpu import IS_REAL, NAME
from tests.accelerator.test_tasks import accelerated
from tests.learning.pytorch.test_learner import delta, learner
from tests.loop.rounds import RATE, loop
from tests.loop.test_rounds import NORTH, Slope
from tests.loop.test_rounds_trainers import fit_lightning, fit_transformers
from tests.loop.test_swarm import LOCAL
from tests.products.media.tiny import noise_png, tiny_image_model, tiny_text_model
from tests.test_models import export, exported, run, tiny_gpt

TASK = """
import torch

def train_data():
    y = torch.arange(30) % 3
    return torch.eye(3)[y], y

def model():
    frozen = torch.nn.Linear(3, 8).requires_grad_(False)
    return torch.nn.Sequential(frozen, torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 3))

test_data = train_data
optimizer = "adamw"
"""


def test_a_real_node_trains_a_task_file_resumes_and_is_exported(device, tmp_path, monkeypatch):
    def building(*arguments, prepare=running.prepare, **options):
        # each of the two starts may get another thread of asyncio's pool
        with patch.object(threading.current_thread(), "_name", "builder"):
            return prepare(*arguments, **options)

    monkeypatch.setattr(running, "prepare", building)
    (path := tmp_path / "task.py").write_text(TASK)
    with device.counting() as usage:
        shown = run(path, tmp_path / "state", 2)
    assert IS_REAL or usage.threads == {"builder", "p2pfl-device_0"}
    task = find_task(str(path), allow_code=True)
    x, y = task.test_data()
    outputs = exported(task, tmp_path / "state")(x)
    assert torch.nn.functional.cross_entropy(outputs, y).item() == pytest.approx(shown.loss, 1e-5)


def test_a_language_model_skips_a_batch_whose_only_label_is_shifted_out():
    pytest.importorskip("transformers", reason="transformers is not installed")
    data = {"input_ids": [[2, 3, 4], [5, 6, 7]], "labels": [[2, 3, 4], [5, -100, -100]]}
    task = {"model": lambda: tiny_gpt().eval(), "data": lambda: data, "batch_size": 1}
    np.testing.assert_allclose(delta(accelerated(**task), 2), delta(learner(**task), 2), atol=1e-5)


def test_a_loops_language_model_is_exported_as_a_pretrained_one(tmp_path):
    pytest.importorskip("transformers", reason="transformers is not installed")
    model, tokens = tiny_gpt().to(NAME), torch.arange(2, 8, device=NAME)[None]
    model.transformer.h.requires_grad_(False)
    optimizer = torch.optim.Adam(model.parameters())
    options = {"members": 1, "steps": 1, "state_dir": tmp_path / "state", **LOCAL}
    with p2pfl.join("export", model, optimizer, **options) as swarm:
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        swarm.step()
    export(tmp_path / "state", tmp_path / "out", "--pretrained")
    loaded = type(model).from_pretrained(tmp_path / "out")
    torch.testing.assert_close(loaded.state_dict(), model.cpu().state_dict())


def with_transformers(folder, monkeypatch):
    pytest.importorskip("transformers", reason="transformers is not installed")
    monkeypatch.setenv("ACCELERATE_TORCH_DEVICE", NAME)
    return lambda: fit_transformers(folder, use_cpu=False)


def with_lightning(folder, _):
    warnings.filterwarnings("ignore", module="lightning")
    lightning = pytest.importorskip("lightning.pytorch", reason="lightning is not installed")

    class Accelerator(lightning.accelerators.CPUAccelerator):
        def setup_device(self, device):
            assert device.type == NAME

    strategy = lightning.strategies.SingleDeviceStrategy(NAME, Accelerator())
    return lambda: fit_lightning(folder, strategy=strategy)


@pytest.mark.parametrize("trainer", [with_transformers, with_lightning])
def test_a_trainer_goes_in_rounds_with_a_cpu(trainer, loops, device, tmp_path, monkeypatch):
    fit = trainer(tmp_path, monkeypatch)
    with device.counting() as usage:
        (model, _), peer = loops.together(a=fit, b=loop(NORTH, model=Slope))
    assert IS_REAL or usage.bytes_down > model.ballast.nbytes
    assert model.w.tolist() == peer.model.w.tolist() == pytest.approx([20 * RATE] * 2, rel=0.02)
    receipt = next(one for one in peer.seal.receipts if one.name == "a")
    assert receipt.loss == pytest.approx(-model.w[0].item())


@pytest.mark.parametrize("kind", ["text", "image"])
def test_a_backbone_embeds_as_on_the_cpu_to_which_it_falls_back(kind, device, tmp_path, caplog):
    def embedded():
        found = backbone.texts(["a", "b a"]) if kind == "text" else backbone.images([noise_png(0)])
        return found.vectors

    folder = (tiny_text_model if kind == "text" else tiny_image_model)(tmp_path / kind)
    backbone = named(kind, str(folder))
    on_device = embedded()
    assert "on the CPU" not in caplog.text
    device.missing = ["native_layer_norm"]
    np.testing.assert_allclose(on_device, embedded(), atol=1e-5)
    assert IS_REAL or "embedding on the CPU" in caplog.text
