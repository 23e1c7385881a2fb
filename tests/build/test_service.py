"""`start_node` as an async service: waiting, stopping, events, and tasks in memory."""

import asyncio
import gc
import threading
import weakref
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest

import p2pfl
from p2pfl.build import load_task, task_config
from p2pfl.build.event_feed import EventStream
from p2pfl.errors import TaskError
from p2pfl.events import Exchanged, Missed, PeerJoined, PeerLeft, Scored, Stopped
from p2pfl.learning.numpy_learner import MLP
from p2pfl.storage.checkpoint_file import Checkpoints, newest

X = np.random.default_rng(0).normal(size=(200, 2))
DATA = X, (X[:, 0] > 0).astype(int)


def points(**names):
    usual = {"model": MLP(2, 4, 2), "train_data": DATA, "test_data": DATA}
    return SimpleNamespace(**usual | names)


@pytest.fixture
def start(tmp_path):
    def start(name="anna", **options):
        usual = {"task": points(), "interface": "lo", "train": {"evaluate_every_s": 0.1}}
        usual["swarm"] = "porch"
        return p2pfl.start_node(
            name=name, state_dir=tmp_path / name, **{"mdns": False} | usual | options
        )

    return start


async def first(events, kind):
    async for event in events:
        if isinstance(event, kind):
            return event
    raise AssertionError(f"the node ended without {kind.__name__}")


async def test_a_timeout_ends_only_the_wait(start):
    async with start() as node:
        events = node.events()
        for waiting in (anext(events), node.stopped()):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await waiting
        assert (await first(events, Scored)).cycle < (await first(events, Scored)).cycle


async def test_all_waiters_get_the_reason_when_the_block_is_left(start):
    async with asyncio.TaskGroup() as tasks, start() as node:
        impatient, *waiters = (tasks.create_task(node.stopped()) for _ in range(3))
        await first(node.events(), Scored)
        impatient.cancel()
        await first(node.events(), Scored)
    assert [waiter.result() for waiter in waiters] == ["stopped by the program"] * 2
    assert [event async for event in node.events()] == [Stopped("stopped by the program")]


async def test_stop_saves_and_frees_the_port_and_the_state_directory(start):
    async with start() as node:
        await first(node.events(), Scored)
        assert len(set(await asyncio.gather(node.stop(), node.stop(), node.stopped()))) == 1
        async with start() as again:
            assert (again.id, again.address) == (node.id, node.address)
            assert again.status()["age"] == node.status()["age"] > 0
            np.testing.assert_equal(again.weights(), node.weights())


@pytest.mark.parametrize("cycles", [None, 2])
async def test_a_cancelled_block_waits_for_the_last_checkpoint(
    start, tmp_path, monkeypatch, cycles
):
    """It is cancelled while `stop` or a stop condition has the node write to a slow disk."""
    loop, save = asyncio.get_running_loop(), Checkpoints.save

    def slow_save(store, saved):
        if saved.is_last:
            loop.call_soon_threadsafe(deadline.reschedule, 0)
            threading.Event().wait(0.2)
        save(store, saved)

    monkeypatch.setattr(Checkpoints, "save", slow_save)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as deadline, start(cycles=cycles) as node:
            await first(node.events(), Scored)
            await (node.stopped() if cycles else node.stop())
    assert newest(tmp_path / "anna").saved.is_last


@pytest.mark.extended
async def test_a_node_that_is_stopped_while_it_starts_leaves_no_task_or_socket(start):
    for turns in range(16):
        async with start(mdns=True):
            for _ in range(turns):
                await asyncio.sleep(0)
        assert asyncio.all_tasks() == {asyncio.current_task()}
    gc.collect()  # an open socket warns


class Failing(MLP):
    def gradient(self, weights, x, y, out):
        if threading.current_thread().name.startswith("p2pfl-worker"):
            raise OSError("the sensor is gone")
        return MLP.gradient(self, weights, x, y, out)


async def test_a_failure_reaches_the_block_the_waiters_and_the_readers(start):
    with pytest.raises(TaskError, match="sensor is gone") as caught:
        async with start(task=points(model=Failing(2, 4, 2))) as node:
            events = node.events()
            await asyncio.Event().wait()
    assert isinstance(caught.value.__cause__, OSError)
    assert (await first(events, Stopped)).error is caught.value
    with pytest.raises(TaskError, match="sensor is gone"):
        await node.stopped()


