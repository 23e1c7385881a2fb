"""Gossip computes on the device what it computes on the host, and only payloads cross the bus."""

import asyncio
import logging
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

import p2pfl
from p2pfl.config import GossipConfig, LimitsConfig
from p2pfl.core.codecs import LOW_RANK, NEAR
from p2pfl.core.parameters import CHUNK
from p2pfl.core.parameters.arrays import HOST
from p2pfl.core.parameters.parts import bitmap_of
from p2pfl.core.update.stage import SwarmView
from p2pfl.core.weights import Cause
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.low_rank.directions import Directions
from p2pfl.gossip.rules.update.correction import DriftCorrection
from p2pfl.gossip.rules.update.momentum import Momentum, QuasiGlobalMomentum
from p2pfl.gossip.rules.update.rule import UpdateRule
from p2pfl.gossip.rules.update.trust import TrustRatio
from p2pfl.learning.pytorch.device_arrays import DeviceArrays
from p2pfl.storage.checkpoint_file import newest
from tests.accelerator.gpu import IS_REAL, NAME
from tests.core.world import copied, initiate, normal, respond, run_all, sum64
from tests.gossip.rules.low_rank.layouts import divided, layout_of
from tests.loop.programs import join, meet

LAYOUT = layout_of((5,), (500, 400), (60, 90), (60, 90), (7,), (450, 300), statistics=3)
SCATTERED = bitmap_of(LAYOUT.size, np.arange(1, 900, 3))


@pytest.fixture(autouse=True)
def small_models_count_as_large(monkeypatch, device):
    device.has_float64 = True
    monkeypatch.setattr("p2pfl.loop.background.learner.PART_VALUES", 0)
    monkeypatch.setattr("p2pfl.learning.pytorch.learner.PART_VALUES", 0)
    monkeypatch.setattr(DeviceArrays, "batch", 2 * CHUNK)


def on_device():
    return DeviceArrays(torch.zeros(0, device=NAME).device)


# --- the arithmetic -------------------------------------------------------------------------------


def member(seed, arrays):
    rule = UpdateRule(
        momentum=Momentum(QuasiGlobalMomentum(0.5), lambda _: 0.5),
        trust=TrustRatio(LAYOUT),
        correction=DriftCorrection(LAYOUT.size),
    )
    rng = np.random.default_rng(seed)
    x = normal(LAYOUT.size) / 20
    state = GossipState(x, GossipConfig(), LimitsConfig(), rule, rng, age=1000)
    state.directions = Directions(divided(LAYOUT), rng)
    state.place_on(arrays)
    return state


def update(state, seed, scale=1.0):
    """Chunks and arrays differ in size, so that each has a bound of its own."""
    delta = normal(LAYOUT.size, seed) * np.linspace(1e-4, 3e-3, LAYOUT.size, dtype=np.float32)
    state.drift()
    state.rule.on_update(4, 0.1)
    scaled = state.rule.scale(state.arrays.put(delta * scale), SwarmView({}, False))
    run_all(state.apply(scaled, 4, 0.1, state.lineage))
    state.on_cycle(0.1, 0.1, 0.0)


def exchange(ours, theirs, codec, part=b""):
    pending, request = initiate(ours, "bb", 0.0, codec, part)
    reply, _ = respond(theirs, request)
    mixed, mixing = ours.settle(pending, copied(reply), peers_pace=40.0)
    run_all(mixing)
    assert mixed.norm.norm > 0
    return request.payload.nbytes + reply.payload.nbytes


def vectors(state):
    saved = state.rule.saved(has_room=True, is_last=True)
    terms = {name: saved[name] for name in ("momentum", "previous", "correction")}
    return {"x": state.weights.read(), "mean": state.swarm_model(), **terms}


def after_cycles(arrays, codec="float32", part=b""):
    ours, theirs = member(1, arrays), member(2, HOST)
    for cycle, scale in enumerate((1, 1, 30, 1)):
        update(ours, 1, scale), update(theirs, 9 + cycle, 8)
        exchange(ours, theirs, codec, part), exchange(theirs, ours, codec, part)
        ours.rule.correction._has_excluded = False  # `respond` states no pace
    return ours


def assert_near(found, expected, share):
    start = normal(LAYOUT.size) / 20
    for name, values in vectors(expected).items():
        moved = values - (0 if name in ("momentum", "correction") else start)
        # rounding decides whether a few values count as `UNMOVED`
        errors = np.sort(np.abs(vectors(found)[name] - values))[:-5]
        assert np.linalg.norm(errors) < share * np.linalg.norm(moved), name


@pytest.mark.parametrize(
    ("codec", "part", "share"),
    [("float32", b"", 1e-4), ("float32", SCATTERED, 1e-4), (NEAR, SCATTERED, 0.02)],
    ids=["whole", "part", "near"],
)
def test_update_momentum_correction_and_mean_are_those_of_the_host(codec, part, share):
    found = after_cycles(arrays := on_device(), codec, part)
    assert_near(found, after_cycles(HOST, codec, part), share)
    assert not arrays.fault


