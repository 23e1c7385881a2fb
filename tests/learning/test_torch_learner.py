"""What only the torch learner does: one flat buffer under any module, statistics, any loss."""

import logging
import math

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.errors import LearnerError, TaskError
from p2pfl.learning.task import Task, build_learner
from p2pfl.learning.torch_learner import (
    accuracy_of,
    check_fit,
    default_loss,
    flatten,
    seeded,
    seeded_model,
)
from tests.learning.test_learner import data, perceptron


def normalised():
    return nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Linear(5, 3))


def learner(model=perceptron, **options):
    given = {"train_data": data, "test_data": data} | options
    return build_learner(Task(name="made-up", model=model, **given), swarm="swarm", seed=2)


def test_parameters_stay_in_the_flat_buffer():
    module = perceptron()
    made = learner(lambda: module, optimizer=lambda p: torch.optim.Adam(p, lr=0.01, fused=True))
    weights = made.initial()
    for _ in range(3):
        update = made.step(weights, 2, np.full_like(weights, 0.01))
        expected = torch.cat([p.detach().ravel() for p in module.parameters()]).numpy()
        weights = weights + update.delta
        np.testing.assert_allclose(weights, expected, atol=1e-6)
        assert np.abs(update.delta).max() > 0
    assert all(parameter.grad is None for parameter in module.parameters())


def test_an_optimizer_that_takes_parameters_out_of_the_buffer_is_named():
    class Leaver(torch.optim.SGD):
        def step(self, closure=None):
            loss = super().step(closure)
            for parameter in self.param_groups[0]["params"]:
                parameter.data = parameter.data.clone()
            return loss

    made = learner(optimizer=lambda p: Leaver(p, lr=0.1))
    with pytest.raises(LearnerError, match=r"Leaver gave '0.weight' new memory"):
        made.step(made.initial(), 1, None)


def test_dropout_is_drawn_from_the_learners_seed():
    def model():
        return nn.Sequential(nn.Dropout(0.5), nn.Linear(6, 3))

    deltas = []
    for noise in (3, 4):
        torch.manual_seed(noise)
        made = learner(model)
        deltas.append(made.step(made.initial(), 4, None).delta)
    np.testing.assert_array_equal(*deltas)


def test_local_statistics_survive_a_step_that_is_not_finite():
    module = normalised()
    made = learner(lambda: module)
    start = made.initial()
    made.step(start, 2, None)
    kept = module[1].running_mean.clone()
    with pytest.raises(LearnerError):
        made.step(np.full_like(start, np.nan), 1, None)
    assert torch.equal(module[1].running_mean, kept)


def test_averaged_statistics_travel_in_the_delta_and_take_no_momentum():
    local, averaged = (learner(normalised, buffers=b) for b in ("local", "average"))
    assert averaged.layout.size == local.layout.size + 10
    start = averaged.initial()
    pushed = averaged.step(start, 1, np.full_like(start, 1e3)).delta
    plain = learner(normalised, buffers="average").step(start, 1, None).delta
    statistics = slice(local.layout.size, None)
    assert np.abs(plain[statistics]).max() > 0
    np.testing.assert_array_equal(pushed[statistics], plain[statistics])
    assert np.abs(pushed - plain)[: local.layout.size].min() > 10


def test_evaluation_changes_no_statistics_and_returns_to_training():
    module = normalised()
    made = learner(lambda: module)
    kept = {name: buffer.clone() for name, buffer in module.named_buffers()}
    made.evaluate(made.initial())
    assert module.training
    for name, buffer in module.named_buffers():
        assert torch.equal(buffer, kept[name]), name


def test_frozen_parameters_do_not_move():
    module = perceptron()
    module[0].requires_grad_(False)
    made = learner(lambda: module, weight_decay=0.1)
    start = made.initial()
    views = made.layout.views(made.step(start, 3, np.ones_like(start)).delta)
    assert not views["0.weight"].any()
    assert views["2.weight"].all()


def test_batch_norm_is_warned_of_once(caplog):
    with caplog.at_level(logging.WARNING):
        made = learner(normalised)
        made.step(made.initial(), 1, None)
        made.initial()
    assert caplog.text.count("GroupNorm") == 1


def test_floating_targets_are_fitted_by_squares_and_have_no_accuracy():
    x, _ = data(200)
    given = x, (x @ np.arange(6, dtype=np.float32)) + 1
    sets = {"train_data": lambda: given, "test_data": lambda: given}
    made = learner(lambda: nn.Linear(6, 1), learning_rate=0.1, **sets)
    weights = made.initial()
    evaluation = made.evaluate(weights + made.step(weights, 200, None).delta)
    assert evaluation.loss < 1e-3
    assert evaluation.accuracy is None


def test_the_users_loss_is_what_is_descended():
    made = learner(loss=lambda outputs, _: outputs.square().mean(), learning_rate=1.0)
    weights = made.initial()
    before = made.evaluate(weights).loss
    assert made.evaluate(weights + made.step(weights, 50, None).delta).loss < before / 10


# --- one flat buffer ----------------------------------------------------------------------------


def test_parameters_are_views_into_the_vector_in_their_order():
    module = normalised()
    values = {name: p.detach().clone() for name, p in module.named_parameters()}
    layout, vector, buffers = flatten(module, "local")
    assert [entry.name for entry in layout.entries] == list(values)
    for name, view in layout.views(vector).items():
        np.testing.assert_array_equal(view, values[name])
    assert len(buffers) == 2
    vector[:] = np.arange(layout.size)
    np.testing.assert_array_equal(module[0].weight.detach().ravel(), np.arange(30))
    with torch.no_grad():
        module[0].bias += 10
    np.testing.assert_array_equal(vector[30:35], np.arange(40, 45))