async def test_events_and_peers_follow_a_member(start):
    async with start() as anna:
        events = anna.events()
        async with start("boris", peer=anna.address) as boris:
            peer = (await first(events, PeerJoined)).peer
            assert (peer.id, peer.name, peer.address) == (boris.id, "boris", boris.address)
            assert anna.peers == [peer]
            assert await anext(anna.events()) == PeerJoined(peer)
            while (exchange := await first(events, Exchanged)).outcome != "flow":
                pass
            assert exchange.peer == peer
            assert 0 < exchange.weight < 1
        assert await first(events, PeerLeft) == PeerLeft(peer, is_graceful=True)
        assert anna.peers == boris.peers == []


async def test_events_go_on_when_the_node_takes_the_swarms_model(start):
    async with start("relay", task=None, train=None, no_data=True) as relay:
        events, without_model = relay.events(), relay.node
        async with start(peer=relay.address):
            assert (await first(events, Exchanged)).peer.name == "anna"
    assert relay.node is not without_model


async def test_a_slow_reader_is_told_what_it_has_missed(start):
    async with start(cycles=3) as node:
        slow = node.events(buffer=1)
        *scores, end = [event async for event in node.events()]
    assert "3 cycles" in end.reason
    assert [event async for event in slow] == [Missed({Scored: len(scores)}), end]


async def test_a_reader_that_stays_slow_gets_events_between_the_notices():
    stream, kinds = EventStream(1, lambda: None), []
    for _ in range(4):
        for cycle in range(3):
            stream.put(Scored(None, 0.0, {}, cycle))
        kinds.append(type(await anext(stream)))
    assert kinds == [Missed, Scored] * 2


async def test_a_reader_that_is_dropped_is_forgotten(start):
    async with start() as node:
        reader = weakref.ref(node.events())
        gc.collect()
        assert reader() is None


class WithMethods:
    learning_rate = 0.3

    def model(self):
        return MLP(2, 4, 2)

    def train_data(self):
        return DATA

    test_data = train_data


def as_module():
    module = ModuleType("points")
    vars(module).update(vars(points(learning_rate=0.3)))
    return module


@pytest.mark.parametrize("make", [WithMethods, as_module])
async def test_an_object_or_a_module_is_a_task(start, tmp_path, make):
    async with start(task=make(), target_accuracy=0.9) as node:
        assert "reached the target" in await node.stopped()
    assert node.status()["learning_rate"] == pytest.approx(0.3)
    with pytest.raises(TaskError, match=r"\(in memory\); give --task FILE"):
        load_task(task_config(tmp_path / "anna"), allow_code=True)


@pytest.mark.parametrize(
    ("task", "message"),
    [
        (vars(points()), "SimpleNamespace"),
        (SimpleNamespace(modle=1), "no function 'model', did you mean 'modle'"),
        (points(batch_size=0), "batch_size is 0"),
        (points(train_data=lambda: 1 / 0), r"test_service.py, line \d+: train_data\(\)"),
    ],
)
async def test_a_wrong_task_object_is_refused_in_one_sentence(start, tmp_path, task, message):
    with pytest.raises(TaskError, match=message):
        async with start(task=task):
            pass
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
async def test_a_torch_model_in_memory_is_copied_and_its_result_loads_back(start):
    torch = pytest.importorskip("torch", reason="torch is missing")
    model = torch.nn.Linear(2, 2)
    before = model.weight.detach().clone()
    async with start(task=points(model=model), target_accuracy=0.95) as node:
        await node.stopped()
    assert torch.equal(model.weight, before)
    model.load_state_dict({name: torch.tensor(one) for name, one in node.weights().items()})
    assert np.mean(model(torch.tensor(X).float()).argmax(1).numpy() == DATA[1]) > 0.9


@pytest.mark.slow
async def test_nodes_of_one_loop_draw_the_same_split_while_others_start_and_train(start):
    splits = []

    class Drawing(MLP):
        def gradient(self, weights, x, y, out):
            np.random.random()
            threading.Event().wait(0.01)
            return MLP.gradient(self, weights, x, y, out)

    def train_data():
        threading.Event().wait(0.2)
        splits.append(tuple(np.random.permutation(10)))
        return DATA

    async def run(name):
        async with start(name, task=points(model=Drawing(2, 4, 2), train_data=train_data)):
            await all_are_up.wait()

    all_are_up = asyncio.Barrier(3)
    await asyncio.gather(*map(run, "abc"))
    assert splits == splits[:1] * 3


@pytest.mark.parametrize(
    ("options", "hosts"),
    [
        ({}, ["127.0.0.1"]),
        ({"interface": ["::1", "127.0.0.1"]}, ["127.0.0.1"]),
        ({"bind": "0.0.0.0"}, ["0.0.0.0"]),
        ({"interface": ["lo", "eth7"]}, ["0.0.0.0", "[::]"]),
    ],
)
async def test_loopback_as_the_only_interface_restricts_where_a_node_listens(start, options, hosts):
    async with start(**options) as node:
        assert node.address.rpartition(":")[0] in hosts
