"""What gives weights their meaning is equal on all nodes, or compared in words."""

import io
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.core.parameters.settings import Kind, compare
from p2pfl.errors import StateError
from p2pfl.learning.pytorch.initial import _FusedUniform, _rounds_once
from p2pfl.learning.pytorch.weights import ModuleWeights
from tests.learning.pytorch.test_learner import X, learner, normalised
from tests.learning.pytorch.test_local import LOCAL


def classifier(labels=("ham", "spam"), scale=1.0, **buffers):
    module = nn.Sequential(nn.Linear(6, 4), nn.Linear(4, 3))
    module.config = SimpleNamespace(id2label=dict(enumerate(labels)))
    module[0].lora_A = None
    module[0].scaling = {"default": scale}
    for name, values in buffers.items():
        module.register_buffer(name, torch.as_tensor(values))
    return module


def verdict(*modules, shared=None):
    both = [ModuleWeights(module, shared) for module in modules]
    assert both[0].layout.digest == both[1].layout.digest
    for weights in both:
        weights.after_training()
    return compare(both[0].settings, both[1].settings)


@pytest.mark.parametrize(
    ("other", "text"),
    [
        ({"labels": ("spam", "ham")}, "order of labels: yours 'ham, spam', theirs 'spam, ham'"),
        ({"scale": 8.0}, "adapter scale (alpha / r): yours '1', theirs '8'"),
    ],
)
def test_labels_and_scale_are_compared_between_nodes_and_with_the_checkpoint(other, text):
    found = verdict(classifier(), classifier(**other))
    assert not found.may_mix
    assert text in found.text
    with pytest.raises(StateError, match="the checkpoint was trained with another"):
        ModuleWeights(classifier(**other)).restore(ModuleWeights(classifier()).state())


def test_labels_say_nothing_of_a_private_head_or_as_placeholders():
    assert verdict(classifier(), classifier(["LABEL_0", "LABEL_1"])).may_mix
    assert verdict(classifier(), classifier("ab"), shared=lambda name: name < "1").may_mix


@pytest.mark.parametrize(
    "draw",
    [
        lambda rng: rng.normal(size=(8, 8)),
        lambda rng: rng.random((64, 128), np.float32),
        lambda rng: rng.choice([-1, 0, 1], (16, 16)),
        lambda rng: rng.permutation(64),
    ],
)
def test_a_random_buffer_is_compared_up_to_rounding(draw):
    one, other = (torch.tensor(draw(np.random.default_rng(seed))) for seed in (1, 2))
    found = verdict(classifier(B=one), classifier(B=other))
    assert not found.may_mix
    assert found.text.startswith("other values in 'B'")
    assert verdict(classifier(B=one), classifier(B=one.bfloat16().to(one))).may_mix
    assert verdict(classifier(B=one), classifier(B=other), shared=lambda n: n != "B").may_mix


def test_a_nodes_own_statistics_are_not_compared_and_a_vector_or_mask_is_only_reported():
    one, other = np.random.default_rng(0).normal(size=(2, 64))
    assert ModuleWeights(classifier(mean=one)).settings == ModuleWeights(classifier()).settings
    found = verdict(classifier(phase=one), classifier(phase=other))
    assert found.may_mix
    assert "'phase'" in found.text
    found = verdict(*(classifier(mask=values.reshape(8, 8) > 0) for values in (one, other)))
    assert found.may_mix
    assert "'mask'" in found.text


def test_a_random_buffer_that_training_changes_keeps_nodes_apart_only_until_then():
    modules = [classifier(queue=torch.randn(8, 999)) for _ in range(2)]
    ours, theirs = (ModuleWeights(module) for module in modules)
    found = compare(ours.settings, theirs.settings)
    assert (found.may_mix, found.text) == (False, "")
    modules[0].queue.data[-1] += 9
    ours.after_training()
    assert compare(ours.settings, theirs.settings).may_mix


def test_a_private_node_tells_nothing_that_may_come_from_its_data():
    settings = ModuleWeights(classifier(B=torch.randn(8, 8))).settings
    assert [one.kind for one in settings.without_data.items] == [Kind.OPTION]


@pytest.fixture
def global_numpy():
    before = np.random.get_bit_generator()
    np.random.set_bit_generator(np.random.MT19937())
    yield np.random.mtrand._rand
    np.random.set_bit_generator(before)


def test_numpys_global_generator_draws_alike_on_all_nodes_and_keeps_a_tasks_seed(global_numpy):
    drawn = []

    def model():
        drawn.append(global_numpy.rand())
        return normalised()

    after = [(learner(model), global_numpy.rand())[1] for _ in range(2)]
    assert drawn[0] == drawn[1]
    assert after[0] != after[1]
    global_numpy.seed(5)
    learner(model)
    assert drawn[2] == np.random.RandomState(5).rand()


@pytest.mark.skipif(not _rounds_once(), reason="needs a processor with fused multiply-add")
def test_portable_uniform_values_are_those_of_common_processors():
    torch.manual_seed(1)
    native = nn.Linear(48, 40).state_dict()
    torch.manual_seed(1)
    with _FusedUniform():
        portable = nn.Linear(48, 40).state_dict()
    torch.testing.assert_close(portable, native, rtol=0, atol=0)


def frozen_backbone():
    module = normalised()
    module[:3].requires_grad_(False)
    for parameter in module[:3].parameters():
        nn.init.constant_(parameter, 0.125)
    return module


@pytest.mark.parametrize(
    ("shared", "is_held"),
    [(None, True), (lambda n: n.startswith("3."), True), (lambda n: not n.startswith("1."), False)],
)
def test_a_loop_keeps_a_frozen_backbones_statistics_while_it_is_joined(shared, is_held, tmp_path):
    module = frozen_backbone()
    with p2pfl.join("frozen", module, shared=shared, state_dir=tmp_path, **LOCAL):
        module.train()(X)
        assert module[1].running_mean.any() != is_held
        module[1].requires_grad_(True)
        module.train()(X)
        assert module[1].running_mean.any()
    assert not module[1]._forward_pre_hooks


def test_the_norms_of_a_mean_teacher_go_on_measuring():
    module = frozen_backbone()
    weights = ModuleWeights(module, keeps_modes=False)
    weights.hold()
    torch.save(module, io.BytesIO())
    module(X)
    assert not module[1].running_mean.any()
    module[1].weight.data.mul_(0.99)
    weights.state()
    module(X)
    assert module[1].running_mean.any()


def test_a_frozen_backbone_has_the_digest_of_release_0_2_and_other_statistics_are_reported():
    modules = frozen_backbone(), frozen_backbone()
    modules[1](X + 3)
    both = [ModuleWeights(module, keeps_modes=False) for module in modules]
    assert {weights.layout.digest for weights in both} == {"b8fde34abd6eb1ae"}
    for weights in both:
        weights.after_training()
    assert "statistics of frozen layers" in compare(both[0].settings, both[1].settings).text
