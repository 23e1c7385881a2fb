"""The private step: one record's influence is bounded, and the noise is really there."""

import random  # noqa: TID251
from statistics import NormalDist

import numpy as np
import pandas as pd
import pytest
import torch
from scipy import stats
from sklearn.linear_model import SGDClassifier
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from p2pfl.config import PrivacyConfig
from p2pfl.core.privacy.budget import Budget
from p2pfl.errors import LearnerError, TaskError
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.task import build_learner
from tests.learning.pytorch.test_learner import X, Y, backbone, delta, normalised, task
from tests.learning.test_learner import OPTIMIZERS, perceptron
from tests.test_models import tiny_gpt
from tests.tiers import extended_case


class Weakened(Mechanism):
    """Adds only a share of the noise that it charges for, and counts 100 records."""

    def __init__(self, share, seed=0, **plan):
        super().__init__(
            Budget(PrivacyConfig(epsilon=8, **plan)), np.random.default_rng(seed).bytes
        )
        self.share = share

    def _normal(self, size):
        return self.share * super()._normal(size)

    def _noisy_count(self, records, sigma):
        return 100


def learner(mechanism, *arguments, **options):
    return build_learner(task(*arguments, **options), mechanism, swarm="s", seed=0)


class Branching(nn.Linear):
    def forward(self, x):  # vmap cannot trace this
        return super().forward(x if x.sum() > 0 else -x)


class OwnModel(MLP):
    pass


def convnet():
    layers = nn.Conv1d(1, 2, 3), nn.GroupNorm(1, 2), nn.Flatten(), nn.Linear(8, 3)
    return nn.Sequential(nn.Unflatten(1, (1, 6)), *layers)


MODELS = [
    lambda: MLP(6, 5, 3),
    lambda: OwnModel(6, 3),
    perceptron,
    convnet,
    backbone,
    lambda: Branching(6, 3),
]


@pytest.mark.ci_cases("<lambda>0", "<lambda>1")
@pytest.mark.slow
@pytest.mark.parametrize("model", MODELS)
def test_a_step_is_the_sum_of_the_records_clipped_gradients(model):
    def gradient(row):
        return delta(learner(None, model, lambda: (X[[row]], Y[[row]]), learning_rate=1), 1)

    each = np.array([gradient(row) for row in range(8)])
    norms = np.linalg.norm(each, axis=1)
    clip = float(np.median(norms))
    made = learner(Weakened(0, clip=clip), model, lambda: (X[:8], Y[:8]), learning_rate=100)
    np.testing.assert_allclose(
        delta(made, 1), np.minimum(1, 0.999 * clip / norms) @ each, atol=2e-5
    )


@pytest.mark.slow
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("size", [1e-30, 1e6, 3e38])
def test_no_record_moves_a_step_by_more_than_the_clip_or_makes_it_fail(model, size):
    x = torch.cat([X[:9], torch.full((1, 6), size)])
    with_it, without = (
        learner(Weakened(0), model, lambda n=n: (x[:n], Y[:n]), learning_rate=100) for n in (10, 9)
    )
    weights = 5 * without.initial()
    assert (
        np.linalg.norm(with_it.step(weights, 1, None).delta - without.step(weights, 1, None).delta)
        <= 1
    )


@pytest.mark.extended
@pytest.mark.parametrize("share", [1, 0.5, extended_case(0)])
def test_audit_a_neighbour_who_knows_all_other_records_is_as_good_as_the_closed_form(share):
    """It holds the weights still and sums 2 steps; with less noise it would do better."""
    x, y = np.array([[0.0], [1e3]]), np.array([0, 1])

    def scores(records):
        mechanism = Weakened(share, records, steps=2000)
        mechanism.budget.sigma = 1.25
        made = learner(mechanism, lambda: MLP(1, 2), lambda: (x[:records], y[:records]))
        steps = np.array([made.step(np.zeros(4, np.float32), 1, None).delta for _ in range(2000)])
        return (steps[:, 1] - steps[:, 0]).reshape(-1, 2).sum(1)

    auc, mu = (scores(2)[:, None] > scores(1)).mean(), 2**0.5 / 1.25
    assert (auc == pytest.approx(NormalDist().cdf(mu / 2**0.5), abs=0.03)) == (share == 1)


