"""A corrected layer trains with other statistics, while its parameters and copies stay plain."""

import copy
import pickle  # noqa: TID251 (as torch.save does with a whole model)

import numpy as np
import pytest
import torch
from torch import nn
from torch.fx.experimental.proxy_tensor import make_fx
from torch.utils.checkpoint import checkpoint

from p2pfl.learning.pytorch.corrected_norms import CorrectedNorms
from p2pfl.updates.rules.local.norm_correction import NormCorrection

X = torch.tensor([[1.0, 10], [3, 30]]).repeat(500, 1)
CORRECTION = np.float32([[1, -1], [0.5, 2], [4, 0.25], [0, 0]])
CORRECTED = torch.tensor([[0.5, -3], [1.5, 1]])


class WithActivation(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x).relu()


def corrected(layer):
    norms = CorrectedNorms([layer])
    norms.correct_by(CORRECTION)
    norms.apply()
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
    assert type(copy.deepcopy(layer).running_mean) is torch.Tensor
    assert type(layer.state_dict()["running_mean"]) is torch.Tensor
    assert set(vars(layer)) == names
    norms.remove()
    assert (type(layer.running_mean), vars(layer.running_mean)) == (torch.Tensor, {})


def test_a_clone_by_attributes_is_corrected_and_uses_its_own_parameters():
    corrected(layer := nn.BatchNorm1d(2))
    clone = object.__new__(type(layer))
    clone.__dict__ = vars(layer) | {"_parameters": {"weight": 2 * layer.weight, "bias": None}}
    assert_near(clone(X), 2 * CORRECTED)


@pytest.mark.parametrize("momentum", [0.01, 0.1, 1, None])
def test_plain_layers_are_measured_without_what_else_writes_their_statistics(momentum):
    norms = CorrectedNorms([layer := nn.BatchNorm1d(2, momentum=momentum)])
    for _ in range(2):
        layer(7 * X)
        norms.apply()
        layer(X), layer(X)
        norms.remove()
    norms.apply()
    layer(7 * X)
    with norms.meter.confined():
        layer(X)
    layer(7 * X)
    assert type(layer.running_mean) is torch.Tensor
    assert norms.take_statistics() == pytest.approx(np.array([[2, 20], [1, 10]]), rel=0.01)


@pytest.mark.parametrize("seed", range(8))
def test_running_statistics_are_the_pooled_ones_and_compute_what_was_trained(seed):
    rng, sites, channels = np.random.default_rng(seed), 2 + seed % 3, 60
    unit, shares = 10 ** rng.uniform(-3, 4, channels), rng.dirichlet([3] * sites)
    means = unit * (rng.choice([0, 2000], channels) + rng.permutation(sites)[:, None])
    deviations = unit * rng.choice([0, 0.01, 1, 5], (sites, channels))
    rows = torch.tensor(means[:, None] + deviations[:, None] * np.resize([-1, 1], (128, 1)))
    layers = [nn.BatchNorm1d(channels, momentum=0.5).double() for _ in rows]
    members = [(CorrectedNorms([one]), NormCorrection([channels])) for one in layers]
    for span in range(32):
        sent, trained = [], []
        for (norms, rule), layer, x in zip(members, layers, rows, strict=True):
            norms.apply()
            trained.append(layer(x))
            sent.append(rule.record_own(span, span + 1, norms.take_statistics()))
        for at, (norms, rule) in enumerate(members):
            for peer in set(range(sites)) - {at}:
                rule.compare(peer, sent[peer])
            norms.correct_by(rule.correction(dict(enumerate(shares))))
    mean = shares @ means
    variance = shares @ (deviations**2 + (means - mean) ** 2) + 1e-5
    for layer in layers:
        assert (abs(layer.running_mean.numpy() - mean) < 0.02 * variance**0.5).all()
        assert layer.running_var.numpy() + 1e-5 == pytest.approx(variance, rel=0.03)
        assert torch.allclose(layer.eval()(rows.flatten(0, 1)), torch.cat(trained), atol=0.05)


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
@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_model_that_is_compiled_already_is_compiled_only_once_more(has_checkpoint):
    torch.compiler.reset()
    model = nn.Sequential(nn.BatchNorm1d(2, momentum=1.0))
    forward = (lambda x: checkpoint(model, x, use_reentrant=False)) if has_checkpoint else model
    compiled = torch.compile(forward, backend="aot_eager", fullgraph=True)
    compiled(X)
    norms = corrected(model[0])
    assert_near(compiled(X), CORRECTED)
    norms.remove()
    norms.apply()
    norms.correct_by(CORRECTION * np.float32([[2], [2], [0.25], [1]]))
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


@pytest.mark.slow
def test_compiled_code_can_read_the_running_mean_also_under_a_transform():
    torch.compiler.reset()
    corrected(layer := nn.BatchNorm1d(2, momentum=1.0))
    layer(X)
    layer.eval()

    def read(x):
        mean = layer.running_mean
        (mapped,) = torch.vmap(layer.forward)(x[None])
        return mapped + mean.data - torch.cat([mean])[: mean.shape[0]]

    assert_near(torch.compile(read, backend="aot_eager", fullgraph=True)(X), CORRECTED)


@pytest.mark.slow
def test_dispatch_modes_and_a_compiled_average_accept_the_running_mean():
    corrected(layer := nn.BatchNorm1d(2, momentum=1.0))
    layer(X)
    assert_near(make_fx(layer.eval())(X)(X), CORRECTED)
    average = nn.BatchNorm1d(2).eval()

    def update():
        torch._foreach_copy_(list(average.buffers()), list(layer.buffers()))

    torch.compile(update, backend="aot_eager", fullgraph=True)()
    assert_near(average(X), CORRECTED)


@pytest.mark.slow
def test_a_compiled_model_sees_a_running_mean_that_was_swapped_in():
    corrected(layer := nn.BatchNorm1d(2).eval())
    compiled = torch.compile(lambda x: layer(x), backend="aot_eager", fullgraph=True)
    compiled(X)
    layer.running_mean.data = torch.ones(2)
    assert_near(compiled(X), X[:2] - 1)


def test_a_copy_keeps_the_attributes_of_the_running_mean():
    corrected(layer := nn.BatchNorm1d(2))
    layer.running_mean.is_loaded = True
    for one in copy.deepcopy(layer.running_mean), copy.copy(layer.running_mean):
        assert vars(one) == {"is_loaded": True}