def test_averaged_buffers_lie_behind_the_parameters_and_integer_ones_stay():
    module = normalised()
    layout, vector, buffers = flatten(module, "average")
    assert [entry.name for entry in layout.entries][-2:] == ["1.running_mean", "1.running_var"]
    assert buffers == []
    module[1](torch.full((4, 5), 5.0))
    np.testing.assert_allclose(layout.views(vector)["1.running_mean"], 0.5)


def test_tied_parameters_are_laid_flat_once():
    module = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))
    module[1].weight = module[0].weight
    layout, vector, _ = flatten(module, "local")
    assert layout.size == 16
    vector[:] = 3
    assert (module[1].weight == 3).all()


def test_other_floating_types_are_cast_to_float32_and_this_is_said(caplog):
    with caplog.at_level(logging.WARNING):
        flatten(module := nn.Linear(2, 2).double(), "local")
    assert module.weight.dtype == torch.float32
    assert "torch.float64 are cast to float32" in caplog.text
    caplog.clear()
    flatten(nn.Linear(2, 2), "local")
    assert caplog.text == ""


@pytest.mark.parametrize(
    ("module", "said"),
    [
        (nn.Sequential(), "Sequential with no parameter to train"),
        (nn.Linear(2, 2).requires_grad_(False), "Linear with no parameter to train"),
        (nn.Linear(2, 2, dtype=torch.complex64), "'weight' has dtype torch.complex64"),
        (nn.Sequential(nn.LazyLinear(3)), r"the shape of '0.weight' is not known yet"),
    ],
)
def test_a_module_that_cannot_be_laid_flat_is_refused(module, said):
    with pytest.raises(TaskError, match=said):
        flatten(module, "local")


def test_drawing_under_a_seed_repeats_itself_and_leaves_torchs_own_chance_alone():
    torch.manual_seed(3)
    expected = torch.rand(4)
    torch.manual_seed(3)
    one, same, other = (seeded_model(lambda: torch.rand(2), seed) for seed in (7, 7, 8))
    assert torch.equal(one, same)
    assert not torch.equal(one, other)
    with pytest.raises(KeyError), seeded(1):
        raise KeyError
    assert torch.equal(torch.rand(4), expected)


# --- outputs, targets and loss ------------------------------------------------------------------

SCORES = torch.zeros(8, 3, requires_grad=True)
CLASSES = torch.zeros(20, dtype=torch.int64)


def test_the_usual_loss_is_cross_entropy_for_classes_and_squares_for_numbers():
    outputs, classes = torch.tensor([[0.0, 1.0], [2.0, 0.0]]), torch.tensor([1, 1])
    assert default_loss(outputs, classes) == nn.functional.cross_entropy(outputs, classes)
    assert default_loss(torch.tensor([[1.0], [2.0]]), torch.tensor([1.0, 4.0])) == 2.0


def test_right_are_the_labels_with_the_largest_score_where_there_are_scores_of_classes():
    outputs = torch.tensor([[0.0, 1.0], [2.0, 0.0], [0.0, 3.0], [1.0, 0.0]])
    assert accuracy_of(outputs, torch.tensor([1, 1, 1, 0])) == 0.75
    pixels = outputs.reshape(2, 2, 2, 1)
    assert 0 <= accuracy_of(pixels, torch.zeros(2, 2, 1, dtype=torch.int64)) <= 1
    for shape, targets in (((4, 1), CLASSES[:4]), ((4,), CLASSES[:4]), ((4, 3), CLASSES[:4, None])):
        assert math.isnan(accuracy_of(torch.zeros(shape), targets))
    assert math.isnan(accuracy_of(torch.zeros(4, 2), torch.zeros(4)))


@pytest.mark.parametrize(
    ("outputs", "y"),
    [
        (SCORES, CLASSES),
        (SCORES[:, :1], torch.zeros(20)),
        (SCORES[:, 0], torch.zeros(20, 1)),
        (SCORES.reshape(4, 3, 2), torch.zeros(20, 2, dtype=torch.int64)),
    ],
)
def test_what_fits_passes(outputs, y):
    check_fit("train_data()", outputs, y, default_loss)


@pytest.mark.parametrize(
    ("outputs", "y", "said"),
    [
        ((SCORES, SCORES), CLASSES, "the model gives tuple, expected one tensor"),
        (SCORES.sum(), CLASSES, r"the model gives Tensor of shape \(\), expected one tensor"),
        (SCORES, CLASSES + 3, r"y has class 3, the model gives 3 outputs: classes must be 0 .. 2"),
        (SCORES, CLASSES[:, None], r"y has classes of shape \(20, 1\), .* shape \(20, 3\)"),
        (SCORES[:, 0], CLASSES, r"outputs of shape \(20,\), expected .* one output per class"),
        (SCORES, torch.zeros(20), r"floating targets of shape \(20,\), .* \(classes are integers"),
    ],
)
def test_what_does_not_fit_the_usual_loss_is_said_with_both_shapes(outputs, y, said):
    with pytest.raises(TaskError, match=r"^train_data\(\): .*" + said):
        check_fit("train_data()", outputs, y, default_loss)


@pytest.mark.parametrize(
    ("loss", "said"),
    [
        (lambda o, t: o.sum(dim=1), r"loss\(\) gives Tensor of shape \(8,\)"),
        (lambda o, t: 1.0, r"loss\(\) gives float, expected a tensor with one number"),
        (lambda o, t: o.detach().sum(), "does not depend on the parameters"),
    ],
)
def test_a_loss_that_cannot_be_descended_is_refused(loss, said):
    with pytest.raises(TaskError, match=said):
        check_fit("train_data()", SCORES, CLASSES, loss)