def test_a_torch_step_has_the_planned_noise():
    mechanism = Weakened(1, clip=2.0)
    made = learner(mechanism, lambda: nn.Linear(6, 2000), learning_rate=100)
    assert delta(made, 1).std() == pytest.approx(2 * mechanism.budget.sigma, rel=0.03)


def test_noise_is_gaussian_and_on_a_grid_whatever_the_sum():
    noise = Weakened(1).noised(np.full(20_000, 1 / 3), 1.0, 16.0)
    assert stats.kstest((noise - 1 / 3) / 16, "norm").pvalue > 0.01
    assert not (noise * 2**20 % 1).any()


@pytest.mark.parametrize("model", MODELS[:3])
def test_the_seed_does_not_reach_the_noise(model):
    one, other = (learner(Mechanism(Budget(PrivacyConfig(epsilon=3))), model) for _ in range(2))
    assert (delta(one, 1) != delta(other, 1)).mean() > 0.9


def test_records_are_sampled_independently():
    mechanism, sizes = Weakened(1, sample_rate=0.25), []
    mechanism.use((X.numpy(), Y.numpy()))
    for _ in range(300):
        mechanism.gradient(lambda rows, _: sizes.append(len(rows)) or np.zeros(1))
    assert np.mean(sizes) == pytest.approx(10, abs=0.5)
    assert np.var(sizes) == pytest.approx(7.5, abs=2)


def test_only_the_dataset_of_a_loader_is_used(caplog):
    made = learner(Weakened(0), data=lambda: DataLoader(TensorDataset(X, Y), 3, shuffle=True))
    np.testing.assert_allclose(delta(made), delta(learner(Weakened(0))), atol=1e-6)
    assert "order and size are unused" in caplog.text


@pytest.mark.slow
def test_lora_trains_only_its_second_factor():
    from peft import LoraConfig, get_peft_model

    made = learner(
        Weakened(0),
        lambda: get_peft_model(tiny_gpt(), LoraConfig(r=4, fan_in_fan_out=True)),
        lambda: dict.fromkeys(("input_ids", "labels"), np.arange(24).reshape(4, 6)),
        optimizer="adamw",
        learning_rate=0.1,
    )
    start = made.initial()
    assert ["lora_B" in entry.name for entry in made.layout.entries] == [True]
    assert made.evaluate(start + delta(made, 10)).loss < made.evaluate(start).loss - 0.002


def table(rare):
    drugs = ["aspirin"] * 39 + [rare]
    return pd.get_dummies(
        pd.DataFrame({**dict(zip("abcd", X.T.numpy(), strict=False)), "drug": drugs})
    )


def test_peers_see_only_the_listed_columns():
    columns = [*"abcd", "drug_aspirin", "drug_insulin"]
    one, other = (
        learner(
            Weakened(0),
            data=lambda rare=rare: (table(rare), Y),
            columns=columns,
        )
        for rare in ("methadone", "insulin")
    )
    assert one.layout.facts == other.layout.facts == {"columns": ", ".join(columns)}


def test_a_listed_name_that_the_task_file_does_not_spell_out_is_refused(tmp_path):
    path = tmp_path / "ward.py"
    path.write_text('columns = ["a", "b", "c", "d"]')
    (tmp_path / "names.py").write_text('DRUGS = ["drug_aspirin", "drug_insulin"]')
    records = table("methadone")
    parts = {"data": lambda: (records, Y), "path": path}
    assert learner(
        Weakened(0), columns=[*"abcd", "drug_aspirin", "drug_insulin"], **parts
    ).layout.facts
    with pytest.raises(TaskError, match="'drug_methadone' is not written in the file"):
        learner(Weakened(0), columns=list(records.columns), **parts)


DRAWS = {
    "numpy": lambda: np.random.random(),
    "random": lambda: random.random(),
    "torch": lambda: torch.rand(1, dtype=torch.float64).item(),
}


