"""Whatever training changes in a model is saved, exported and rolled back."""

import threading

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pfl
from p2pfl.errors import LearnerError, StateError, TaskError
from p2pfl.learning.pytorch.moments import Moments
from p2pfl.learning.pytorch.weights import ModuleWeights
from p2pfl.storage.export import export
from tests.learning.pytorch.test_learner import X, Y, learner

LOCAL = {"bind": "127.0.0.1", "mdns": False, "quiet": True}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.head = nn.Linear(6, 3)
        self.average = nn.Linear(6, 3).requires_grad_(False)
        self.register_buffer("seen", torch.zeros(0))
        self.register_buffer("total", torch.tensor(0))
        self.register_buffer("lazy", None)
        self.register_buffer("edges", torch.eye(4).to_sparse())
        self.register_buffer("low", torch.zeros(2))
        self.register_buffer("high", self.low)

    def forward(self, x):
        return self.head(x)


def through_data(net):
    net.average.weight.data.lerp_(net.head.weight.data, 0.1)


def new_data(net):
    net.average.bias.data = net.average.bias + 1


def new_parameter(net):
    net.average.bias = nn.Parameter(net.average.bias + 1, requires_grad=False)


def grown(net):
    net.seen = torch.cat([net.seen, torch.ones(1)])
    net.total = net.total + 0.25


def set_late(net):
    net.lazy = torch.ones(2) if net.lazy is None else net.lazy + 1


def registered_late(net):
    net.register_buffer("late", getattr(net, "late", torch.zeros(2)) + 1)


def sparse(net):
    net.edges = net.edges + torch.ones(4, 4).triu().to_sparse()


def untied(net):
    net.high = net.high + 1


CHANGES = [through_data, new_data, new_parameter, grown, set_late, registered_late, sparse, untied]


def contents(net):
    return {name: tensor.to_dense().clone() for name, tensor in net.state_dict().items()}


def test_a_loop_gets_every_change_back_and_exports_it(tmp_path):
    net = Net()
    with p2pfl.join("local", net, state_dir=tmp_path / "state", **LOCAL) as swarm:
        for _ in range(3):
            swarm.step()
            swarm.sync()
            for change in CHANGES:
                change(net)
    again = Net()
    p2pfl.join("local", again, state_dir=tmp_path / "state", **LOCAL).close()
    torch.testing.assert_close(contents(again), contents(net), rtol=0, atol=0)
    assert again.edges.is_sparse
    export(tmp_path / "state", tmp_path / "model.npz")
    with np.load(tmp_path / "model.npz") as file:
        exported = {name: torch.tensor(file[name]) for name in file if name != "__metadata__"}
    torch.testing.assert_close(exported, contents(net), rtol=0, atol=0)


@pytest.mark.parametrize("good_cycles", [0, 2])
@pytest.mark.parametrize("change", [through_data, new_data, new_parameter, grown, sparse])
def test_a_cycle_that_fails_leaves_no_trace(change, good_cycles):
    def step(model, batch):
        if model.training:
            change(model)
        return cross_entropy(model(batch[0]), batch[1])

    net = Net()
    made = learner(lambda: net, step=step)
    start = made.initial()
    for _ in range(good_cycles):
        made.step(start, 2, None)
    made.evaluate(start)
    before = contents(net)
    with pytest.raises(LearnerError):
        made.step(start, 3, np.full_like(start, np.inf))
    made.evaluate(start)
    torch.testing.assert_close(contents(net), before, rtol=0, atol=0)


def with_large_base():
    return nn.Sequential(nn.Linear(6, 3), nn.Linear(3, 200_000).requires_grad_(False))


def test_one_value_at_the_end_of_a_large_base_is_found_in_turn_and_by_a_checkpoint():
    module = with_large_base()
    weights = ModuleWeights(module)
    module[1].weight.data[-1, -1] += 1
    assert [bool(weights.state()) for _ in range(4)][::3] == [False, True]

    module = with_large_base()
    made = learner(lambda: module, step=lambda model, batch: model[0](batch[0]).sum())
    module[1].weight.data[-1, -1] += 1
    np.testing.assert_array_equal(made.state()["model:1.weight"], module[1].weight)


