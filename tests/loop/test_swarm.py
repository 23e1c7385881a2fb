"""`p2pfl.join`: training loops with real nodes on loopback; what waits, in virtual time."""

import signal
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from types import SimpleNamespace

import numpy as np
import psutil
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.core.weights import Cause, Weights
from p2pfl.errors import ConfigError, StateError
from p2pfl.learning.datasets import digits
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.storage.checkpoint_file import newest
from p2pfl.storage.identity import LOCK
from tests.loop.programs import polling, virtually

LOCAL = {"bind": "127.0.0.1", "mdns": False, "quiet": True}
X, Y, X_TEST, Y_TEST = map(torch.tensor, (*digits().train, *digits().test))


@pytest.fixture
def join(tmp_path):
    with ExitStack() as stack:
        yield lambda name, *model, **options: stack.enter_context(
            p2pfl.join("loop", *model, state_dir=tmp_path / name, **LOCAL, **options)
        )


def until(condition):
    """Iterate while the condition does not hold, in real time."""
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        yield


class Loop:
    def __init__(self, seed, rows=slice(None), norm=nn.Identity):
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(64, 32), norm(32), nn.ReLU(), nn.Linear(32, 10))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.05, momentum=0.5)
        self.x, self.y, self.rng = X[rows], Y[rows], np.random.default_rng(seed)

    def train(self, steps, swarm=None):
        for rows in self.rng.integers(len(self.y), size=(steps, 16)):
            self.optimizer.zero_grad()
            loss = nn.functional.cross_entropy(self.model(self.x[rows]), self.y[rows])
            loss.backward()
            self.optimizer.step()
            if swarm:
                swarm.step(loss)


@pytest.mark.extended
@virtually
def test_two_loops_with_five_digits_each_learn_all_ten(loops):
    low, high = Loop(0, Y < 5), Loop(1, Y >= 5)
    one = loops.join("a", low.model, low.optimizer, target_accuracy=0.9)
    other = loops.join("b", high.model, high.optimizer)
    for _ in polling(lambda: not one.is_running):
        for _ in range(100):
            low.train(1, one)
            high.train(1, other)
        with one.mixed():
            one.report(accuracy=(low.model(X_TEST).argmax(1) == Y_TEST).float().mean())
    assert one.status()["accuracy"] > 0.8
    low.train(1, one)


def test_two_real_loops_mix(join):
    plain = {"train": {"momentum": 0}, "gossip": {"catch_up_ratio": 0}}
    one = join("a", np.zeros(1), **plain)
    other = join("b", np.zeros(1), peers=[one.address], **plain)
    one.mix(np.full(1, 2.0))
    list(until(lambda: np.allclose([one.sync(), other.sync()], 1, atol=0.05)))


def test_a_loop_that_is_alone_trains_exactly_as_without_a_node(join):
    plain, joined = Loop(0, norm=nn.BatchNorm1d), Loop(0, norm=nn.BatchNorm1d)
    with join("a", joined.model, joined.optimizer) as swarm:
        joined.train(30, swarm)
        swarm.sync()
        joined.train(30, swarm)
    plain.train(60)
    torch.testing.assert_close(joined.model.state_dict(), plain.model.state_dict(), rtol=0, atol=0)
    assert swarm.status()["own_steps"] == 60


def test_a_notebook_cell_that_resumes_continues_with_head_statistics_and_moments(join):
    old, new = Loop(0, norm=nn.BatchNorm1d), Loop(1, norm=nn.BatchNorm1d)
    private_head = {"shared": lambda name: not name.startswith("3.")}
    old.train(30, first := join("a", old.model, old.optimizer, **private_head))
    second = join("a", new.model, new.optimizer, resume=True, **private_head)
    assert (first.is_running, first.status()["node"]) == (False, second.status()["node"])
    torch.testing.assert_close(new.model.state_dict(), old.model.state_dict())
    torch.testing.assert_close(*(loop.optimizer.state_dict()["state"] for loop in (old, new)))


