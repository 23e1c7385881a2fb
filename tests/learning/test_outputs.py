"""Models that compute differently from equal weights are told apart, and equal ones never are."""

import copy
import json
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from sklearn.neural_network import MLPClassifier
from torch import nn

import p2pfl
from p2pfl.core.parameters.settings import SETTINGS_MAX, Kind, Settings, compare
from p2pfl.errors import StateError
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.outputs import generated, saved_settings
from p2pfl.learning.pytorch.weights import ModuleWeights
from p2pfl.learning.task import Task, build_learner
from p2pfl.storage.checkpoint_file import newest


def rows(*shape, seed=0, tokens=False):
    rng = np.random.default_rng(seed)
    x = rng.integers(9, size=(24, *shape)) if tokens else rng.normal(size=(24, *shape))
    return (x if tokens else x.astype(np.float32)), np.arange(24) % 3


def learner(model, data=None, swarm="swarm", **options):
    data = data or rows(6)
    task = Task(name="t", model=model, train_data=lambda: data, test_data=lambda: data, **options)
    return build_learner(task, swarm=swarm, seed=0)


def outputs(made):
    return [one for one in made.settings.items if one.kind is Kind.OUTPUTS]


def dense(activation=nn.ReLU, classes=3):
    return nn.Sequential(nn.Linear(6, 16), activation(), nn.Linear(16, classes))


def convolutional(activation=nn.ReLU):
    layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), activation(), nn.Dropout(), nn.Flatten()
    return nn.Sequential(*layers, nn.Linear(4 * 10 * 10, 3))


class Tokens(nn.Module):
    """Takes any length, and two inputs, which its first layer does not tell."""

    def __init__(self, activation=nn.ReLU):
        super().__init__()
        self.embedding = nn.Embedding(9, 6)
        self.recurrent = nn.GRU(6, 6, batch_first=True)
        self.head = dense(activation)

    def forward(self, tokens, mask):
        return self.head((self.recurrent(self.embedding(tokens))[0] * mask[..., None]).mean(1))


def sentences(length, seed=0):
    tokens, labels = rows(length, seed=seed, tokens=True)
    return {"tokens": tokens, "mask": tokens > 0, "labels": labels}


class Leaky(MLP):
    def outputs(self, weights, x):
        hidden = x @ weights["weight1"] + weights["bias1"]
        return np.maximum(hidden, 0.2 * hidden) @ weights["weight2"] + weights["bias2"]


PAIRS = {
    "tanh": (dense, lambda: dense(nn.Tanh), None),
    "gelu": (dense, lambda: dense(nn.GELU), None),
    "softmax": (dense, lambda: dense().append(nn.Softmax(1)), None),
    "images": (convolutional, lambda: convolutional(nn.Tanh), rows(1, 12, 12)),
    "tokens": (Tokens, lambda: Tokens(nn.Tanh), sentences(5)),
    "numpy": (lambda: MLP(6, 16, 3), lambda: Leaky(6, 16, 3), None),
    "scikit-learn": (MLPClassifier, lambda: MLPClassifier(activation="tanh"), None),
}


@pytest.mark.slow
@pytest.mark.parametrize(("one", "other", "data"), PAIRS.values(), ids=PAIRS)
def test_models_of_one_layout_that_compute_differently_do_not_mix(one, other, data, caplog):
    ours, same, theirs = (learner(model, data) for model in (one, one, other))
    assert ours.layout.digest == theirs.layout.digest
    assert ours.settings == same.settings
    for told in (theirs.settings, theirs.settings.without_data):
        verdict = compare(ours.settings, Settings.decode(told.encoded))
        assert not verdict.may_mix
        assert verdict.text.startswith("other outputs from equal weights")
    same.restore(ours.state())
    assert not caplog.text
    with pytest.raises(StateError, match="the model has changed since the checkpoint"):
        theirs.restore(ours.state())


def test_the_activations_are_named():
    verdict = compare(learner(lambda: dense(nn.Tanh)).settings, learner(dense).settings)
    assert "(yours has Tanh, theirs ReLU)" in verdict.text