@pytest.mark.parametrize("precision", ["highest", "high"])
def test_low_rank_beside_a_cpu_keeps_the_sum_and_mixes_as_far(precision):
    def distances(arrays):
        ours, theirs = member(1, arrays), member(2, HOST)
        update(ours, 0), update(theirs, 1)
        total = sum64(ours.weights.read(), theirs.x)
        for pair in (ours, theirs), (theirs, ours), (ours, theirs), (theirs, ours):
            exchange(*pair, LOW_RANK)
            assert np.abs(sum64(ours.weights.read(), theirs.x) - total).max() < 1e-7
            yield np.linalg.norm(ours.weights.read() - theirs.x)
            yield np.linalg.norm(ours.swarm_model() - theirs.x)

    expected, arrays = list(distances(HOST)), on_device()
    torch.set_float32_matmul_precision(precision)
    try:
        with torch.autocast(NAME, torch.bfloat16), torch.inference_mode():
            assert list(distances(arrays)) == pytest.approx(expected, rel=2e-3)
    finally:
        torch.set_float32_matmul_precision("highest")
    assert not arrays.fault


@pytest.mark.usefixtures("standin")
def test_a_cycle_of_low_rank_moves_little_more_than_its_payloads_over_the_bus(device):
    ours, theirs = member(1, on_device()), member(2, HOST)
    for cycle in range(3):
        update(theirs, 9 + cycle)
        with device.counting() as usage:
            update(ours, cycle)
            wire_bytes = exchange(ours, theirs, LOW_RANK) + exchange(theirs, ours, LOW_RANK)
    assert usage.bytes_up - 4 * LAYOUT.size + usage.bytes_down < 1.5 * wire_bytes
    assert usage.waits <= 20


@pytest.mark.parametrize(
    "missing", ["dot", "mm", "sub", "segment_reduce", "masked_fill_", "float64"]
)
@pytest.mark.usefixtures("standin")
def test_what_the_device_cannot_do_is_done_by_the_cpu(device, missing):
    def run(arrays):
        ours, theirs = member(1, arrays), member(2, HOST)
        for cycle in range(3):
            update(ours, cycle), update(theirs, 9 + cycle)
            exchange(ours, theirs, "float32")
        total = sum64(ours.weights.read(), theirs.x)
        exchange(ours, theirs, LOW_RANK)
        ours.place_on(HOST)
        assert np.abs(sum64(ours.x, theirs.x) - total).max() < 1e-7
        return ours.rule.saved(has_room=True, is_last=True)["momentum"]

    device.missing, device.has_float64 = (missing,), missing != "float64"
    np.testing.assert_allclose(run(arrays := on_device()), run(HOST), atol=1e-6)
    assert missing in arrays.fault


def test_nothing_moves_amid_a_flow_and_a_reply_finds_the_weights_that_have_moved():
    ours, theirs = member(1, arrays := on_device()), member(2, on_device())
    update(ours, 0), update(theirs, 1)
    total = sum64(ours.weights.read(), theirs.weights.read())
    pending, request = initiate(ours, "bb", 0.0, LOW_RANK)
    reply, _, mixing = theirs.on_request("aa", 1, request, newest_steps=0, now=0.0)
    for state in ours, theirs:
        state.place_on(HOST)
    assert ours.arrays is HOST is not theirs.arrays
    run_all(mixing), run_all(ours.settle(pending, copied(reply))[1])
    assert np.abs(sum64(ours.x, theirs.weights.read()) - total).max() < 1e-7
    assert not arrays.fault


def test_a_replacement_goes_to_the_device():
    state = after_cycles(on_device())
    state.weights.replace(np.ones(LAYOUT.size, np.float32), 5000, Cause.RESTORE)
    update(state, 0, scale=0)
    assert state.x.device.type == NAME
    assert (state.swarm_model() == 1).all()


@pytest.mark.skipif(not IS_REAL, reason="needs a GPU: the stand-in captures all threads")
def test_a_script_captures_a_graph_while_the_node_exchanges(device):
    ones = torch.ones(4, device=NAME)

    def work():
        doubled = 2 * ones
        with ThreadPoolExecutor() as node:
            ours, theirs = node.submit(after_cycles, arrays).result(), member(2, HOST)
            node.submit(exchange, ours, theirs, LOW_RANK).result()
        return doubled + 1

    arrays = on_device()
    found, replay = device.captured(work)
    replay()
    assert found.tolist() == [3] * 4
    assert not arrays.fault


# --- whole nodes ----------------------------------------------------------------------------------

INPUTS = torch.randn(64, 64, generator=torch.Generator().manual_seed(0))
TARGETS = INPUTS[:, :4].sin()


def network():
    torch.manual_seed(0)
    layers = nn.Linear(64, 200), nn.BatchNorm1d(200), nn.Linear(200, 200), nn.Tanh()
    return nn.Sequential(*layers, nn.Linear(200, 4))


