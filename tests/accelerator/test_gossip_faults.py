"""Gossip on a device, off the happy path."""

import asyncio
import gc
import logging
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

import p2pfl
from p2pfl.build.running import ungrouped
from p2pfl.core.parameters.arrays import HOST
from p2pfl.errors import DeviceError, SaveError, TaskError
from p2pfl.learning.pytorch.learner import TorchLearner
from p2pfl.learning.pytorch.weights import ModuleWeights
from p2pfl.sim.threads import wait
from p2pfl.storage.checkpoint_file import newest
from tests.accelerator.gpu import NAME
from tests.accelerator.test_gossip import INPUTS, TARGETS, on_device
from tests.loop.programs import join, meet

SIZE = 65 * 7 + 8 * 4


@pytest.fixture(autouse=True)
def small_models_count_as_large(monkeypatch, device):
    device.has_float64 = True
    monkeypatch.setattr("p2pfl.loop.background.learner.PART_VALUES", 0)
    monkeypatch.setattr("p2pfl.learning.pytorch.learner.PART_VALUES", 0)


@pytest.fixture
def fail_for_good(standin, monkeypatch):
    """Return what leaves the device as a wrong index does."""

    def fail(*_):
        raise torch.AcceleratorError("CUDA error: device-side assert triggered\nFor debugging")

    return lambda: monkeypatch.setattr(standin, "_order", fail)


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 7), nn.Tanh(), nn.Linear(7, 4))


def trainable(place):
    model = network().to(place)
    return model, torch.optim.SGD(model.parameters(), 0.1)


def train(model, optimizer, swarm, steps):
    inputs, targets = INPUTS.to(model[0].weight), TARGETS.to(model[0].weight)
    for _ in range(steps):
        optimizer.zero_grad()
        loss = mse_loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
        swarm.step(loss)


def beside_a_cpu(loops, then, steps=12):
    """Gossip on the device for some steps; return the closed swarm, and what `then` gives."""

    def program(place, steps):
        model, optimizer = trainable(place)
        with join(model, optimizer) as swarm:
            meet(swarm)
            train(model, optimizer, swarm, steps)
            if place == "cpu":
                return None
            assert swarm._session.state.arrays is not HOST
            return swarm, then(swarm, model, optimizer)

    return loops.together(a=lambda: program(NAME, steps), b=lambda: program("cpu", 3 * steps))[0]


def has_traceback(caplog):
    return any(record.exc_info for record in caplog.records)


# --- a device that has failed for good ------------------------------------------------------------


async def test_a_task_stops_with_one_sentence_and_keeps_its_checkpoint(
    tmp_path, fail_for_good, caplog
):
    def start(name, device, **options):
        data = INPUTS.numpy(), TARGETS.numpy()
        task = SimpleNamespace(model=network, loss=mse_loss, train_data=data, test_data=data)
        options |= {"bind": "127.0.0.1", "mdns": False, "device": device, "name": name}
        return p2pfl.start_node("both", task=task, state_dir=tmp_path / name, **options)

    async def run(peer):
        async with start("a", "auto", peers=[peer]) as a:
            state = a.node.state
            while state.arrays is HOST or not state.mixes:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            await a.node.checkpointer.save()
            saved.append(newest(tmp_path / "a").saved.weights.copy())
            fail_for_good()
            state.weights.on_written()  # or the copy on the host might still serve
            await a.stopped()

    saved = []
    async with start("b", "cpu") as b, asyncio.timeout(120):
        with pytest.raises(TaskError, match="a label or an index"):
            await run(b.node.transport.address)
    np.testing.assert_array_equal(newest(tmp_path / "a").saved.weights, saved[0])
    assert not has_traceback(caplog)


@pytest.mark.parametrize("found_by", ["exchange", "end"])
def test_a_loops_node_says_that_the_device_has_failed(tmp_path, fail_for_good, caplog, found_by):
    model, optimizer = trainable(NAME)
    options = {"bind": "127.0.0.1", "mdns": False, "state_dir": tmp_path}
    swarm = join(model, optimizer, **options)
    thread = swarm._session.thread
    while thread.state.arrays is HOST:
        train(model, optimizer, swarm, 1)
    thread.call(thread.node.checkpointer.save)
    fail_for_good()
    thread.state.weights.on_written()

    async def exchange():
        with thread.state.arrays.working():
            thread.state.x.add_(1)

    with caplog.at_level(logging.WARNING):
        if found_by == "exchange":
            thread.post(lambda: thread.node._spawn(exchange(), name="exchange"))
            thread._runner._thread.join()
        with pytest.raises((DeviceError, SaveError), match="a label or an index"):
            swarm._session.close("call", sync=False)
    assert caplog.text.count("has failed (CUDA error: device-side assert triggered)") == 1
    assert "disk" not in caplog.text
    assert not has_traceback(caplog)
    assert newest(tmp_path).saved.own_steps > 0