@pytest.mark.parametrize(
    ("size", "classes", "message"),
    [
        (2, "ba", "other classes: yours 'b, a', theirs 'a, b'"),
        (2, "", "other classes: yours none, theirs 'a, b'"),
        (3, "ab", "other shape of 'weights': yours '3', theirs '2'"),
    ],
)
def test_a_checkpoint_of_another_model_is_refused_with_the_difference(join, size, classes, message):
    join("a", classes="ab").mix(np.ones(2))
    with pytest.raises(StateError, match=f"{message}.*undo that change"):
        join("a", np.ones(size), classes=classes, resume=True)


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_forked_workers_keep_neither_the_port_nor_a_connection_nor_the_lock(join):
    first = join("a", np.ones(2), open=True)
    loader = DataLoader([0], num_workers=1, persistent_workers=True, multiprocessing_context="fork")
    with closing(HTTPConnection(first.address, timeout=30)) as peer:
        peer.request("GET", "/v1/status")
        peer.getresponse().read()
        list(loader)
        inherited = psutil.Process(loader._iterator._workers[0].pid).open_files()
        assert not [file.path for file in inherited if file.path.endswith(f"/{LOCK}")]
        assert join("a", np.ones(2), port=peer.port, open=True).address == first.address
        assert peer.sock.recv(1) == b""


def test_a_layer_unfrozen_later_is_saved_and_a_new_one_is_an_error(join, tmp_path, caplog):
    loop = Loop(0)
    loop.model[0].requires_grad_(False)
    swarm = join("a", loop.model)
    loop.model[0].requires_grad_(True)
    loop.train(5, swarm)
    swarm.sync()
    trained = loop.model[0].bias.tolist()
    loop.model[3] = nn.Linear(32, 10)
    with pytest.raises(ConfigError, match="layer '3' is new"), swarm:
        swarm.step()
    assert newest(tmp_path / "a").saved.learner["model:0.bias"].tolist() == trained
    assert "0.* was frozen at the start" in caplog.text


@virtually
def test_a_stop_condition_loses_no_step(loops):
    swarm = loops.join("a", weights := np.zeros(1), minutes=0.005)
    for _ in polling(lambda: not swarm.is_running):
        weights = swarm.mix(weights + 1)
    assert loops.host("a").disk.checkpoint().saved.weights == weights


def test_arrays_are_mixed_at_the_end_and_then_follow_the_loop(join):
    with join("a", np.zeros(1)) as swarm:
        swarm._session.state.x[:], swarm._session.state.mixes = 5, 1
    assert swarm.sync() == 5
    swarm.mix(np.full(1, 7.0))
    assert swarm.sync() == 7


@virtually
def test_every_change_of_arrays_reaches_the_swarm_exactly_once(loops):
    plain = {"train": {"momentum": 0, "cycle_min_s": 0.05}, "gossip": {"catch_up_ratio": 0}}
    start = {"layers": [np.zeros(3)], "count": np.array(7)}
    swarms = [one := loops.join("a", start, **plain), loops.join("b", **plain)]
    trees, added = [swarm.mix(start) for swarm in swarms], 0
    for _ in polling(lambda: one._session.state.mixes > 20):
        trees[0], added = trees[0] | {"layers": [trees[0]["layers"][0] + 1]}, added + 1
        trees = [swarm.mix(tree) for swarm, tree in zip(swarms, trees, strict=True)]
    for _ in polling(
        lambda: all(np.allclose(s.sync()["layers"], added / 2, 0, 0.1) for s in swarms)
    ):
        pass
    assert (trees[1]["count"], trees[1]["layers"][0].dtype) == (7, np.float64)
    assert not start["layers"][0].any()
    assert loops.join("a", resume=True, **plain).mix(start)["layers"][0] == pytest.approx(
        [added / 2] * 3, abs=0.1
    )


