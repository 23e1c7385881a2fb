"""An application's node: its data arrive, it predicts, and it is paused."""

import asyncio
import queue
import threading

import numpy as np
import pytest

from p2pfl.errors import ConfigError, TaskError
from p2pfl.events import Exchanged, ModelChanged, PeerJoined, Scored
from p2pfl.learning.numpy_learner import MLP
from p2pfl.node.status import describe
from tests.build import test_service
from tests.build.test_service import DATA, Failing, first, points

start = test_service.start
X, Y = DATA
NONE = X[:0], Y[:0]


async def until(condition):
    async with asyncio.timeout(120):
        while not condition():  # noqa: ASYNC110 (a status has no event)
            await asyncio.sleep(0.02)


def model_of(kind):
    if kind == "numpy":
        return MLP(2, 2)
    if kind == "torch":
        return pytest.importorskip("torch", reason="torch is missing").nn.Linear(2, 2)
    return pytest.importorskip("sklearn.linear_model", reason="sklearn is missing").SGDClassifier()


def accuracy(model):
    outputs = model.predict(X)
    return np.mean((outputs.argmax(1) if outputs.ndim > 1 else outputs) == Y)


@pytest.mark.ci_cases("sklearn")
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["numpy", "torch", "sklearn"])
async def test_an_empty_device_serves_the_swarms_model_and_then_trains(start, kind):
    common = {"model": model_of(kind), "classes": [0, 1]}
    task = points(train_data=NONE, test_data=NONE, **common)
    async with (
        start(task=points(**common)) as old,
        start("new", task=task, peers=[old.address]) as new,
    ):
        await until(lambda: new.model().age and accuracy(new.model()) > 0.9)
        assert [new.status()[key] for key in ("state", "rows", "own_steps")] == ["no data", 0, 0]
        assert not old.peers[0].has_data
        task.train_data = task.test_data = X[:50], Y[:50]
        new.reload()
        await until(lambda: new.status()["accuracy"] and new.status()["own_steps"])
        await until(lambda: old.status()["intended_share"] == pytest.approx(2 / 3))


async def test_a_refused_reload_shows_until_good_data_come(start):
    async with start(task=(task := points())) as node:
        task.train_data = X, Y + 5
        node.reload()
        await until(lambda: node.status()["refused_reload"])
        assert "y has class 6" in node.status()["refused_reload"]
        assert node.status()["rows"] == 200
        task.train_data = X[:70], Y[:70]
        node.reload()
        await until(lambda: not node.status()["refused_reload"])
        assert node.status()["rows"] == 70


@pytest.mark.slow
async def test_only_the_program_learns_that_private_data_were_refused(start, tmp_path):
    privacy = {"directory": str(tmp_path / "budgets"), "steps": 3, "hours": 0, "members": 1}
    async with start(task=(task := points()), epsilon=4, privacy=privacy) as node:
        task.test_data = X, Y + 5
        node.reload()
        await until(lambda: node.status()["refused_reload"])
        assert "class" not in node.status()["refused_reload"]
        assert describe(node.node)["refused_reload"] is None


@pytest.mark.slow
async def test_scores_follow_the_test_data(start):
    async with start(task=(task := points())) as node:
        await until(lambda: (node.status()["accuracy"] or 0) > 0.9)
        task.test_data = X, 1 - Y
        node.reload()
        await until(lambda: node.status()["accuracy"] < 0.1)


@pytest.mark.ci_cases("False-numpy", "True-numpy")
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["numpy", "torch"])
@pytest.mark.parametrize("has_ids", [False, True])
async def test_private_data_that_arrive_stay_within_the_budget(start, tmp_path, has_ids, kind):
    task = points(model=model_of(kind), train_data=NONE)
    if has_ids:
        task.record_ids = lambda data: [f"case {row}" for row in range(len(data[1]))]
    privacy = {"directory": str(tmp_path / "budgets"), "steps": 3, "hours": 0, "members": 1}
    rows = np.random.default_rng(1).normal(size=(2000, 2)), np.arange(2000) % 2
    async with start(task=task, epsilon=4, privacy=privacy) as node:
        await asyncio.sleep(0.3)
        assert node.status()["epsilon_spent"] == 0
        task.train_data = rows[0][:1000], rows[1][:1000]
        node.reload()
        await until(lambda: node.status()["own_steps"] == 3)
        task.train_data = rows
        node.reload()
        await until(lambda: node.node.learner.samples == 2000)
        await until(lambda: node.status()["own_steps"] == (6 if has_ids else 3))
        assert node.status()["privacy"]["steps_left"] == 0
        status = node.status()
        assert 3.9 < status["epsilon_spent"] <= 4
        assert status["rows"] is None