def test_tasks_that_fail_together_give_one_error():
    error = DeviceError("it has failed")
    group = ExceptionGroup("node", [ExceptionGroup("tasks", [KeyError(), error, DeviceError()])])
    assert ungrouped(group) is error


@pytest.mark.usefixtures("standin")
def test_a_copy_that_fails_leaves_the_shared_model_whole(loops, monkeypatch):
    def fail(_):
        raise DeviceError("it has failed")

    def then(swarm, *_):
        shared = swarm._session.thread.keeper.shared
        with monkeypatch.context() as patch:
            patch.setattr(swarm._session.state.arrays, "copy", fail)
            with pytest.raises(DeviceError):
                wait(shared._copy)
        return shared.model.weights.size

    assert beside_a_cpu(loops, then)[1] == SIZE


# --- the script's device --------------------------------------------------------------------------


def test_a_closed_swarm_gives_the_memory_back(loops):
    def vectors():
        gc.collect()
        tensors = (one for one in gc.get_objects() if type(one) is torch.Tensor)
        return sum(one.device.type == NAME and one.numel() == SIZE for one in tensors)

    before = vectors()
    swarm, during = beside_a_cpu(loops, lambda *_: vectors() - before)
    assert (during >= 4, vectors()) == (True, before)
    assert swarm.status()["age"] > 0


@pytest.mark.parametrize("plan", [{}, {"epochs": 12}], ids=["gossip", "by epochs"])
async def test_a_task_that_needs_the_nodes_memory_gets_it(tmp_path, monkeypatch, caplog, plan):
    step, is_taken, rows = TorchLearner.step, [False], []

    def watched(self, weights, *arguments):
        is_taken.append(isinstance(weights, torch.Tensor))
        return step(self, weights, *arguments)

    def loss(outputs, targets):
        if not outputs.is_cpu and torch.is_grad_enabled():
            if is_taken[-1] and sum(is_taken) > 2:
                raise torch.OutOfMemoryError("out of memory")
            rows.append(len(outputs))
        return mse_loss(outputs, targets)

    monkeypatch.setattr(TorchLearner, "step", watched)
    data = INPUTS.numpy(), TARGETS.numpy()
    task = SimpleNamespace(model=network, loss=loss, train_data=data, test_data=data, **plan)
    options = {"members": 1} if plan else {"cycles": 8}
    options |= {"bind": "127.0.0.1", "mdns": False, "batch_size": 32, "state_dir": tmp_path}
    train = {"steps_max": 1, "cycle_min_s": 0.01}
    async with p2pfl.start_node("alone", task=task, train=train, **options) as node:
        await node.stopped()
    assert is_taken[:9] == [False] * 2 + [True] * 3 + [False] * 4
    assert rows[-1] == 32
    assert caplog.text.count("the steps need its memory") == 1


def test_the_nodes_thread_leaves_the_first_gpu_alone(standin):
    standin.wakes_first_device = False
    with ThreadPoolExecutor() as node:
        node.submit(on_device().put, np.zeros(3, np.float32)).result()
    assert not standin.wakes_first_device


def test_a_flow_reaches_the_model_also_if_the_cpu_has_to_add_it(standin):
    weights = ModuleWeights(network().to(NAME))
    arrays, before = weights.placement.choose(), weights.read()
    standin.missing = ("add",)
    weights.move(lambda _: arrays.put(np.ones_like(before)), lambda _: True, arrays)
    np.testing.assert_array_equal(weights.read(), before + 1)
    assert "aten::add" in arrays.fault


def test_a_buffer_that_grows_later_is_refused_and_shifts_no_values():
    model = network().to(NAME)
    model.register_buffer("table", torch.ones(3, device=NAME))
    weights = ModuleWeights(model, buffers="average")
    model.table = torch.ones(5, device=NAME)
    with pytest.raises(TaskError, match="'table' has grown to"):
        weights.finite_parts(weights.placement.choose())
