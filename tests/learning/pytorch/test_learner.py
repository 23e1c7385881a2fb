"""The torch learner with what people bring: norms, frozen parts, loaders, schedules, devices."""

import copy
import math
from functools import partial

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from p2pfl.core.wire import layout_diff
from p2pfl.errors import ConfigError, LearnerError, TaskError
from p2pfl.learning.data.loader import Loader
from p2pfl.learning.partition import Shard, parse_partition
from p2pfl.learning.pytorch.device import Device, find_device, seeded
from p2pfl.learning.pytorch.weights import ModuleWeights
from p2pfl.learning.task import Task, build_learner
from p2pfl.ports import Checkpoint
from p2pfl.storage.checkpoint_file import Checkpoints
from tests.learning.test_learner import OPTIMIZERS, data, perceptron

X, Y = map(torch.tensor, data())


def normalised(classes=3):
    return nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Dropout(0.2), nn.Linear(5, classes))


def task(model=perceptron, data=data, **options):
    return Task(name="made-up", model=model, train_data=data, test_data=data, **options)


def learner(*arguments, seed=2, shard=None, **options):
    return build_learner(task(*arguments, **options), swarm="swarm", seed=seed, shard=shard)


def delta(made, steps=3):
    return made.step(made.initial(), steps, None).delta


def measured(made):
    return made.evaluate(made.initial())


def body(name):
    return not name.startswith("3.")


@pytest.mark.parametrize("dtype", [np.uint16, np.uint32, np.uint64])
def test_a_batch_is_drawn_from_a_column_of_wide_unsigned_integers(dtype):
    items = ~np.arange(5, dtype=dtype)  # beyond the range of the signed type
    loader = Loader({"item": items, "y": np.zeros(5)}, tuple, "train_data()")
    assert loader.record(3)["item"].tolist() == [np.iinfo(dtype).max - 3]


# --- shared, private and frozen -----------------------------------------------------------------


def backbone(last_bit=False):
    module = normalised()
    module[:3].requires_grad_(False).eval()
    module[0].bias.view(torch.int32)[0] ^= last_bit
    return module


def test_rounding_is_named_only_for_a_frozen_base_that_differs_in_its_values_alone():
    def advice(model):
        both = learner(backbone).layout, layout_diff.describe(learner(model).layout)
        return "ARM and x86" in layout_diff.difference(*both), "load" in layout_diff.fix(*both)

    assert advice(partial(backbone, last_bit=True)) == (True, True)
    assert advice(normalised) == (False, False)


@pytest.mark.parametrize("is_built_once", [False, True])
def test_it_tells_if_the_initial_weights_are_lost(is_built_once):
    module = perceptron()
    made = learner(lambda: module if is_built_once else perceptron())
    start = made.initial()
    made.evaluate(start + delta(made))
    assert np.array_equal(made.initial(), start) != is_built_once
    assert made.has_lost_initial == is_built_once


def test_a_frozen_backbone_stays_as_it_is_with_its_statistics_and_its_mode():
    module = backbone()
    before = {name: value.clone() for name, value in module[:3].state_dict().items()}
    made = learner(lambda: module, weight_decay=0.1)
    start = made.initial()
    made.evaluate(start)
    assert made.step(start, 3, np.ones_like(start)).delta.all()
    torch.testing.assert_close(module[:3].state_dict(), before, rtol=0, atol=0)
    assert [layer.training for layer in module] == [False, False, False, True]
    assert made.summary.startswith("18 of 73 values travel; frozen: 55 float32 values with hash")
    assert made.summary.endswith("in eval mode: 0, 1, 2; on cpu, float32")


def test_one_bit_of_the_frozen_base_makes_another_model():
    one, same, other = (learner(lambda b=bit: backbone(b)).layout for bit in (False, False, True))
    assert one.digest == same.digest != other.digest


def test_a_frozen_base_is_hashed_even_if_shared_does_not_list_it():
    assert learner(backbone, shared=lambda name: not body(name)).layout == learner(backbone).layout


