"""A task with its own loss gets only the scores that mean something for it."""

from collections import namedtuple
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import (
    binary_cross_entropy,
    binary_cross_entropy_with_logits,
    cross_entropy,
    l1_loss,
    mse_loss,
    multi_margin_loss,
    nll_loss,
    normalize,
    one_hot,
    poisson_nll_loss,
)

from p2pfl.errors import TaskError
from p2pfl.learning.task import build_learner
from p2pfl.learning.task.task_loader import task_in_memory
from tests.learning.pytorch.test_learner import delta, learner

RNG = np.random.default_rng(0)


def noise(*shape):
    return torch.tensor(RNG.normal(size=shape), dtype=torch.float32)


LABELS = torch.tensor(RNG.integers(4, size=60))
SCORES = 2 * one_hot(LABELS) + noise(60, 4)
TAGS = torch.tensor(RNG.integers(4, size=(60, 7)))
TAG_SCORES = 2 * one_hot(TAGS) + noise(60, 7, 4)
IS_REAL = torch.arange(7) < torch.tensor(RNG.integers(1, 7, (60, 1)))
NUMBERS = 5 + noise(60)
ESTIMATES = NUMBERS + noise(60) / 2
BINARY = (LABELS == 0).float()
LOGITS = 2 * BINARY - 1 + noise(60)


def identity():
    return nn.PReLU(init=1)


class WithLoss(nn.PReLU):
    def __init__(self, loss, returned=lambda logits: logits):
        super().__init__(init=1)
        self.compute, self.returned = loss, returned

    def forward(self, x, labels):
        logits = super().forward(x)
        return {"loss": self.compute(logits, labels), "logits": self.returned(logits)}


def scored(*columns, model=identity, inner=None, **options):
    """The evaluation of a model whose outputs are the first column; a later one is the same."""
    if inner is not None:
        columns, model = [{"x": columns[0], "labels": columns[1]}], partial(WithLoss, inner)
    data = columns[0] if len(columns) == 1 else torch.utils.data.TensorDataset(*columns)
    made = learner(model, lambda: data, **{"eval_batch_size": 25} | options)
    weights = made.initial()
    first = made.evaluate(weights)
    assert made.evaluate(weights) == first
    return first


def share(is_right):
    return pytest.approx(is_right.float().mean().item())


@pytest.fixture(params=["loss", "step", "inner"])
def own(request):
    """Gives a loss to a task in each way."""
    if request.param != "step":
        return lambda loss: {request.param: loss}
    return lambda loss: {"step": lambda model, batch: loss(model(batch[0]), batch[1])}


def each(outputs, labels):
    return cross_entropy(outputs, labels, reduction="none")


def dice(chances, truth):
    return 1 - (2 * (chances * truth).sum(0) / (chances + truth).sum(0).clamp(min=1e-6)).mean()


def contrastive(outputs, labels):
    similar = (normalize(outputs) @ normalize(outputs).T).log_softmax(1)
    return -similar[labels[:, None] == labels].mean()


