"""A corrected layer trains with other statistics, while its parameters and copies stay plain."""

import copy
import pickle  # noqa: TID251 (as torch.save does with a whole model)
from collections import OrderedDict
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.jit._script import script  # both are public up to torch 2.15
from torch.jit._trace import trace
from torch.utils.checkpoint import checkpoint

from p2pfl.epochs.rules.local.norm_correction import NormCorrection
from p2pfl.learning.pytorch.corrected_norms import CorrectedNorms

X = torch.tensor([[1.0, 10], [3, 30]]).repeat(500, 1)
CORRECTION = np.float32([[1, -1], [0.5, 2], [4, 0.25], [0, 0]])
CORRECTED = torch.tensor([[0.5, -3], [1.5, 1]])
PLAIN = torch.tensor([[-1.0, -1], [1, 1]])


class WithActivation(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x).relu()


def corrected(layer):
    norms = CorrectedNorms([layer])
    norms.correct_by(CORRECTION)
    norms.apply()
    return norms


def eager(forward):
    return forward


def compiled(forward, fullgraph=True):
    torch.compiler.reset()
    return torch.compile(forward, backend="aot_eager", fullgraph=fullgraph)


BOTH_WAYS = [eager, pytest.param(compiled, marks=pytest.mark.slow)]


def doubled(layer, args, output):
    return 2 * output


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


class Masked(nn.BatchNorm1d):
    def forward(self, x, mask=None):
        y = super().forward(x)
        return y if mask is None else mask * y


def test_a_subclass_may_take_further_arguments():
    norms = corrected(layer := Masked(2))
    assert_near(layer(X), CORRECTED)
    assert_near(layer(X, 2), 2 * CORRECTED)
    assert_near(layer(mask=3, x=X), 3 * CORRECTED)
    norms.take_statistics()
    assert not norms.is_bypassed


@pytest.mark.extended
def test_a_subclass_that_is_kept_out_of_compiled_code_is_corrected():
    @torch.compiler.disable
    class Uncompiled(WithActivation):
        pass

    corrected(layer := Uncompiled(2))
    assert_near(compiled(nn.Sequential(layer), fullgraph=False)(X), CORRECTED.relu())


def test_copies_have_only_the_scripts_hooks_and_so_has_the_layer_afterwards():
    (layer := nn.BatchNorm1d(2)).register_forward_hook(doubled)
    before, norms = pickle.dumps(layer), corrected(layer)
    assert pickle.dumps(layer) == before
    assert_near(copy.deepcopy(layer)(X), 2 * PLAIN)
    assert_near(layer(X), 2 * CORRECTED)
    norms.remove()
    assert (list(layer._forward_hooks.values()), layer._forward_pre_hooks) == ([doubled], {})
    assert not vars(layer._forward_hooks)


def test_the_buffers_stay_plain_tensors():
    corrected(layer := nn.BatchNorm1d(2, momentum=1.0))
    layer(X)
    assert {type(one) for one in layer.buffers()} == {torch.Tensor}
    assert nn.Parameter(layer.running_mean).tolist() == pytest.approx([0, 25], abs=0.01)


@pytest.mark.ci_cases
@pytest.mark.parametrize("prepare", BOTH_WAYS)
def test_a_pass_that_tracks_no_statistics_is_corrected_and_leaves_them_alone(prepare):
    norms = corrected(layer := nn.BatchNorm1d(2))
    layer.track_running_stats = False
    assert_near(prepare(layer)(X), CORRECTED)
    assert (layer.running_mean.tolist(), layer.running_var.tolist()) == ([0, 0], [1, 1])
    assert np.isnan(norms.take_statistics()).all()


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_a_pass_that_fails_leaves_no_mode_behind(error):
    class Failing(nn.BatchNorm1d):
        def forward(self, x):
            raise error

    norms = corrected(layer := Failing(2))
    with pytest.raises(error):
        layer(X)
    if error is KeyboardInterrupt:
        norms.remove()
    assert not torch.overrides.has_torch_function((X,))


def test_a_layer_whose_hooks_were_cleared_within_a_step_runs_plainly_and_is_noticed():
    norms = corrected(layer := nn.BatchNorm1d(2))
    layer._forward_hooks.clear()
    assert_near(layer(X), PLAIN)
    assert not torch.overrides.has_torch_function((X,))
    norms.take_statistics()
    assert norms.is_bypassed