def test_private_heads_may_have_other_classes_and_shared_ones_may_not():
    few, many = (learner(lambda n=n: normalised(n), shared=body, classes=range(n)) for n in (3, 5))
    assert few.layout.digest == many.layout.digest
    assert "local: 3.*" in few.summary
    assert learner(classes=[*"abc"]).layout.digest != learner(classes=[*"bac"]).layout.digest


@pytest.mark.slow
def test_a_compiled_model_is_the_same_model():
    assert learner(lambda: torch.compile(perceptron(), backend="eager")).layout == learner().layout


@pytest.mark.extended
@given(hnp.arrays(np.float32, 73, elements=st.floats(-100, 100, width=32)))
def test_no_vector_makes_a_variance_negative(vector):
    weights = ModuleWeights(module := normalised())
    weights.write(vector)
    assert (module[1].running_var >= 0).all()
    assert np.array_equal(weights.layout.arrays(vector)["1.running_var"], module[1].running_var)


def test_statistics_travel_and_take_no_momentum():
    made, size = learner(normalised), learner(normalised, buffers="local").layout.size
    pushed = made.step(made.initial(), 1, np.full(size + 10, 1e3, np.float32)).delta
    plain = delta(learner(normalised), 1)
    assert plain[size:].all()
    np.testing.assert_array_equal(pushed[size:], plain[size:])
    assert np.abs(pushed - plain)[:size].min() > 10


def test_private_values_survive_evaluation_and_a_step_that_is_not_finite():
    module = normalised()
    made = learner(lambda: module, shared=lambda name: name.startswith("0."))
    start = made.initial()
    made.step(start, 2, None)
    kept = {name: value.clone() for name, value in module[1:].state_dict().items()}
    with pytest.raises(LearnerError):
        made.step(start, 3, np.full_like(start, np.inf))
    made.evaluate(start)
    torch.testing.assert_close(module[1:].state_dict(), kept, rtol=0, atol=0)


# --- optimizers and their state -----------------------------------------------------------------

RECIPES = [{"optimizer": one} for one in (None, "adamw", *OPTIMIZERS.values())] + [
    {"scheduler": lambda o: lr_scheduler.MultiStepLR(o, [2, 6])},
    {"scheduler": lambda o: lr_scheduler.OneCycleLR(o, 0.1, total_steps=7)},
    {
        "scheduler": lambda o: lr_scheduler.SequentialLR(
            o, [lr_scheduler.LinearLR(o), lr_scheduler.CosineAnnealingLR(o, 9)], [2]
        )
    },
    {"precision": "float16", "clip_norm": 1.0},
]


@pytest.mark.slow
@pytest.mark.parametrize("recipe", RECIPES)
def test_a_restart_continues_bit_for_bit(recipe, tmp_path):
    first, second = (learner(normalised, shared=body, seed=seed, **recipe) for seed in (1, 2))
    weights = first.initial() + delta(first, 4)
    store = Checkpoints(tmp_path, first.layout, swarm="s", node="n", incarnation=1)
    store.save(Checkpoint(weights, None, None, 4, 4, 1, learner=first.state()))
    second.restore(store.load().learner)
    assert first.evaluate(weights) == second.evaluate(weights)
    np.testing.assert_array_equal(*(one.step(weights, 5, None).delta for one in (first, second)))


@pytest.mark.parametrize(
    ("edit", "rate"),
    [
        ({"optimizer": "adamw", "learning_rate": 2.0}, 0.1),
        ({"optimizer": OPTIMIZERS["RMSprop"]}, 0.01),
    ],
)
def test_an_edited_task_wins_over_the_checkpoint(edit, rate, caplog):
    old, new = learner(optimizer="adamw"), learner(**edit)
    delta(old)
    new.restore(old.state())
    assert new.step(new.initial(), 1, None).learning_rate == rate
    assert "starts anew" in caplog.text


def clipped_by_hook(parameters):
    made = torch.optim.SGD(parameters, lr=0.1)
    made.register_step_pre_hook(lambda *_: [nn.utils.clip_grad_norm_(parameters, 0.01)].clear())
    return made