CLASSIFIERS = {
    "smoothed": partial(cross_entropy, label_smoothing=0.2, weight=torch.tensor([1.0, 2, 3, 4])),
    "focal": lambda o, y: ((1 - (-each(o, y)).exp()) ** 2 * each(o, y)).mean(),
    "hinge": multi_margin_loss,
    "likelihood": nll_loss,
    "squares": lambda o, y: mse_loss(o, one_hot(y, 4).float()),
    "dice": lambda o, y: dice(o.softmax(1), one_hot(y, 4)),
    "hardest": lambda o, y: each(o, y).topk(len(y) // 2).values.mean(),
    "easiest": lambda o, y: each(o, y).topk(len(y) // 2, largest=False).values.mean(),
    "in place": lambda o, y: cross_entropy(o.div_(2), y),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CLASSIFIERS)
def test_a_classifier_keeps_its_accuracy_however_sure_it_is(name, own, caplog):
    found = scored(200 * SCORES, LABELS, **own(CLASSIFIERS[name]))
    assert found.accuracy == share(SCORES.argmax(1) == LABELS)
    assert not caplog.text


def test_a_site_with_one_class_keeps_its_accuracy():
    found = scored(SCORES, LABELS * 0, loss=cross_entropy, eval_batch_size=1)
    assert found.accuracy == share(SCORES.argmax(1) == 0)


def test_a_student_keeps_its_accuracy_though_it_sees_only_its_teacher():
    found = scored(SCORES, LABELS, step=lambda m, b: cross_entropy(m(b[0]), b[0].softmax(1)))
    assert found.accuracy == share(SCORES.argmax(1) == LABELS)


OTHERS = {
    "embedding": (SCORES, LABELS, contrastive),
    "mean and variance": (SCORES, LABELS, lambda o, y: ((o[:, 0] - y) ** 2 / o[:, 1].exp()).mean()),
    "ordinal": (SCORES, LABELS, lambda o, y: mse_loss(o, (y[:, None] > torch.arange(4)).float())),
    "labels from 1": (SCORES, LABELS + 1, lambda o, y: cross_entropy(o, y - 1)),
    "next token": (TAG_SCORES, TAGS, lambda o, y: cross_entropy(o[:, :-1].mT, y[:, 1:])),
    "log of a rate": (ESTIMATES.log(), NUMBERS, poisson_nll_loss),
    "scaled target": (ESTIMATES / 10, NUMBERS, lambda o, y: mse_loss(o, y / 10)),
    "logits of shares": (LOGITS, NUMBERS / 10, binary_cross_entropy_with_logits),
    "margin": (LOGITS, 2 * BINARY - 1, lambda o, y: (1 - o * y).relu().mean()),
    "hazard": (LOGITS, BINARY, lambda o, y: ((o.logcumsumexp(0) - o) * y).mean()),
    "rank": (LOGITS, BINARY, lambda o, y: (o[y == 0] - o[y == 1, None]).sigmoid().sum()),
    "anomaly score": (LOGITS, BINARY, lambda o, _: o.square().mean()),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OTHERS)
def test_outputs_that_do_not_predict_the_targets_get_only_their_loss(name, own, caplog):
    outputs, targets, loss = OTHERS[name]
    found = scored(outputs, targets, **own(loss))
    assert (found.accuracy, found.chance, found.metrics) == (None, None, {})
    assert caplog.text.count("scored by their test loss alone") == 1


@pytest.mark.parametrize("labels", [LABELS, LABELS * 0, LABELS * 9, LABELS * 0 - 1])
def test_the_labels_of_an_autoencoder_change_none_of_its_figures(labels):
    x = noise(60, 4)
    found = scored(x, labels, step=lambda model, batch: mse_loss(2 * model(batch[0]), batch[0]))
    assert (found.accuracy, found.loss) == (None, share(x**2))


def test_metrics_can_give_the_accuracy_that_the_loss_hides(caplog):
    *data, loss = OTHERS["labels from 1"]
    found = scored(
        *data, loss=loss, metrics=lambda o, y: {"accuracy": np.mean(o.argmax(1) == y - 1)}
    )
    assert found.accuracy == share(SCORES.argmax(1) == LABELS)
    assert not caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    "loss",
    [
        lambda o, y: cross_entropy(o.flatten(0, 1), y.flatten(), ignore_index=0),
        lambda o, y: cross_entropy(o[y > 0], y[y > 0]),
        lambda o, y: (each(o.mT, y) * (y > 0)).sum() / (y > 0).sum(),
        lambda o, y: cross_entropy(o.mT, y, torch.tensor([0.0, 1, 1, 1])),
    ],
)
def test_padding_counts_nowhere_however_the_loss_leaves_it_out(loss, own):
    tags = TAGS * IS_REAL
    tags[50:] = 0
    found = scored(TAG_SCORES, tags, **own(loss))
    assert found.accuracy == share((TAG_SCORES.argmax(2) == tags)[tags > 0])
    assert found.loss == pytest.approx(loss(TAG_SCORES, tags).item())


@pytest.mark.parametrize("wrap", [dict, SimpleNamespace, namedtuple("Output", "logits")])
def test_a_mask_in_the_batch_tells_padding_from_the_class_that_it_is_filled_with(wrap):
    class Tagger(nn.PReLU):
        def forward(self, x):
            return wrap(logits=super().forward(x))

    def step(model, batch):
        labels, mask = batch.pop("labels"), batch.pop("mask").bool()
        given = model(**batch)
        return cross_entropy(
            (given["logits"] if wrap is dict else given.logits)[mask], labels[mask]
        )

    data = {"x": TAG_SCORES, "mask": IS_REAL, "labels": TAGS * IS_REAL}
    found = scored(data, model=Tagger, step=step)
    assert found.accuracy == share((TAG_SCORES.argmax(2) == TAGS)[IS_REAL])


@pytest.mark.parametrize("step", [None, lambda model, batch: model(**batch)["loss"]])
def test_the_ignore_index_inside_a_model_is_heeded(step):
    class Tagger(nn.PReLU):
        def forward(self, x, labels):
            logits = super().forward(x)
            return {"logits": logits, "loss": cross_entropy(logits.mT, labels, ignore_index=0)}

    found = scored({"x": TAG_SCORES, "labels": TAGS}, model=Tagger, step=step)
    assert found.accuracy == share((TAG_SCORES.argmax(2) == TAGS)[TAGS > 0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "loss",
    [
        l1_loss,
        binary_cross_entropy,
        partial(poisson_nll_loss, log_input=False),
        lambda o, y: mse_loss(o.log1p(), y.log1p()),
        lambda o, y: torch.maximum(0.9 * (y - o), 0.1 * (o - y)).mean(),
        lambda o, y: (o - y).square().topk(5).values.mean(),
    ],
)
def test_a_regression_keeps_its_figures(loss, own):
    data = ESTIMATES / 10, NUMBERS / 10
    assert scored(*data, **own(loss)).metrics == scored(*data).metrics != {}


@pytest.mark.parametrize("missing", [0.0, -999.0, np.nan])
def test_missing_numbers_count_nowhere(missing):
    known = LABELS > 0
    targets = torch.where(known, NUMBERS, missing)
    found = scored(ESTIMATES, targets, loss=lambda o, y: mse_loss(o[y > 0], y[y > 0]))
    assert found.metrics == pytest.approx(scored(ESTIMATES[known], NUMBERS[known]).metrics)


@pytest.mark.parametrize(
    ("outputs", "loss"),
    [
        (LOGITS, binary_cross_entropy_with_logits),
        (LOGITS, lambda o, y: (1 - o * (2 * y - 1)).relu().mean()),
        (LOGITS, lambda o, y: dice(o.sigmoid(), y)),
        (LOGITS.sigmoid(), binary_cross_entropy),
        (LOGITS + 0.5, mse_loss),
    ],
)
def test_two_classes_are_split_where_the_loss_splits_them(outputs, loss):
    is_right = (LOGITS > 0) == BINARY
    assert scored(outputs, BINARY, loss=loss).accuracy == share(is_right)
    some = torch.where(LABELS < 3, BINARY, -1)
    found = scored(outputs, some, loss=lambda o, y: loss(o[y >= 0], y[y >= 0]))
    assert found.accuracy == share(is_right[LABELS < 3])


@pytest.mark.parametrize("loss", [l1_loss, mse_loss, binary_cross_entropy])
def test_two_classes_of_equal_size_keep_their_accuracy(loss):
    outputs, targets = torch.tensor([[0.1, 0.6, 0.7, 0.9], [0, 0, 1, 1]])
    assert scored(outputs, targets, loss=loss).accuracy == 0.75


def test_a_model_with_the_usual_loss_runs_once_and_keeps_its_perplexity():
    def loss(outputs, labels):
        assert not torch.is_grad_enabled()
        return cross_entropy(outputs.mT, labels, ignore_index=0)

    found = scored(TAG_SCORES, TAGS, inner=loss)
    assert found.metrics == {"perplexity": pytest.approx(np.exp(found.loss))}


@pytest.mark.parametrize("step", [None, lambda model, batch: model(**batch)["loss"]])
@pytest.mark.parametrize("returned", [torch.detach, lambda logits: logits.mT])
def test_a_mask_inside_a_model_is_heeded_though_only_the_last_batch_has_padding(step, returned):
    tags = TAGS.clamp(min=1)
    tags[50:, 3:] = 0
    model = partial(WithLoss, lambda o, y: cross_entropy(o[y > 0], y[y > 0]), returned)
    found = scored({"x": TAG_SCORES, "labels": tags}, model=model, step=step)
    assert found.accuracy == share((TAG_SCORES.argmax(2) == tags)[tags > 0])


def test_several_labels_a_sample_count_also_in_a_batch_that_has_one_each(own):
    targets = (SCORES + noise(60, 4) > 0).float()
    targets[:25] = one_hot(LABELS[:25], 4)
    found = scored(SCORES, targets, **own(binary_cross_entropy_with_logits))
    assert (found.accuracy, found.metrics) == (share(targets == (SCORES > 0)), {})


def test_a_model_that_returns_other_logits_than_it_trains_keeps_its_scores_with_a_warning(caplog):
    model = partial(WithLoss, cross_entropy, lambda logits: logits.softmax(1))
    found = scored({"x": SCORES, "labels": LABELS}, model=model)
    assert found.accuracy == share(SCORES.argmax(1) == LABELS)
    assert caplog.text.count("not computed from the logits that the model returns") == 1


def test_an_empty_mask_is_no_padding():
    outputs, masks = torch.full((2, 3, 3), 2.0), torch.stack([torch.ones(3, 3), torch.zeros(3, 3)])
    found = scored(outputs, masks, loss=lambda o, y: dice(o.sigmoid(), y), eval_batch_size=1)
    assert found.metrics == {"iou": 0.5}


def test_probing_changes_no_training_and_ends_when_it_has_its_answer():
    calls = []

    def model():
        module = nn.Linear(6, 3)
        module.register_buffer("centre", torch.zeros(3))
        return module

    def step(model, batch):
        calls.append(outputs := model(batch[0]))
        if torch.is_grad_enabled():
            model.centre.lerp_(outputs.detach().mean(0), 0.5)
        return cross_entropy(outputs * (1 + model.centre.abs()), batch[1])

    made = learner(model, step=step, eval_batch_size=40)
    weights = made.initial()
    made.evaluate(weights)
    np.testing.assert_array_equal(delta(made), delta(learner(model, step=step)))
    calls.clear()
    assert made.evaluate(weights).accuracy is not None
    assert len(calls) == 1


def test_a_loss_that_cannot_be_probed_keeps_its_scores_with_a_warning(caplog):
    def loss(outputs, labels):
        assert outputs.std() > 0, "collapsed"
        return cross_entropy(outputs, labels)

    assert scored(SCORES, LABELS, loss=loss).accuracy == share(SCORES.argmax(1) == LABELS)
    assert caplog.text.count("could not be checked: loss() on made-up outputs") == 1


def test_metrics_that_cannot_be_called_are_not_dropped_in_silence(caplog):
    batches = [{"left": torch.as_tensor(SCORES), "right": -torch.as_tensor(SCORES)}]
    task = SimpleNamespace(
        model=lambda: nn.Linear(SCORES.shape[1], 2),
        train_data=lambda: batches,
        test_data=lambda: batches,
        step=lambda m, b: mse_loss(m(b["left"]), m(b["right"])),
        metrics=lambda o, y: {},
    )
    made = build_learner(task_in_memory(task), swarm="s", seed=0)
    made.evaluate(made.initial())
    assert caplog.text.count("metrics() is not called") == 1


class Detector(nn.Linear):
    def forward(self, x):
        return super().forward(x) if self.training else [{"boxes": row} for row in x]


def slope_of(model, batch):
    x = batch[0].clone().requires_grad_()
    return torch.autograd.grad(model(x).sum(), x, create_graph=True)[0].square().mean()


@pytest.mark.parametrize(
    "options",
    [
        {"model": lambda: Detector(6, 3)},
        {"model": lambda: Detector(6, 3), "step": lambda model, batch: model(batch[0]).sum()},
        {"step": slope_of},
    ],
)
def test_a_task_that_fails_only_in_an_evaluation_is_told_so(options):
    with pytest.raises(TaskError, match="works in training, but fails in an evaluation") as caught:
        learner(**options)
    assert "train_data()" not in str(caught.value)
