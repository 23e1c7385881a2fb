"""A corrected layer trains with other statistics, while its parameters and copies stay plain."""

import copy
import pickle  # noqa: TID251 (as torch.save does with a whole model)

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from p2pfl.learning.pytorch.corrected_norms import CorrectedNorms

X = torch.tensor([[1.0, 10], [3, 30]]).repeat(500, 1)
SHIFT_AND_SCALE = np.float32([[1, -1], [0.5, 2]])
CORRECTED = torch.tensor([[0.5, -3], [1.5, 1]])


class WithActivation(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x).relu()


def corrected(layer):
    norms = CorrectedNorms([layer])
    norms.apply()
    norms.correct_by(SHIFT_AND_SCALE)
    return norms


def assert_near(found, expected):
    assert torch.allclose(found[:2].float(), expected, atol=0.04), found[:2]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
@pytest.mark.parametrize("options", [{"momentum": None}, {"momentum": 1, "affine": False}])
def test_a_plain_layer_with_its_state_computes_what_it_has_trained(dtype, options):
    layer, plain = (nn.BatchNorm1d(2, dtype=dtype, **options) for _ in range(2))
    norms = corrected(layer)
    assert_near(layer(X.to(dtype)), CORRECTED)
    plain.load_state_dict(layer.state_dict())
    assert_near(plain.eval()(X.to(dtype)), CORRECTED)
    assert_near(layer.eval()(X.to(dtype)), CORRECTED)
    assert norms.take_statistics() == pytest.approx(np.array([[2, 20], [1, 10]]), rel=0.01)
    assert np.isnan(norms.take_statistics()).all()


def test_gradients_follow_the_correction_through_autocast_checkpointing_and_two_passes():
    corrected(layer := nn.BatchNorm1d(2))
    with torch.autocast("cpu"):
        first, second = layer(X.bfloat16()), checkpoint(layer, X, use_reentrant=False)
    (first[0] + second[0]).sum().backward()
    assert_near(layer.weight.grad, 2 * CORRECTED[0])
    assert (layer.weight.tolist(), layer.bias.tolist()) == ([1, 1], [0, 0])


def test_a_subclass_keeps_its_own_forward_pass():
    corrected(layer := WithActivation(2))
    assert_near(layer(X), CORRECTED.relu())


def test_copies_are_plain_and_so_is_the_layer_afterwards():
    names = set(vars(layer := nn.BatchNorm1d(2)))
    norms = corrected(layer)
    assert b"p2pfl" not in pickle.dumps(layer)
    assert set(vars(copy.deepcopy(layer))) == names
    assert "forward" not in vars(layer._replicate_for_data_parallel())
    norms.remove()
    assert set(vars(layer)) == names


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_a_script_can_export_its_model_in_mid_run():
    norms = corrected((model := nn.Sequential(nn.BatchNorm1d(2, momentum=1.0)))[0])
    model(X)
    assert_near(torch.jit.trace(model.eval(), X)(X), CORRECTED)
    assert_near(torch.export.export(model, (X,)).module()(X), CORRECTED)
    assert_near(torch.jit.script(model)(X), CORRECTED)
    norms.apply()
    assert_near(model.train()(X), CORRECTED)


@pytest.mark.slow
def test_a_model_that_is_compiled_already_is_compiled_only_once_more():
    torch.compiler.reset()
    model = nn.Sequential(nn.BatchNorm1d(2, momentum=1.0))
    compiled = torch.compile(model, backend="aot_eager", fullgraph=True)
    compiled(X)
    norms = corrected(model[0])
    assert_near(compiled(X), CORRECTED)
    norms.remove()
    norms.apply()
    norms.correct_by(2 * SHIFT_AND_SCALE)
    with torch.compiler.set_stance("fail_on_recompile"):
        assert_near(outputs := compiled(X), 2 * CORRECTED)
    outputs.sum().backward()
    assert_near(model.eval()(X), 2 * CORRECTED)
    assert norms.take_statistics()[0] == pytest.approx([2, 20])


def test_a_variance_beyond_float16_leaves_the_running_one_finite():
    corrected(layer := nn.BatchNorm1d(2).half())
    assert_near(layer(30 * X.half()), CORRECTED)
    assert layer.running_var.isfinite().all()


def test_a_lazy_layer_that_was_loaded_is_corrected():
    (layer := nn.LazyBatchNorm1d()).load_state_dict(nn.BatchNorm1d(2).state_dict())
    layer(X)
    corrected(layer)
    assert_near(layer(X), CORRECTED)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*torch.jit", "ignore::torch.jit.TracerWarning")
def test_transforms_and_exports_in_training_mode_get_the_plain_layer():
    corrected((model := nn.Sequential(nn.BatchNorm1d(2)))[0])
    plain, states = nn.BatchNorm1d(2)(X)[:2], torch.func.stack_module_state([model])
    mapped = torch.vmap(lambda state: torch.func.functional_call(model, state, (X,)))(states)
    assert_near(mapped[0], plain)
    assert_near(torch.jit.trace(model, X)(X), plain)
    assert_near(torch.export.export(model, (X,)).module()(X), plain)
