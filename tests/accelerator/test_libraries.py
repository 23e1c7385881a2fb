"""Trainers, backbones and exports on an accelerator."""

import warnings

import numpy as np
import pytest
import torch

from p2pfl.learning.task import find_task
from p2pfl.media import named
from tests.accelerator.standin import NAME
from tests.loop.lockstep import RATE, loop
from tests.loop.test_lockstep import NORTH, Slope
from tests.loop.test_lockstep_trainers import fit_lightning, fit_transformers
from tests.media.tiny import noise_png, tiny_image_model, tiny_text_model
from tests.test_models import exported, run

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


def test_a_real_node_trains_a_task_file_resumes_and_is_exported(device, tmp_path):
    (path := tmp_path / "task.py").write_text(TASK)
    with device.counting() as usage:
        shown = run(path, tmp_path / "state", 2)
    assert len(usage.threads) == 2, "one builds the model, one trains"
    task = find_task(str(path), allow_code=True)
    x, y = task.test_data()
    outputs = exported(task, tmp_path / "state")(x)
    assert torch.nn.functional.cross_entropy(outputs, y).item() == pytest.approx(shown.loss, 1e-5)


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
def test_a_trainer_keeps_lockstep_with_a_cpu(trainer, loops, device, tmp_path, monkeypatch):
    fit = trainer(tmp_path, monkeypatch)
    with device.counting() as usage:
        (model, _), peer = loops.together(a=fit, b=loop(NORTH, model=Slope))
    assert usage.bytes_down > model.ballast.nbytes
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
    accelerated = embedded()
    assert "on the CPU" not in caplog.text
    device.missing = ["native_layer_norm"]
    np.testing.assert_allclose(accelerated, embedded(), atol=1e-5)
    assert "embedding on the CPU" in caplog.text