@pytest.mark.slow
async def test_a_stream_that_waits_holds_nothing_up_and_loses_no_batch(start, monkeypatch):
    model, arrived = model_of("torch"), queue.Queue()
    monkeypatch.setattr("p2pfl.learning.pytorch.learner._FIRST_BATCH_S", 0.01)
    before = set(threading.enumerate())
    task = points(model=model, train_data=lambda: iter(arrived.get, None))
    async with start(task=task) as node:
        assert node.status()["state"] == "waiting"
        for _ in range(7):
            arrived.put((X.astype(np.float32), Y))
        node.reload()
        await until(lambda: node.status()["own_steps"] == 7)
        await first(node.events(), Scored)
    workers = [one for one in set(threading.enumerate()) - before if "p2pfl" in one.name]
    await until(lambda: all(one.daemon or not one.is_alive() for one in workers))
    arrived.put((X, Y))  # lets the reader end


@pytest.mark.slow
async def test_a_served_model_is_whole_and_training_leaves_it_alone(start):
    torch = pytest.importorskip("torch", reason="torch is missing")
    nn = torch.nn
    net = nn.Sequential(
        nn.Linear(2, 8), nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 2)
    )
    net[0].requires_grad_(False)
    async with start(
        task=points(model=net, shared=lambda name: name[0] != "4"), cycles=5, seal=False
    ) as node:
        early = node.model()
        outputs = early.predict(X)
        await node.stopped()
    np.testing.assert_array_equal(early.predict(X), outputs)
    assert accuracy(node.model()) == pytest.approx(node.status()["accuracy"])
    assert node.model().module is node.model().module
    net.load_state_dict({name: torch.tensor(array) for name, array in node.weights().items()})
    expected = net.eval()(torch.tensor(X).float()).detach()
    np.testing.assert_allclose(node.model().predict(X), expected, atol=1e-5)


@pytest.mark.slow
async def test_the_application_sees_which_model_it_gets(start):
    task = points(train_data=(X[:99], Y[:99]), test_data=NONE)
    async with start(task=task) as node, start("ben", peers=[node.address]) as ben:
        await until(lambda: node.node.keeper.has("shared") and node.status()["cycles"] > 15)
        await ben.stop()
        await until(
            lambda: node.model().name == "shared" and node.model("latest").age > node.model().age
        )
        kept, events = node.model(), node.events()
        assert node.status()["served"]["taken_at"] == kept.taken_at
        task.train_data = DATA
        node.reload()
        assert "new data" in (await first(events, ModelChanged)).reason
        assert node.model("shared").age == kept.age < node.model().age
        with pytest.raises(ConfigError, match="newest"):
            node.model("newest")


@pytest.mark.extended
async def test_a_paused_node_takes_no_step_and_still_receives(start):
    async with start() as anna, start("ben", peers=[anna.address]) as ben:
        ben.pause()
        await first(ben.events(), Exchanged)
        await until(lambda: ben.model().age and accuracy(ben.model()) > 0.9)
        assert (ben.status()["state"], ben.status()["own_steps"]) == ("paused", 0)
        ben.resume()
        await until(lambda: ben.status()["own_steps"])


async def test_a_failure_shows_in_the_status_and_the_log(start, caplog):
    with pytest.raises(TaskError) as raised:
        async with start(task=points(model=Failing(2, 4, 2))) as node:
            await asyncio.Event().wait()
    assert (node.status()["state"], node.status()["error"]) == ("failed", str(raised.value))
    assert "the node anna has failed" in caplog.text


async def test_nodes_meet_by_another_discovery(start):
    registry = []

    class Registered:
        def __init__(self, own):
            registry.append(own)

        async def events(self):
            for announcement in registry:
                yield announcement

    async with start(discovery=Registered) as anna, start("ben", discovery=Registered):
        assert (await first(anna.events(), PeerJoined)).peer.name == "ben"
    with pytest.raises(ConfigError, match="peers="):
        async with start(discovery="127.0.0.1:1"):
            pass


@pytest.mark.slow
async def test_a_model_that_cannot_be_copied_trains_and_gives_its_weights(start):
    def patched():
        net = model_of("torch")
        forward = net.forward
        net.forward = lambda x: 2 * forward(x)
        return net

    async with start(task=points(model=patched), cycles=1, seal=False) as node:
        await node.stopped()
    with pytest.raises(TaskError, match=r"patched forward.*node.weights"):
        node.model()
    assert set(node.weights()) == {"weight", "bias"}