@pytest.mark.parametrize(
    "how",
    [
        {"clip_norm": 0.01},
        {"clip_norm": 0.01, "precision": "float16"},
        {"optimizer": clipped_by_hook},
    ],
)
def test_a_clipped_step_is_as_long_as_rate_times_norm(how):
    assert np.linalg.norm(delta(learner(**how), 1)) == pytest.approx(0.001, rel=1e-3)


@pytest.mark.parametrize("how", [{}, {"precision": "float16"}, {"clip_norm": 100.0}])
def test_the_limit_for_frozen_batchnorm_clips_the_gradient_of_the_present_step(how):
    factor = 0.01
    made = learner(loss=lambda outputs, y: factor * cross_entropy(outputs, y), **how)
    made.optimizer_watch.measures_gradients = True
    usual = np.linalg.norm(delta(made, 1))
    factor, made.optimizer_watch.clips_gradients = 0.5, True
    assert np.linalg.norm(delta(made, 1)) / usual == pytest.approx(2, rel=0.01)


@pytest.mark.parametrize(
    "optimizer",
    [
        lambda model: torch.optim.SGD([*model[0].parameters(), *model[2].parameters()], 0.1),
        lambda m: torch.optim.SGD(m.parameters(), 0.1),
        lambda p: torch.optim.SGD(p, 0.1),
    ],
)
def test_an_optimizer_gets_the_model_or_its_parameters(optimizer):
    np.testing.assert_allclose(delta(learner(optimizer=optimizer)), delta(learner()), atol=1e-7)


def test_drawing_under_a_seed_leaves_torchs_own_generator_alone():
    before = torch.get_rng_state()
    with pytest.raises(KeyError), seeded(1):
        raise KeyError(torch.rand(2))
    assert torch.equal(torch.get_rng_state(), before)


# --- data ---------------------------------------------------------------------------------------


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


SPLITTABLE = {
    "Dataset": lambda: TensorDataset(X, Y),
    "DataLoader": lambda: DataLoader(TensorDataset(X, Y), 40, shuffle=True),
    "dict": lambda: {"image": X.tolist(), "label": Y.tolist()},
    "named inputs": lambda: ({"input": X}, Y),
}
SOURCES = SPLITTABLE | {
    "IterableDataset": Stream,
    "two batches": lambda: [(X, Y), (X, Y)],
    "generator": lambda: ((X.double().numpy(), Y.numpy()) for _ in range(1)),
}


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
def test_every_source_trains_and_evaluates_as_arrays_do(source):
    made, arrays = learner(data=SOURCES[source], batch_size=40), learner(batch_size=40)
    np.testing.assert_allclose(delta(made), delta(arrays), atol=1e-6)
    assert measured(made).loss == pytest.approx(measured(arrays).loss)
    assert measured(made).accuracy == measured(arrays).accuracy


@pytest.mark.parametrize("source", SPLITTABLE)
def test_a_shard_of_a_source_is_that_of_the_arrays(source):
    options = {"shard": Shard(1, 2, parse_partition("classes:2:min=4"), 0), "batch_size": 40}
    made = learner(data=SOURCES[source], **options)
    assert made.samples < 40
    np.testing.assert_allclose(delta(made), delta(learner(**options)), atol=1e-6)


def test_a_shard_of_a_loader_starts_its_workers_as_the_whole_does():
    whole = DataLoader(range(4), num_workers=1, worker_init_fn=print, persistent_workers=True)
    part = Loader(whole, tuple, "").subset(np.arange(2))._source
    assert (part.worker_init_fn, part.persistent_workers) == (print, True)


def test_a_step_function_replaces_the_loss_and_accuracy_follows_its_forward_pass():
    own = learner(step=lambda model, batch: cross_entropy(model(batch[0] + 3), batch[1]))
    plain = learner(data=lambda: (X + 3, Y))
    np.testing.assert_array_equal(delta(own), delta(plain))
    assert measured(own).accuracy == measured(plain).accuracy


@pytest.mark.parametrize(
    ("none", "loss"), [(-100, None), (255, nn.CrossEntropyLoss(ignore_index=255))]
)
def test_ignored_labels_count_nowhere_even_if_a_batch_has_no_other(none, loss):
    y = torch.where(torch.arange(40) < 7, Y, none)
    made = learner(data=lambda: (X, y), loss=loss, batch_size=2, eval_batch_size=3)
    found, expected = measured(made), measured(learner(data=lambda: (X[:7], Y[:7])))
    assert (found.loss, found.accuracy) == pytest.approx((expected.loss, expected.accuracy))
    assert delta(made, 20).any()