def test_a_base_that_is_loaded_again_has_not_changed(caplog):
    net = Net()
    weights = ModuleWeights(net)
    net.average.load_state_dict({k: v.clone() for k, v in net.average.state_dict().items()})
    assert "model:average.weight" not in weights.state()
    assert not caplog.text


@pytest.mark.parametrize("layout", ["to_sparse", "to_sparse_csr"])
@pytest.mark.filterwarnings("ignore:Sparse CSR tensor support is in beta")
def test_a_sparse_tensor_keeps_its_layout_and_is_never_made_dense(layout):
    def build(value):
        module = nn.Linear(2, 2)
        edges = torch.sparse_coo_tensor([[1], [5]], [value], (9999, 9999), check_invariants=True)
        module.register_buffer("edges", getattr(edges, layout)())
        return module

    state = ModuleWeights(build(3.0)).state()
    assert sum(array.nbytes for array in state.values()) < 100
    module = build(0.0)
    ModuleWeights(module).restore(state)
    assert module.edges.layout == build(0.0).edges.layout
    assert module.edges.to_sparse_coo().coalesce().values().tolist() == [3.0]


def test_sparse_moments_are_restored_and_cleared():
    def embedding():
        def step(model, batch):
            return cross_entropy(model(batch[1]), batch[1])

        def optimizer(parameters):
            return torch.optim.SGD(parameters, 0.1, momentum=0.9)

        return learner(lambda: nn.Embedding(9, 3, sparse=True), step=step, optimizer=optimizer)

    first, second = embedding(), embedding()
    start = first.initial()
    for _ in range(3):
        first.step(start, 2, None)
    second.restore(first.state())
    deltas = (one.step(start, 2, None).delta for one in (first, second))
    np.testing.assert_allclose(*deltas, atol=1e-6)

    optimizer = torch.optim.SGD([weight := nn.Parameter(torch.ones(2))], 0.1)
    optimizer.state[weight]["momentum_buffer"] = torch.tensor([np.nan, 1.0]).to_sparse()
    Moments.clear_non_finite(optimizer)
    assert optimizer.state[weight]["momentum_buffer"].to_dense().tolist() == [0, 1]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_only_the_loops_thread_touches_its_moments_and_the_last_ones_are_saved(
    dtype, tmp_path, monkeypatch
):
    def build():
        model = nn.Linear(6, 3).to(dtype)
        return model, torch.optim.Adam(model.parameters())

    threads, detach = set(), torch.Tensor.detach
    model, optimizer = build()
    with p2pfl.join("local", model, optimizer, state_dir=tmp_path, **LOCAL) as swarm:
        monkeypatch.setattr(
            torch.Tensor, "detach", lambda t: threads.add(threading.get_ident()) or detach(t)
        )
        for _ in range(20):
            cross_entropy(model(X.to(dtype)), Y).backward()
            optimizer.step()
            swarm.step()
    assert threads == {threading.get_ident()}
    again = build()
    p2pfl.join("local", *again, resume=True, state_dir=tmp_path, **LOCAL).close()
    torch.testing.assert_close(again[1].state_dict()["state"], optimizer.state_dict()["state"])


@pytest.mark.parametrize("affine", [True, False])
def test_a_frozen_part_that_was_built_in_inference_mode_joins_and_resumes(affine, tmp_path):
    for _ in range(2):
        with torch.inference_mode():
            backbone = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4, affine=affine))
            nn.init.ones_(backbone[0].weight), nn.init.ones_(backbone[0].bias)
        module = nn.Sequential(backbone.requires_grad_(False).eval(), nn.ReLU(), nn.Linear(4, 2))
        optimizer = torch.optim.SGD(module[2].parameters(), 0.1)
        with p2pfl.join(
            "inference", module, optimizer, resume=True, state_dir=tmp_path, **LOCAL
        ) as swarm:
            module(torch.ones(8, 6)).square().mean().backward()
            optimizer.step()
            swarm.step()
    assert swarm.provenance.age == 2