@pytest.mark.slow
@pytest.mark.parametrize("draw", DRAWS.values(), ids=DRAWS)
@pytest.mark.parametrize("is_torch", [True, False])
def test_a_task_cannot_predict_the_global_generators_during_a_step(draw, is_torch):
    drawn = []

    class Augmented(TensorDataset):
        def __getitem__(self, row):
            drawn.append(draw())
            return super().__getitem__(row)

    class Dropping(MLP):
        def gradient(self, *arguments):
            drawn.append(draw())
            return super().gradient(*arguments)

    def draws_of_a_step(secret):
        parts = {"data": lambda: Augmented(X, Y)} if is_torch else {"model": lambda: Dropping(6, 3)}
        made = learner(Weakened(0, secret), **parts)
        weights = made.initial()
        np.random.seed(0), random.seed(0), torch.manual_seed(0)  # noqa: TID251
        drawn.clear()
        made.step(weights, 1, None)
        return set(drawn), draw()

    (one, after_one), (other, after_other) = draws_of_a_step(1), draws_of_a_step(2)
    assert len(one) == 40
    assert not one & other
    assert after_one == after_other, "the program's own draws go on as they were"


def test_torch_draws_from_more_than_the_32_bits_of_its_seed():
    with Weakened(0).secret_draws():
        found = torch.rand(4)
        assert not torch.equal(
            found, torch.rand(4, generator=torch.Generator().manual_seed(torch.initial_seed()))
        )


@pytest.mark.parametrize("error", [MemoryError(), RuntimeError("CUDA out of memory")])
@pytest.mark.parametrize("model", [lambda: OwnModel(6, 3), perceptron])
def test_too_little_memory_stops_training_and_is_not_blamed_on_a_record(
    model, error, monkeypatch, caplog
):
    made = learner(Weakened(0), model)
    weights = made.initial()

    def fail(*_):
        raise error

    monkeypatch.setattr(OwnModel, "gradient", fail)
    monkeypatch.setattr(nn.Linear, "forward", fail)
    with pytest.raises(TaskError, match="out of memory"):
        made.step(weights, 1, None)
    assert "left out" not in caplog.text


def test_a_released_statistic_has_its_noise_and_costs_steps():
    mechanism = Weakened(1)
    mechanism.use((X.numpy(), Y.numpy()))
    sums = mechanism.release(lambda rows: np.full((50, 100), len(rows)), sensitivity=2, epsilon=1)
    assert sums.mean() == pytest.approx(40, abs=0.5)
    assert sums.std() == pytest.approx(2 * 3.73, rel=0.03)
    assert 290 < mechanism.budget.steps_left < 295
    with pytest.raises(LearnerError, match="does not pay"):
        mechanism.release(len, sensitivity=1, epsilon=8)


class Remembering(nn.Linear):
    def __init__(self):
        super().__init__(6, 3)
        self.register_buffer("seen", torch.zeros(6))

    def forward(self, x):
        self.seen += x[0]
        return super().forward(x)


@pytest.mark.parametrize(
    ("unfit", "message"),
    [
        ({"model": normalised}, "layer '1' is BatchNorm1d"),
        ({"model": Remembering}, "'seen' changes in the forward pass"),
        ({"model": SGDClassifier}, "gives no gradients of single records"),
        ({"data": lambda: DataLoader(TensorDataset(X, Y), sampler=[0, 0])}, "has a sampler"),
        ({"buffers": "average"}, "would send values without noise"),
        ({"optimizer": OPTIMIZERS["LBFGS"]}, "LBFGS reads the loss"),
        ({"data": lambda: [(X, Y)]}, "no Poisson samples"),
        ({"data": lambda: (X[:2], ["flu", "plague"])}, "class names that come from the records"),
        ({"classes": np.array(["a", "b", "c"])}, "class names that come from the records"),
        ({"data": lambda: (table("methadone"), Y)}, "peers see the names of columns"),
        ({"preprocessing": {"mean": X.mean(0)}}, "figures computed from the records"),
        ({"record_ids": lambda: range(40)}, "gives row numbers"),
        ({"record_ids": lambda: [1, 2]}, "gives 2 ids for 40 records"),
        ({"record_ids": lambda: [*range(39), "7"]}, "2 records have no id of their own"),
        ({"data": lambda: (X.repeat(3, 1), Y.repeat(3))}, "must be below 1 / 120 records"),
    ],
)
def test_a_task_that_cannot_be_private_is_refused_at_startup(unfit, message):
    with pytest.raises(TaskError, match=message):
        learner(Weakened(1, delta=0.01), **unfit)