def test_each_kind_of_target_has_its_figure():
    def figures(outputs, y, **options):
        found = measured(learner(lambda: nn.PReLU(init=1), lambda: (outputs, y), **options))
        return {"accuracy": found.accuracy, **found.metrics}

    regression = figures([[1.0], [4.0]], [0.0, 4.0], eval_batch_size=1)
    assert regression == pytest.approx({"accuracy": None, "rmse": math.sqrt(0.5), "r2": 7 / 8})
    tokens = figures(np.zeros((1, 3, 7)), [[0, 5, -100]])
    assert tokens == pytest.approx({"accuracy": 0.5, "perplexity": 7})
    pixels = figures([[[[1.0, 1, 1, 0]], [[0, 0, 0, 1]]]], [[[0, 0, 1, 1]]])
    assert pixels == pytest.approx({"accuracy": 0.75, "mean_iou": (2 / 3 + 1 / 2) / 2})
    binary = figures([[-2.0], [0.2]], [[0.0], [1.0]], loss=nn.BCEWithLogitsLoss())
    assert binary == {"accuracy": 1.0}
    assert figures([[3.0, 2, 1]], [[1.0, 0, 0]], loss=cross_entropy) == {"accuracy": 1.0}
    mask = figures([[[2.0, 2, -2, -2]]], [[[1.0, 0, 0, 0]]], loss=nn.BCEWithLogitsLoss())
    assert mask == {"accuracy": 0.75, "iou": 0.5}


def test_as_many_tokens_as_classes_are_told_apart():
    ids = np.random.default_rng(0).integers(4, size=(32, 4))
    made = learner(lambda: nn.Sequential(nn.Embedding(4, 8), nn.Linear(8, 4)), lambda: (ids, ids))
    assert made.evaluate(made.initial() + delta(made, 50)).accuracy == 1


def test_reloading_does_not_rewind_a_loader():
    loader = {"data": lambda: DataLoader(TensorDataset(X, Y), 4), "reload_every_s": 1}
    made, plain = learner(**loader), learner(**loader)
    for _ in range(3):
        made.reload()
        np.testing.assert_array_equal(delta(made, 1), delta(plain, 1))


def test_large_samples_are_evaluated_in_training_batches_and_bounded_blocks(monkeypatch):
    module, rows = nn.Conv2d(1, 2, 1), []
    module.register_forward_pre_hook(lambda _, inputs: rows.append(len(inputs[0])))
    images = np.zeros((32, 1, 128, 128)), np.zeros((32, 128, 128), int)
    monkeypatch.setattr("p2pfl.learning.metrics.BLOCK_BYTES", 1 << 20)
    made = learner(lambda: module, lambda: images, batch_size=4, metrics=lambda o, _: {"n": len(o)})
    rows.clear()  # of the runs on small generated inputs
    assert (measured(made).metrics["n"], max(rows)) == (8, 4)


def test_the_cost_of_an_evaluation_is_estimated_in_a_loaders_own_batches():
    made = learner(data=SOURCES["DataLoader"])
    assert made.evaluation_steps == learner(batch_size=40).evaluation_steps


def test_tensors_cached_in_evaluation_can_be_used_in_training():
    class Caching(nn.Linear):
        scale = ()

        def forward(self, x):
            if len(x) > len(self.scale):
                self.scale = torch.ones(len(x), 1)
            return super().forward(x) * self.scale[: len(x)]

    made = learner(lambda: Caching(6, 3))
    measured(made)
    assert delta(made).any()