def with_users(users, width=3, extra=None, **options):
    """Return a learner whose local table has a row for each user; only three of them have data."""

    def model():
        layers = {"head": nn.Linear(3, 3), "users": nn.Embedding(users, width)}
        return nn.ModuleDict(layers | (extra or {}))

    def step(net, batch):
        return cross_entropy(net.head(net.users(batch[1])[:, :3]), batch[1])

    return learner(model, step=step, shared=lambda name: name.startswith("head"), **options)


def trained_state(made):
    made.step(made.initial(), 3, None)
    return made.state()


def test_a_local_table_that_has_grown_keeps_its_rows():
    saved, grown = trained_state(with_users(3)), with_users(5)
    drawn = grown.state()["model:users.weight"]
    grown.restore(saved)
    expected = np.concatenate([saved["model:users.weight"], drawn[3:]])
    np.testing.assert_array_equal(grown.state()["model:users.weight"], expected)
    assert grown.evaluate_kept(grown.initial(), saved) == grown.evaluate(grown.initial())


def test_a_model_from_before_a_table_grew_predicts_for_the_new_rows_too():
    saved = trained_state(with_users(3))["model:users.weight"]
    module = with_users(5, is_embedded=True).predictor({"users.weight": saved}).module
    np.testing.assert_array_equal(module.users(torch.arange(5))[:3], saved)


@pytest.mark.parametrize(
    ("users", "width", "extra", "message"),
    [
        (3, 3, {"own": nn.Linear(2, 2)}, r"'users.weight' has the shape \(4, 3\), now \(3, 3\)"),
        (5, 4, {"own": nn.Linear(2, 2)}, r"'users.weight' has the shape \(4, 3\), now \(5, 4\)"),
        (4, 3, {"own": nn.Linear(2, 3)}, r"'own.weight' has the shape \(2, 2\), now \(3, 2\)"),
        (4, 3, {}, "a local 'own.weight', and the model now has none"),
        (4, 3, {"own": nn.Linear(2, 2), "more": nn.Linear(1, 1)}, "no local 'more.weight'"),
    ],
)
def test_any_other_change_of_local_layers_is_refused(users, width, extra, message):
    saved = trained_state(with_users(4, extra={"own": nn.Linear(2, 2)}))
    changed = with_users(users, width, extra)
    before = changed.state()
    with pytest.raises(StateError, match=message):
        changed.restore(saved)
    with pytest.raises(TaskError, match=message):  # which does not stop a node
        changed.evaluate_kept(changed.initial(), saved)
    np.testing.assert_equal(changed.state(), before)


def test_an_unchanged_model_that_makes_a_tensor_as_it_trains_resumes(caplog):
    def model():
        net = nn.Linear(6, 3)
        net.scale = None
        return net

    def step(net, batch):
        if net.training and torch.is_grad_enabled():
            net.scale = nn.Parameter(torch.ones(1), requires_grad=False)
        return cross_entropy(net(batch[0]), batch[1])

    saved = trained_state(learner(model, step=step))
    (again := learner(model)).restore(saved)
    assert "saved 'scale' is dropped" in caplog.text
    assert "model:scale" not in again.state()


def test_a_loop_whose_local_layers_have_changed_is_told_how_to_begin_anew(tmp_path):
    def run(classes, resume):
        net = nn.Sequential(nn.Linear(6, 4), nn.Linear(4, classes))
        options = {"shared": lambda name: name[0] == "0", "state_dir": tmp_path, **LOCAL}
        with p2pfl.join("local", net, resume=resume, **options) as swarm:
            swarm.step()
        return swarm.provenance.age

    assert run(2, resume=True) == 1
    with pytest.raises(StateError, match=r"local '1.weight'.*anew with join\(resume=False\)"):
        run(3, resume=True)
    assert (run(3, resume=False), run(3, resume=True)) == (1, 2)