def script(place, rows, steps=30, after_step=lambda *_: None, **options):
    """Return where the node has computed in each step, and the result's loss on all rows."""
    model = network().to(place)
    optimizer, places = torch.optim.SGD(model.parameters(), 0.1), []
    inputs, targets = INPUTS[rows].to(place), TARGETS[rows].to(place)
    with join(model, optimizer, **options) as swarm:
        meet(swarm)
        for step in range(steps):
            optimizer.zero_grad()
            loss = mse_loss(model(inputs.to(model[0].weight)), targets.to(model[0].weight))
            loss.backward()
            optimizer.step()
            swarm.step(loss)
            places.append(str(swarm._session.state.arrays.device).partition(":")[0])
            after_step(step, model)
    return places, mse_loss(model.cpu().eval()(INPUTS), TARGETS).item()


def pair(loops, place, **options):
    return loops.together(
        a=lambda: script(place, slice(32), **options), b=lambda: script("cpu", slice(32, 64))
    )


def test_a_loop_on_the_device_learns_with_one_on_a_cpu_what_neither_learns_alone(loops, caplog):
    (places, loss), (_, other_loss) = pair(loops, NAME)
    assert set(places[3:]) == {NAME}
    assert max(loss, other_loss) < 0.1
    assert "gossip computes on the CPU" not in caplog.text


def test_a_setting_keeps_a_loops_gossip_on_the_host(loops, caplog):
    (places, loss), _ = pair(loops, NAME, gossip={"on_device": False})
    assert set(places) == {"cpu"}
    assert loss < 0.1
    assert not [one for one in caplog.records if one.levelno >= logging.WARNING]


async def test_a_setting_keeps_a_tasks_gossip_on_the_host(tmp_path):
    data = INPUTS.numpy(), TARGETS.numpy()
    task = SimpleNamespace(model=network, loss=mse_loss, train_data=data, test_data=data)
    options = {"bind": "127.0.0.1", "mdns": False, "state_dir": tmp_path, "cycles": 3}
    async with p2pfl.start_node("a", task=task, gossip={"on_device": False}, **options) as node:
        await node.stopped()
    assert NAME in node.node.learner.summary
    assert node.node.state.arrays is HOST


@pytest.mark.parametrize(
    ("cause", "from_step", "reason"),
    [
        ("memory", 0, "standin:0 lacks"),
        ("memory", 10, "is nearly full"),
        ("query", 0, "cannot tell its free memory"),
        ("operator", 10, "aten::dot is not implemented"),
        ("moved", 10, None),
    ],
)
@pytest.mark.usefixtures("standin")
def test_a_loop_goes_on_with_the_host_and_says_why(
    loops, device, caplog, monkeypatch, cause, from_step, reason
):
    def spoil(step, model=None):
        if step != from_step:
            return
        if cause == "memory":
            monkeypatch.setattr(device, "mem_get_info", lambda _: (1 << 10, 1 << 40))
        elif cause == "query":
            monkeypatch.setattr(device, "mem_get_info", Mock(side_effect=RuntimeError))
        elif cause == "operator":
            device.missing = ("dot",)
        else:
            model.cpu()

    spoil(0)
    with caplog.at_level(logging.WARNING):
        (places, loss), _ = pair(loops, NAME, after_step=spoil)
    assert (places[9], places[-1]) == (NAME if from_step else "cpu", "cpu")
    assert loss < 0.1
    assert caplog.text.count(reason or "gossip computes on the CPU") == bool(reason)


def test_a_loop_on_a_device_without_float64_learns_all_the_same(loops, standin, caplog):
    standin.has_float64 = False
    (places, loss), _ = pair(loops, NAME)
    assert places[-1] == "cpu"
    assert loss < 0.1
    assert caplog.text.count("does not support float64") == 1


async def test_a_task_on_the_device_mixes_with_one_on_a_cpu_and_each_opens_the_other(tmp_path):
    def start(name, device, rows, **options):
        data = INPUTS[rows].numpy(), TARGETS[rows].numpy()
        task = SimpleNamespace(
            model=network, loss=mse_loss, learning_rate=0.01, train_data=data, test_data=data
        )
        options |= {"bind": "127.0.0.1", "mdns": False, "device": device, "name": name}
        return p2pfl.start_node("both", task=task, state_dir=tmp_path / name, **options)

    async def run(first, second):
        async with (
            start("a", first, slice(32)) as a,
            start("b", second, slice(32, 64), peers=[a.node.transport.address]) as b,
            asyncio.timeout(120),
        ):
            states = a.node.state, b.node.state
            first_steps = [state.own_steps for state in states]
            while not all(one.mixes > 5 and one.updates > 5 for one in states):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert [one.arrays is HOST for one in states] == [first == "cpu", second == "cpu"]
        for name, state in zip("ab", states, strict=True):
            saved = newest(tmp_path / name).saved
            np.testing.assert_array_equal(saved.weights, state.arrays.get(state.x))
            assert np.any(saved.momentum)
        return first_steps, [state.own_steps for state in states]

    _, last_steps = await run("auto", "cpu")
    first_steps, _ = await run("cpu", "auto")
    assert np.all(np.array(first_steps) >= last_steps)
