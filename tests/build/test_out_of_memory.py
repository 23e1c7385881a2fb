"""Running out of memory loses nothing, and blames nobody else."""

import asyncio
import threading
from contextlib import closing

import numpy as np
import pytest

import p2pfl
from p2pfl.build import running
from p2pfl.errors import OutOfMemoryError
from p2pfl.machine.worker import Worker
from p2pfl.storage.checkpoint_file import newest
from tests.cli.commands import refusal

LOCAL = {"bind": "127.0.0.1", "mdns": False}
SENTENCE = "this device has run out of memory"


def exhaust(*_, **__):
    np.empty(1 << 60, np.uint8)


def start(folder, **options):
    return p2pfl.start_node("tight", task="digits-numpy", state_dir=folder, **LOCAL, **options)


async def run(folder, **options):
    async with asyncio.timeout(120), start(folder, **options) as node:
        await node.stopped()


def test_a_task_file_is_not_blamed(tmp_path):
    (tmp_path / "big.py").write_text("train_data = test_data = model = lambda: bytes(1 << 60)")
    with pytest.raises(OutOfMemoryError, match=rf"^{SENTENCE} in train_data\(\)"):
        asyncio.run(p2pfl.start_node("tight", task=tmp_path / "big.py", **LOCAL).__aenter__())


@pytest.mark.slow
@pytest.mark.parametrize(
    "place",
    [
        "gossip.rules.exchange.swarm_mean.SwarmMean.watch",
        "gossip.rules.exchange.GossipState.build_request",
    ],
)
async def test_nodes_save_and_stop_when_they_cannot_mix(tmp_path, monkeypatch, caplog, place):
    monkeypatch.setattr(f"p2pfl.{place}", exhaust)

    async def pair():
        async with start(tmp_path / "a", name="a") as first:
            while not first.status()["age"]:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await run(tmp_path / "b", name="b", peers=[first.address])

    with pytest.raises(OutOfMemoryError, match=SENTENCE):
        await pair()
    assert all(newest(tmp_path / name).saved.is_last for name in "ab")
    assert "Traceback" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    "place",
    ["absence.shared_model.SharedModel.copy_if_shared", "results.seals.sealer.Sealer._answer"],
)
async def test_a_node_saves_and_stops_when_it_cannot_keep_or_seal(tmp_path, monkeypatch, place):
    monkeypatch.setattr(f"p2pfl.{place}", exhaust)
    with pytest.raises(OutOfMemoryError, match=SENTENCE):
        await run(tmp_path)
    assert newest(tmp_path).saved.is_last


async def test_a_failing_node_saves_although_its_program_ends_meanwhile(tmp_path, monkeypatch):
    is_stopping = asyncio.Event()

    async def linger(_):
        is_stopping.set()
        await asyncio.Event().wait()

    monkeypatch.setattr("p2pfl.node.lifetime.ProofQueue.flush", linger)
    monkeypatch.setattr("p2pfl.node.lifetime.OneWayLinks.tick", exhaust)
    with pytest.raises(OutOfMemoryError):
        async with start(tmp_path):
            await is_stopping.wait()
    assert newest(tmp_path).saved.is_last


async def test_a_program_learns_that_its_node_has_failed_at_the_last_save(tmp_path, monkeypatch):
    is_up = asyncio.Event()
    monkeypatch.setattr("p2pfl.node.lifetime.OneWayLinks.tick", lambda _: is_up.set())
    monkeypatch.setattr("p2pfl.node.lifetime.Lifetime.save", exhaust)
    with pytest.raises(OutOfMemoryError):
        async with start(tmp_path):
            await is_up.wait()


def test_a_checkpoint_that_does_not_fit_is_not_damaged_and_stays(tmp_path, monkeypatch):
    asyncio.run(run(tmp_path, cycles=2))
    before = {path: path.read_bytes() for path in tmp_path.rglob("*.safetensors")}
    monkeypatch.setattr("p2pfl.storage.checkpoint_file._read_array", exhaust)
    with pytest.raises(OutOfMemoryError, match=SENTENCE):
        asyncio.run(run(tmp_path, cycles=2))
    assert SENTENCE in refusal("export", tmp_path, tmp_path / "model.npz")
    assert {path: path.read_bytes() for path in tmp_path.rglob("*.safetensors")} == before


def test_a_loop_saves_its_weights_without_room_for_the_moments(tmp_path, monkeypatch, caplog):
    with p2pfl.join("tight", np.zeros(2), state_dir=tmp_path, quiet=True, **LOCAL) as swarm:
        swarm.mix(np.ones(2))
        monkeypatch.setattr("p2pfl.loop.background.learner.LoopLearner.state", exhaust)
    assert newest(tmp_path).saved.weights.tolist() == [1, 1]
    assert "lacks the optimizer's moments" in caplog.text


@pytest.mark.parametrize("call", ["mix", "sync", "result", "close"])
def test_a_loop_goes_on_alone_only_if_it_catches_its_nodes_error(tmp_path, monkeypatch, call):
    with p2pfl.join("tight", np.zeros(2), state_dir=tmp_path, quiet=True, **LOCAL) as swarm:
        [node] = (one for one in threading.enumerate() if one.name == "p2pfl-node")
        monkeypatch.setattr("p2pfl.node.lifetime.OneWayLinks.tick", exhaust)
        node.join(120)
        arguments = [np.ones(2)] if call == "mix" else []
        with pytest.raises(OutOfMemoryError, match=SENTENCE):
            getattr(swarm, call)(*arguments)
        assert newest(tmp_path).saved.is_last
        assert swarm.mix(np.ones(2)).tolist() == [1, 1]


async def test_a_worker_starts_no_thread_later(monkeypatch):
    with closing(Worker()) as worker, monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", exhaust)
        both = threading.Barrier(2)
        assert {*await asyncio.gather(worker(both.wait), worker(both.wait))} == {0, 1}


@pytest.mark.slow
async def test_a_failure_just_before_the_block_ends_is_raised_only_once(tmp_path, monkeypatch):
    async def leave_as_it_fails():
        async with start(tmp_path) as node:
            monkeypatch.setattr("p2pfl.gossip.rules.exchange.GossipState.apply", exhaust)
            while not node._task.done():  # noqa: ASYNC110 (it must be ahead of the callbacks)
                await asyncio.sleep(0)

    with pytest.raises(OutOfMemoryError):
        await leave_as_it_fails()
    assert not running.unreported_failures