# --- devices ------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["cuda", "mps", "xpu"])
def test_auto_takes_an_accelerator_and_a_missing_one_is_named(kind, monkeypatch):
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device(kind))
    # torch 2.6 does not ask the backend's module
    monkeypatch.setattr(
        torch.accelerator, "is_available", lambda: getattr(torch, kind).is_available()
    )
    monkeypatch.setattr(getattr(torch, kind), "is_available", lambda: False)
    assert find_device("auto").type == "cpu"
    with pytest.raises(ConfigError, match=f"device is '{kind}', but torch .* finds 0"):
        find_device(kind)
    monkeypatch.setattr(getattr(torch, kind), "is_available", lambda: True)
    monkeypatch.setattr(getattr(torch, kind), "device_count", lambda: 1)
    monkeypatch.setattr(torch, "ones", lambda *size, device: torch.zeros(size))
    assert find_device("auto").type == kind


def test_a_gpu_that_torch_has_no_code_for_is_passed_over(monkeypatch, caplog):
    def ones(*size, device):
        raise RuntimeError("CUDA error: no kernel image is available\nSearch for it")

    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch, "ones", ones)
    assert find_device("auto").type == "cpu"
    assert "no kernel image" in caplog.text
    with pytest.raises(ConfigError, match=r"cannot compute on it \(CUDA error: .* available\)"):
        find_device("cuda")


def test_class_weights_follow_the_model_to_its_device():
    device, weight = Device(perceptron(), "meta", "float32"), torch.ones(3).double()
    module = device.put_loss(nn.CrossEntropyLoss(weight))
    function = device.put_loss(partial(cross_entropy, weight=weight))
    for moved in (module.weight, function.keywords["weight"]):
        assert (moved.device.type, moved.dtype) == ("meta", torch.float32)


def test_a_float16_base_is_not_scaled_where_gradients_are_those_of_single_records():
    assert Device(backbone().half(), "cpu", "float32").scaler.is_enabled()
    assert not Device(backbone().half(), "cpu", "float32", scales=False).scaler.is_enabled()


@pytest.mark.parametrize("how", [{"batch_size": 1}, {"data": lambda: (X[2:3], Y[2:3])}])
def test_too_few_samples_for_batch_norm_are_refused_before_the_start(how):
    with pytest.raises(TaskError, match="batches of 1 sample, but layer '1' is BatchNorm"):
        learner(normalised, **how)


def test_batch_norm_skips_the_sample_that_a_loader_leaves_over():
    loader = DataLoader(TensorDataset(X[:9], Y[:9]), 4)
    assert delta(learner(normalised, lambda: loader), 7).any()


@pytest.mark.parametrize("is_wrapper_given", [True, False])
def test_a_model_that_other_ranks_train_too_is_refused(is_wrapper_given, monkeypatch):
    wrapper = DistributedDataParallel.__new__(DistributedDataParallel)
    nn.Module.__init__(wrapper)
    wrapper.module = perceptron()
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
    with pytest.raises(ConfigError, match="trained by 2 processes"):
        ModuleWeights(wrapper if is_wrapper_given else wrapper.module)
    assert ModuleWeights(perceptron()).layout.size, "each rank may be a node of its own"


@pytest.mark.parametrize("precision", ["bfloat16", "float16"])
def test_mixed_precision_takes_nearly_the_same_steps_of_the_same_model(precision):
    half, full = learner(precision=precision), learner()
    assert (half.layout, measured(half)) == (full.layout, measured(full))
    assert 0 < np.abs(delta(half) - delta(full)).max() < 0.01


def test_a_frozen_base_keeps_its_half_precision_under_a_float32_head():
    module = backbone().bfloat16()
    made = learner(lambda: module)
    assert math.isfinite(made.evaluate(made.initial() + delta(made)).loss)
    assert (module[0].weight.dtype, module[3].weight.dtype) == (torch.bfloat16, torch.float32)


def test_float32_that_is_asked_for_applies_to_a_frozen_base_of_the_same_swarm():
    module = backbone().bfloat16()
    stored = learner(lambda: copy.deepcopy(module))
    wide = learner(lambda: module, is_precision_given=True)
    assert delta(wide).any()
    assert (wide.layout, module[0].weight.dtype) == (stored.layout, torch.float32)
    assert wide.summary.endswith("on cpu, float32")
    assert "model:0.weight" not in wide.state()