@pytest.mark.parametrize("is_catch_up", [False, True])
def test_reading_the_mixed_arrays_does_not_undo_the_mixing(is_catch_up):
    learner = LoopLearner(weights := ArrayWeights(np.zeros(1), None, {}), None, 0)
    owner = Weights(x := np.zeros(1, np.float32))
    node = SimpleNamespace(weights=owner, mixes=0, age=0, is_giving_way=False)
    learner.load(node)
    learner.advance(node, 1, None)
    x, node.mixes = np.add(x, 100, out=None if is_catch_up else x), 1
    if is_catch_up:
        owner.replace(x, 0, Cause.CATCH_UP)
    own = weights.tree()
    learner._requests.put(None)
    learner.flush(node, 0)
    x += learner.step(x, 1, None).delta
    weights.take(own)
    learner.advance(node, 1, None)
    x += learner.step(x, 1, None).delta
    assert x == weights.tree() == 100


def test_a_container_that_jax_knows_keeps_its_type(monkeypatch):
    tree_util = SimpleNamespace(
        all_leaves=lambda items: not isinstance(items[0], SimpleNamespace),
        tree_map_with_path=lambda f, tree, is_leaf: SimpleNamespace(w=f([".w"], tree.w)),
    )
    monkeypatch.setitem(sys.modules, "jax.tree_util", tree_util)
    weights = ArrayWeights({"layer": SimpleNamespace(w=[np.zeros(1)])}, None, {})
    assert weights.layout.entries[0].name == "layer.w.0"
    assert weights.tree(np.ones(1, np.float32)) == {"layer": SimpleNamespace(w=[1])}


def test_a_variable_that_keras_does_not_train_is_private():
    class Variance(np.ndarray):
        trainable = False

    weights = ArrayWeights([np.ones(2), np.ones(3).view(Variance)], None, {})
    assert weights.summary == "2 values travel; local: 1"


@virtually
def test_weights_that_are_not_finite_are_replaced_and_never_shared(loops):
    swarm = loops.join("a", np.ones(3))
    for _ in polling(lambda: np.isfinite(swarm.mix(np.full(3, np.nan))).all()):
        pass
    assert swarm.sync().tolist() == [1, 1, 1]
    assert swarm.status()["faults"] == {"training": 1}


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda join: join("a", shard="1/2"), "shard is for task files"),
        (lambda join: join("a", {"w": "text"}), "'w' is str, expected a torch module, an array"),
        (lambda join: join("a", {"w": nn.PReLU().weight}), "weights: 'w': .*requires grad"),
        (lambda join: join("a", {"w.0": 1.0, "w": [2.0]}), "two arrays are called 'w.0'"),
        (lambda join: join("a", np.ones(2)).step(), "arrays go to swarm.mix"),
        (lambda join: join("a", np.ones(2)).mix(np.ones(3)), r"has shape \(3,\), expected \(2,\)"),
        (
            lambda join: join("a", np.ones(2)).report(accuracy=97),
            "accuracy is 97, expected a share",
        ),
    ],
)
def test_a_mistake_is_one_sentence(join, mistake, message):
    with pytest.raises(ConfigError, match=message):
        mistake(join)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("end", "code"), [("pass", 0), ("1 / 0", 1), ("signal.raise_signal(2)", -signal.SIGINT)]
)
def test_however_a_script_ends_all_its_steps_are_saved(tmp_path, end, code):
    script = f"""import numpy, p2pfl, signal, sys
swarm = p2pfl.join("loop", w := numpy.zeros(2), state_dir=sys.argv[1], **{LOCAL})
for _ in range(50): w = swarm.mix(w + 1, steps=2)
assert "torch" not in sys.modules
{end}"""
    command = [sys.executable, "-W", "error", "-c", script, tmp_path]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (ran.returncode, ran.stderr.count("Traceback")) == (code, bool(code)), ran.stderr
    saved = newest(tmp_path).saved
    assert (saved.weights.tolist(), saved.age, saved.is_last) == ([50, 50], 100, True)