class Function(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


@pytest.mark.parametrize(
    ("other", "options"),
    [
        (lambda: dense(lambda: Function(lambda x: x * torch.special.ndtr(x))), {}),
        (lambda: dense(lambda: nn.GELU("tanh")), {}),
        (lambda: dense(nn.GELU).double(), {}),
        (lambda: dense(nn.GELU), {"precision": "bfloat16", "swarm": "with other first weights"}),
    ],
)
def test_spelling_rounding_and_precision_make_no_difference(other, options):
    (ours,) = outputs(learner(lambda: dense(nn.GELU)))
    (theirs,) = outputs(learner(other, **options))
    assert ours.name == theirs.name
    assert ours.agrees(theirs)


def test_what_is_generated_is_the_same_on_every_machine_and_in_every_release():
    assert (generated("x", (3,)) * 256).tolist() == [201, -27, 139]
    (found,) = outputs(learner(dense))
    assert found.name == "ef60c4e7"
    assert found.sketch == pytest.approx((-0.664, 1.013, -0.765, 2.393), abs=0.002)


def standardising(data, keep):
    mean = keep(data[0].mean(0))
    module = nn.Sequential(Function(lambda x: x - torch.as_tensor(mean)), *dense())
    module.register_buffer("scale", torch.tensor(data[0].std(0)))
    module.register_forward_pre_hook(lambda layer, inputs: inputs[0] / layer.scale)
    return module


@dataclass
class Centred:
    mean: np.ndarray
    inner = MLP(6, 16, 3)
    layout, initial, gradient = inner.layout, inner.initial, inner.gradient

    def outputs(self, weights, x):
        return self.inner.outputs(weights, x - self.mean)


@pytest.mark.parametrize(
    "site",
    [
        lambda n: learner(lambda: standardising(rows(6, seed=n), torch.tensor), rows(6, seed=n)),
        lambda n: learner(lambda: standardising(rows(6, seed=n), np.array), rows(6, seed=n)),
        lambda n: learner(lambda: Centred(rows(6, seed=n)[0].mean(0)), rows(6, seed=n)),
        lambda n: learner(Tokens, sentences(n, seed=n)),
        lambda n: learner(lambda: dense(classes=n), shared=lambda name: name.startswith("0.")),
    ],
    ids=["tensors", "arrays", "numpy", "lengths", "own head"],
)
def test_nothing_of_a_sites_rows_shows_in_the_outputs(site):
    one, other = outputs(site(5)), outputs(site(11))
    assert one == other != []


def test_the_body_below_a_private_head_is_compared():
    ours = learner(dense, shared=lambda name: name.startswith("0."))
    theirs = learner(lambda: dense(nn.Tanh, 7), shared=lambda name: name.startswith("0."))
    assert not compare(ours.settings, theirs.settings).may_mix


@pytest.mark.parametrize(
    "function", [lambda x: x + torch.randn_like(x), lambda x: torch.sin(1e5 * x)]
)
def test_a_model_that_draws_or_amplifies_rounding_is_not_compared(function):
    assert outputs(learner(lambda: dense(lambda: Function(function)))) == []


def test_a_loops_model_is_compared_with_a_task_files_and_stays_as_it_was():
    module = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), *dense())
    task = learner(lambda: copy.deepcopy(module))
    before = copy.deepcopy(module.state_dict())
    random = torch.get_rng_state()
    weights = ModuleWeights(module, keeps_modes=False)
    with torch.autocast("cpu"):
        weights.compare_outputs()
    weights.after_training()
    assert outputs(weights) == outputs(task) != []
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)
    assert module.training
    assert torch.equal(random, torch.get_rng_state())


def test_the_outputs_take_no_place_of_the_settings_that_release_0_3_reads():
    module = dense()
    for number in range(SETTINGS_MAX):
        module.register_buffer(f"draw{number}", torch.randn(8, 8))
    encoded = learner(lambda: module).settings.encoded
    assert [item[0] for item in json.loads(encoded)["items"]] == [*["draw"] * 16, "outputs"]
    assert Settings.decode(encoded).items[-1].kind is Kind.OUTPUTS


def test_joined_loops_are_compared(tmp_path):
    options = {"bind": "127.0.0.1", "mdns": False, "quiet": True, "state_dir": tmp_path}
    with p2pfl.join("outputs", dense(nn.Tanh), **options):
        pass
    told = saved_settings(newest(tmp_path).saved.learner)
    assert not compare(learner(dense).settings, told).may_mix