def with_memory_for(rows):
    def allocate(_, inputs):
        if len(inputs[0]) > rows:
            raise torch.OutOfMemoryError("CUDA out of memory")

    module = perceptron()
    module[2].register_forward_pre_hook(allocate)
    return module


def test_a_batch_that_does_not_fit_in_memory_gives_the_same_step_in_pieces():
    small, large = learner(lambda: with_memory_for(5), batch_size=13), learner(batch_size=13)
    np.testing.assert_allclose(delta(small), delta(large), atol=1e-6)
    assert measured(small).loss == pytest.approx(measured(large).loss)


def test_an_optimizer_whose_state_does_not_fit_in_the_nodes_memory_is_not_blamed():
    class Greedy(torch.optim.SGD):
        def step(self):
            torch.empty(1 << 60)

    with pytest.raises(TaskError, match="this device has run out of memory"):
        delta(learner(optimizer=Greedy))


# --- mistakes -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ({"model": nn.Sequential}, "Sequential with no parameter to train"),
        (
            {"model": lambda: nn.Linear(6, 3, dtype=torch.cfloat)},
            "'weight' has dtype torch.complex",
        ),
        ({"model": lambda: nn.LazyLinear(3)}, "the shape of 'weight' is not known yet"),
        ({"model": lambda: nn.GRU(6, 3)}, "the model gives tuple of 2, expected one tensor"),
        ({"model": lambda: with_memory_for(0)}, "this device has run out of memory"),
        ({"data": lambda: (X, Y + 1)}, "y has class 3, the model gives 3 outputs"),
        ({"data": lambda: (X, Y[:, None])}, "y has classes of shape (16, 1), the model gives"),
        ({"data": lambda: (X, Y.float())}, "y has floating targets of shape (16,)"),
        ({"data": lambda: {"a": X, "b": Y}}, "a batch is dict with a, b, expected (x, y) or"),
        ({"data": lambda: {"a": X, "y": Y[1:]}}, "gives arrays of [40, 39] rows"),
        ({"data": list}, "train_data() gives list of 0 without a batch"),
        ({"data": Stream, "shard": Shard(0, 2, parse_partition("iid"), 0)}, "cannot be split"),
        ({"loss": lambda o, t: o.sum(dim=1)}, "loss() gives Tensor of shape (16,)"),
        ({"loss": lambda o, t: o.detach().sum()}, "does not depend on the parameters"),
        ({"step": lambda model, batch: None}, "step() gives NoneType, expected a tensor"),
        ({"shared": lambda name: False}, "shared() is False for every trained parameter"),
        ({"scheduler": lr_scheduler.ReduceLROnPlateau}, "scheduler() gives ReduceLROnPlateau"),
        ({"optimizer": "adam"}, """optimizer is 'adam', expected a function, "sgd" or"""),
        ({"clip_norm": 0}, "clip_norm is 0, must be > 0"),
        ({"classes": {"cat", "dog"}}, "a set has no order"),
        ({"preprocessing": nn.ReLU()}, "preprocessing holds ReLU, expected text"),
    ],
)
def test_a_mistake_is_one_sentence(mistake, message):
    with pytest.raises(TaskError) as caught:
        delta(learner(**mistake))
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("layers", "rows"),
    [
        (lambda: [nn.Linear(784, 4)], 256),
        (lambda: [nn.Linear(784, 2000)], 41),
        (lambda: [nn.Unflatten(1, (1, 784)), nn.Conv1d(1, 2, 1)], 41),
        (lambda: [nn.Unflatten(1, (784, 1)), nn.Linear(1, 2)], 41),
    ],
    ids=["small", "large", "convolution", "sequence"],
)
def test_only_a_small_perceptron_is_evaluated_in_large_batches(layers, rows):
    seen = []

    def model():
        first = nn.Sequential(*layers(), nn.Flatten())
        made = nn.Sequential(first, nn.Linear(first(torch.ones(1, 784)).shape[1], 10))
        made.register_forward_pre_hook(lambda _, inputs: seen.append(len(inputs[0])))
        return made

    made = learner(model, lambda: (np.ones((300, 784), np.float32), np.arange(300) % 10))
    made.evaluate(made.initial())
    assert max(seen) == rows