@pytest.mark.parametrize("table", ["_forward_hooks", "_forward_pre_hooks"])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_hooks_that_a_script_has_cleared_are_back_at_the_next_step(table, is_replaced):
    norms = corrected(layer := WithActivation(2))
    if is_replaced:
        setattr(layer, table, OrderedDict())
    getattr(layer, table).clear()
    norms.apply()
    assert_near(layer(X), CORRECTED.relu())
    assert_near(pickle.loads(pickle.dumps(layer))(X), PLAIN.relu())
    norms.remove()
    assert layer._forward_hooks == layer._forward_pre_hooks == {}


@pytest.mark.parametrize("prepare", BOTH_WAYS)
def test_a_global_hook_gets_the_corrected_output_and_keeps_its_result(prepare):
    norms = corrected(layer := nn.BatchNorm1d(2, momentum=0.5))
    with nn.modules.module.register_module_forward_hook(doubled):
        norms.apply()
        assert_near(prepare(lambda x: layer(x))(X), 2 * CORRECTED)
        norms.remove()
    assert layer.running_mean.tolist() == pytest.approx([0, 12.5], abs=0.01)
    assert not nn.modules.module._global_forward_hooks


def test_the_global_hook_of_the_correction_goes_with_the_last_of_the_script():
    with nn.modules.module.register_module_forward_hook(doubled):
        norms = corrected(nn.BatchNorm1d(2))
    norms.apply()
    assert not nn.modules.module._global_forward_hooks


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch's own, after a graph break
@pytest.mark.parametrize("momentum, is_strict", [(0.3, True), (None, False)])
def test_compiled_and_eager_passes_agree(momentum, is_strict):
    found = []
    for prepare in eager, partial(compiled, fullgraph=is_strict):
        (layer := nn.BatchNorm1d(2, momentum=momentum)).register_forward_hook(doubled)
        norms = corrected(layer)
        forward = prepare(layer)
        output = forward(x := X.clone().requires_grad_()) * forward(2 * X + 1)
        output[0].sum().backward()
        statistics = torch.tensor(norms.take_statistics())
        found.append([output, x.grad, layer.weight.grad, statistics, *layer.buffers()])
    torch.testing.assert_close(*found, atol=1e-4, rtol=1e-4)


@pytest.mark.extended
def test_blocks_that_are_compiled_one_by_one_share_their_code():
    blocks = [nn.Sequential(nn.BatchNorm1d(2)) for _ in range(3)]
    for block in blocks:
        corrected(block[0])
    forward = compiled(lambda block: block(X))
    forward(blocks[0])
    with torch.compiler.set_stance("fail_on_recompile"):
        for block in blocks:
            assert_near(forward(block), CORRECTED)


@pytest.mark.extended
def test_compiled_code_can_list_the_buffers_and_swap_them():
    corrected(layer := nn.BatchNorm1d(2, momentum=1.0))

    def forward(x):
        buffers = {name: one.clone() for name, one in layer.named_buffers()}
        return torch.func.functional_call(layer, buffers, (x,)) + len(list(layer.buffers()))

    assert_near(compiled(forward)(X), CORRECTED + 3)
    assert layer.running_mean.tolist() == [0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["compiled subclass", "forward", "torch.func"])
def test_a_pass_that_cannot_be_corrected_runs_plainly_and_is_noticed(way):
    kind = WithActivation if way == "compiled subclass" else nn.BatchNorm1d
    norms = corrected(layer := kind(2))
    layer.track_running_stats = way != "torch.func"
    forward = {
        "compiled subclass": compiled(lambda x: checkpoint(layer, x, use_reentrant=False)),
        "forward": layer.forward,
        "torch.func": lambda x: torch.func.vjp(layer, x)[0],
    }
    assert_near(forward.get(way, layer)(X).relu(), PLAIN.relu())
    norms.take_statistics()
    assert norms.is_bypassed


@pytest.mark.ci_cases
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch's own, after a graph break
@pytest.mark.parametrize("way", BOTH_WAYS)
@pytest.mark.parametrize(("momentum", "share"), [(None, 0.3), (0.01, 0.3), (0.5, 0.5)])
def test_corrected_statistics_follow_at_least_at_the_least_momentum(way, momentum, share):
    layer, whole = nn.BatchNorm1d(2, momentum=momentum), nn.BatchNorm1d(2, momentum=1)
    layer.num_batches_tracked += 1000
    norms = corrected(layer)
    norms.momentum_min = 0.3
    norms.correct_by(CORRECTION)
    corrected(whole)
    # torch itself breaks the graph for a momentum of None
    (layer if way is eager else compiled(layer, fullgraph=momentum is not None))(X), whole(X)
    assert_near(layer.running_mean, share * whole.running_mean)
    assert_near(layer.running_var, 1 + share * (whole.running_var - 1))
    assert layer.momentum == momentum


