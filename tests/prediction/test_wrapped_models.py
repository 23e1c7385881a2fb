"""An export has the keys of the user's own module, whatever has wrapped it for training."""

from types import SimpleNamespace

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError
from p2pfl.storage.export import export
from tests.prediction.test_task_model import X, train

torch = pytest.importorskip("torch", reason="torch is missing")
nn = torch.nn
pytestmark = pytest.mark.slow


def own():
    """It has tied weights, statistics, and a layer with the name of a wrapper's attribute."""
    model = nn.Sequential(nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)), nn.Linear(3, 3))
    model.add_module("module", nn.Linear(3, 3))
    model.module.weight = model[1].weight
    return model


def with_wrapped_body():
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import offload_wrapper

    model = own()
    model[0] = offload_wrapper(nn.DataParallel(model[0]))
    return model


def in_fabric():
    fabric = pytest.importorskip("lightning.fabric", reason="lightning is missing")
    return fabric.Fabric(accelerator="cpu", devices=1).setup_module(with_wrapped_body())


def task_of(model):
    data = X, X.argmax(1)
    return SimpleNamespace(model=model, train_data=data, test_data=data, device="cpu")


@pytest.mark.parametrize("wrapped", [with_wrapped_body, in_fabric])
async def test_the_plain_and_the_wrapped_model_load_what_was_trained(wrapped, tmp_path):
    from safetensors.torch import load_file

    state, file = tmp_path / "state", tmp_path / "model.safetensors"
    expected = (await train(task_of(wrapped), state)).predict(X)
    export(state, file)
    (plain := own().eval()).load_state_dict(load_file(file))
    np.testing.assert_allclose(plain(torch.tensor(X)).detach(), expected, atol=1e-5)
    for path, model in (file, own), (file, wrapped), (state, own), (state, wrapped):
        outputs = p2pfl.load(path, task=task_of(model)).predict(X)
        np.testing.assert_allclose(outputs, expected, atol=1e-5)
    with pytest.raises(ConfigError, match="has further weights"):
        p2pfl.load(file, task=task_of(lambda: own()[:1]))


def test_a_model_in_fsdp_is_refused_in_a_single_process_too(monkeypatch):
    from p2pfl.learning.pytorch.weights import check_parameters

    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 1)
    check_parameters(own())
    sharded = type("FSDPModule", (nn.Linear,), {})(3, 3)
    sharded.weight.__tensor_flatten__ = None  # a DTensor has it, like a quantized one
    with pytest.raises(ConfigError, match="one process needs no FSDP"):
        check_parameters(sharded)