def test_a_clone_by_attributes_is_corrected_and_uses_its_own_parameters():
    corrected(layer := nn.BatchNorm1d(2))
    clone = object.__new__(type(layer))
    clone.__dict__ = vars(layer) | {"_parameters": {"weight": 2 * layer.weight, "bias": None}}
    assert_near(clone(X), 2 * CORRECTED)
    assert_near(pickle.loads(pickle.dumps(clone))(X), 2 * PLAIN)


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
    assert not layer._forward_hooks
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
    assert_near(trace(model.eval(), X)(X), CORRECTED)
    assert_near(torch.export.export(model, (X,)).module()(X), CORRECTED)
    assert_near(script(model)(X), CORRECTED)
    norms.apply()
    assert_near(model.train()(X), CORRECTED)


@pytest.mark.extended
@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_model_that_is_compiled_already_is_compiled_only_once_more(has_checkpoint):
    torch.compiler.reset()
    model = nn.Sequential(nn.BatchNorm1d(2, momentum=1.0))
    forward = (lambda x: checkpoint(model, x, use_reentrant=False)) if has_checkpoint else model
    compiled = torch.compile(forward, backend="aot_eager", fullgraph=True)
    compiled(X)
    norms = corrected(model[0])
    assert_near(compiled(X), CORRECTED)
    norms.suspend()
    norms.apply()
    norms.correct_by(CORRECTION * np.float32([[2], [2], [0.25], [1]]))
    with torch.compiler.set_stance("fail_on_recompile"):
        assert_near(outputs := compiled(X), 2 * CORRECTED)
    outputs.sum().backward()
    assert_near(model.eval()(X), 2 * CORRECTED)
    assert norms.take_statistics()[0] == pytest.approx([2, 20])
    for undo in norms.suspend, norms.remove:
        undo()
        model.train()
        assert_near(compiled(X), PLAIN)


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
    assert_near(trace(model, X)(X), plain)
    assert_near(torch.export.export(model, (X,)).module()(X), plain)


def test_a_pass_without_values_is_left_alone():
    norms = corrected(layer := nn.BatchNorm1d(2))
    shapes = {name: one.to("meta") for name, one in layer.state_dict().items()}
    assert torch.func.functional_call(layer, shapes, (X.to("meta"),)).shape == X.shape
    assert np.isnan(norms.take_statistics()).all()


class ByKeyword(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(2)

    def forward(self, x):
        return self.norm(input=x)


@pytest.mark.filterwarnings("ignore:.*torch.jit.script.*:FutureWarning")
def test_torchscript_never_sees_the_hooks_whose_types_it_would_refuse():
    model = ByKeyword()
    corrected(model.norm)
    assert torch.allclose(script(model)(X)[:2], PLAIN, atol=1e-3)
    assert torch.allclose(model(X)[:2], CORRECTED, atol=1e-3)


class Scaled(nn.BatchNorm1d):
    def forward(self, x, factor: float = 1.0):
        own = self.running_mean, self.running_var, self.weight, self.bias
        return factor * nn.functional.batch_norm(x, own[0], own[1], own[2], own[3], self.training)


@pytest.mark.filterwarnings("ignore:.*torch.jit.script.*:FutureWarning")
def test_a_subclass_with_further_arguments_can_be_scripted_in_mid_run():
    corrected(layer := Scaled(2))
    assert_near(script(layer)(X, 2.0), 2 * PLAIN)
    assert_near(layer(X, 2.0), 2 * CORRECTED)


@pytest.mark.extended
def test_compiled_code_keeps_the_result_of_a_hook_that_was_put_first():
    layer = nn.BatchNorm1d(2)
    norms = corrected(layer)
    layer.register_forward_hook(lambda _, __, output: 2 * output, prepend=True)
    norms.apply()
    assert torch.allclose(compiled(nn.Sequential(layer))(X)[:2], 2 * CORRECTED, atol=1e-3)
