"""In a run by epochs, only updates cross the bus."""

import asyncio
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

import p2pfl
from p2pfl.core.parameters.arrays import HOST
from p2pfl.epochs.rules.local.author import Author
from p2pfl.epochs.rules.local.factors import strongest
from p2pfl.epochs.rules.local.mirrored import Mirror, Mirrored
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.common import NO_MOVE, CommonModel
from p2pfl.epochs.rules.model.products import MatrixPlace
from p2pfl.epochs.training.task_weights import TaskWeights
from p2pfl.learning.pytorch.device_arrays import DeviceArrays
from p2pfl.learning.pytorch.flat_parameters import FlatParameters
from p2pfl.learning.pytorch.free_memory import lack_of_room
from p2pfl.learning.pytorch.learner import TorchLearner
from tests.accelerator.gpu import IS_REAL, NAME
from tests.accelerator.test_gossip import INPUTS, TARGETS, network
from tests.epochs.slopes import check_common_steps
from tests.epochs.test_correction import check_correction
from tests.loop.programs import Loops, join


def values(tensors):
    return torch.cat([one.detach().cpu().float().flatten() for one in tensors]).numpy()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_passes_give_what_those_of_the_host_do(dtype, device):
    device.missing = "take", "put_", "linalg_qr"
    torch.manual_seed(0)
    shapes = (70,), (40, 64), (9,), (64, 40)
    tensors = [torch.randn(shape).to(NAME, dtype) for shape in shapes]
    tensors[1] = tensors[1].T
    matrices = MatrixPlace(70, 64, 40), MatrixPlace(2639, 64, 40)
    rng, z = np.random.default_rng(0), values(tensors)
    common, spans = CommonModel(z.copy()), [slice(3, 1500), slice(2000, z.size)]
    arrays = DeviceArrays(tensors[0].device, has_stream=False)
    arrays.batch = 1000
    flat, mirror = FlatParameters(tensors, None), Mirror(arrays)
    probes = {one: rng.integers(-9, 9, (5, 40), np.int8) for one in matrices}

    def move():  # mostly too small for 16 bits
        moved = rng.standard_normal(z.size, np.float32) / 1000
        found = Author(rng, matrices).take(Pieces([moved]), 0 * moved, 400, 1.0)[1]
        common.add(found)
        return found

    def passes(one, theirs, own):
        one.add(theirs, own=own, times=-0.5)
        sketch = one.sketch(common.weights, probes)
        above = one.above(common.weights, spans, 2e-3)
        products = tuple(found.product for found in strongest([sketch], 0.7, one.arrays))
        assert len(products) == 2
        Pieces([sent := np.zeros_like(z)]).add(NO_MOVE._replace(products=products))
        found = one.sample(common.weights, spans, 7, 2), np.array(one.norms(common.weights))
        return above.at, sent, above.values, *found, *one.arrays.get_all(sketch[1:])

    for _ in range(3):
        moves = move(), move()
        with arrays.working(), flat.lent() as lent:
            ours = passes(Mirrored(lent, mirror), *moves)
        hosts = passes(Pieces([z]), *moves)
        assert np.array_equal(ours[0], hosts[0])
        # a value at the edge may be rounded to the next integer
        assert np.linalg.norm(ours[1] - hosts[1]) < 0.2 * np.linalg.norm(hosts[1])
        for one, expected in zip(ours[2:], hosts[2:], strict=True):
            assert one == pytest.approx(expected, abs=1e-3 * float(abs(expected).max()))
    assert not arrays.fault


def member(device, place, dtype=torch.float32, moves_to=None):
    """Return the use of the bus, and the values in each meeting and at the end."""
    torch.manual_seed(0)
    small = (nn.Linear(8, 8) for _ in range(8))
    layers = nn.Linear(1024, 1024), nn.Linear(1024, 8), nn.BatchNorm1d(8), *small
    layers[0].weight.data[0, :9] = 9  # where a mirror is not exact
    model = nn.Sequential(*layers).to(place, dtype)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, fused=True)
    batches, used, seen = torch.randn(2, 5, 4, 1024)[int(place == NAME)], [], []
    with join(model, optimizer, samples=20) as swarm:
        for epoch in swarm.epochs(2, batches, wait_for=2):
            for x in epoch:
                optimizer.zero_grad()
                model(x.to(layers[0].weight)).square().mean().backward()
                optimizer.step()
                with device.counting() as usage:
                    swarm.step()
                used.append(usage)
            before = values(model.parameters())
            if epoch == 0:
                with device.counting() as shown, swarm.mixed():
                    pass
                assert np.array_equal(values(model.parameters()), before)
            with torch.inference_mode(), swarm.together():
                seen.append(values([*model.parameters(), layers[2].running_mean]).tobytes())
            if moves_to:
                model.to(moves_to)
                optimizer.state.clear()
    return used, shown, seen


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_steps_and_mixed_move_little_and_meetings_have_the_bits_of_a_cpu(loops, device, dtype):
    (used, shown, seen), (*_, on_cpu) = loops.together(
        a=lambda: member(device, NAME, dtype), b=lambda: member(device, "cpu", dtype)
    )
    assert seen == on_cpu
    if IS_REAL:
        return
    # the mean, since one step may add two of the other's updates, and the next none
    sharing = [one.bytes_up + one.bytes_down for one in used[3:] if one.bytes_down > 1000]
    assert np.mean(sharing) < 500_000, "the model has a million values"
    for one in (*used[3:], shown):  # at first, the mirror and a checkpoint cross
        assert max(one.bytes_up, one.bytes_down) < 350_000
        assert one.waits < 22, "that would be one for each parameter"


async def test_a_task_keeps_its_weights_on_the_device_and_ends_with_those_of_a_cpu(
    device, tmp_path, monkeypatch
):
    monkeypatch.setattr("p2pfl.learning.pytorch.learner.PART_VALUES", 0)
    step, uploads = TorchLearner.step, []

    def counted(self, *arguments):
        with device.counting() as usage:
            update = step(self, *arguments)
        if NAME in self.summary:
            uploads.append(usage.bytes_up + usage.bytes_down)
        return update

    def start(name, place, rows, **options):
        data = INPUTS[rows].numpy(), TARGETS[rows].numpy()
        task = SimpleNamespace(
            model=network, loss=mse_loss, train_data=data, test_data=data, epochs=20, batch_size=32
        )
        train = {"steps_max": 1, "cycle_min_s": 0.01}
        options |= {"bind": "127.0.0.1", "mdns": False, "device": place, "train": train}
        options |= {"name": name, "members": 2, "state_dir": tmp_path / name}
        return p2pfl.start_node("both", task=task, **options)

    monkeypatch.setattr(TorchLearner, "step", counted)
    async with (
        start("a", "auto", slice(32)) as a,
        start("b", "cpu", slice(32, 64), peers=[a.address]) as b,
    ):
        await asyncio.gather(a.stopped(), b.stopped())
    own_count = {"1.num_batches_tracked": 0}
    np.testing.assert_equal(a.weights() | own_count, b.weights() | own_count)
    (model := network()).load_state_dict({k: torch.from_numpy(v) for k, v in a.weights().items()})
    assert mse_loss(model(INPUTS), TARGETS) < 0.5 * mse_loss(network()(INPUTS), TARGETS)
    assert IS_REAL or max(uploads[1:]) < 30_000, "the model has 54,000 values, and a batch 2,200"


def test_a_tasks_weights_do_on_the_device_what_they_do_on_the_host():
    def course(arrays):
        rng, matrix = np.random.default_rng(0), MatrixPlace(10, 40, 50)
        common = CommonModel(rng.standard_normal(2013, np.float32))
        weights, seen = TaskWeights(common.weights.copy(), 2010), []
        for cycle in range(4):
            moved = rng.standard_normal(2010, np.float32) / 100
            theirs = Author(rng, [matrix]).take(Pieces([moved]), 0 * moved, 200, 1.0)[1]
            common.add(theirs)
            weights.place_on(arrays if cycle < 3 else HOST)
            with weights.lend(with_statistics=True) as (z, statistics):
                z.add(theirs)
                statistics += 1
                if cycle:  # the first common step finds no mirror
                    seen.append(z.norms(common.weights))
            weights.set_offset_aside(common.weights, NO_MOVE, [])
            assert weights.arrays.get(weights.z)[:2010] == pytest.approx(common.weights[:2010])
            weights.add(weights.arrays.put(rng.standard_normal(2013, np.float32) / 100))
            weights.add_offset_back()
        return np.concatenate([*seen, weights.read()])

    arrays = DeviceArrays(torch.zeros(0, device=NAME).device)
    assert course(arrays) == pytest.approx(course(HOST), abs=1e-4)
    assert not arrays.fault


def short_run(place, after_end=lambda model: None):
    model = network().to(place)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with join(model, optimizer, samples=20) as swarm:
        for _ in swarm.steps(3, wait_for=2):
            model(torch.randn(8, 64).to(place)).square().mean().backward()
            optimizer.step()
            swarm.step()
        after_end(model)
    return values(model.parameters()).tobytes()


def test_without_an_operator_the_cpu_does_that_part_and_the_user_is_told(loops, standin, caplog):
    standin.missing = ("dot",)
    a, b = loops.together(a=lambda: short_run(NAME), b=lambda: short_run("cpu"))
    assert a == b
    assert caplog.text.count("aten::dot is not implemented") == 1


def test_a_write_after_the_end_is_noticed_and_a_move_is_none(loops, caplog):
    a, b = loops.together(
        a=lambda: short_run(NAME, lambda model: model[2].weight.data[7, 7].add_(1)),
        b=lambda: short_run(NAME, lambda model: model.cpu()),
    )
    assert a == b
    assert caplog.text.count("the sealed model replaces") == 1


def test_a_far_member_learns_with_a_mirror_what_it_does_without(device):
    def program(place, slope):
        model = nn.Linear(4, 1, bias=False).to(place)
        nn.init.ones_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with join(model, optimizer, samples=20) as swarm:
            for epoch in swarm.epochs(2, range(50), wait_for=2):
                for _ in epoch:
                    optimizer.zero_grad()
                    (slope * model.weight).sum().backward()
                    optimizer.step()
                    swarm.step()
                with swarm.together():
                    pass
        return values(model.parameters())

    def result(place):
        loops = Loops()
        loops.host("a").latency_s = 0.16
        return loops.together(a=lambda: program(place, 1), b=lambda: program("cpu", 2))[0]

    assert result(NAME) == pytest.approx(result("cpu"), abs=0.02)


def test_a_model_may_leave_its_device_during_the_run(loops, device):
    a, b = loops.together(
        a=lambda: member(device, NAME, moves_to="cpu"), b=lambda: member(device, "cpu")
    )
    assert a[2] == b[2]


@pytest.mark.parametrize(
    ("shares", "dtype", "reason"),
    [
        ([1e-6], torch.float32, "lacks"),
        ([1, 1, 1, 1e-6], torch.bfloat16, "is nearly full"),
        ([RuntimeError("no such query")], torch.float32, "cannot tell its free memory (no such"),
    ],
    ids=["at first", "later", "unknown"],
)
def test_without_room_for_a_mirror_the_model_is_copied(
    loops, device, monkeypatch, caplog, shares, dtype, reason
):
    monkeypatch.setattr(
        getattr(torch, NAME), "get_per_process_memory_fraction", Mock(side_effect=shares)
    )
    a, b = loops.together(
        a=lambda: member(device, NAME, dtype), b=lambda: member(device, "cpu", dtype)
    )
    assert a[2] == b[2]
    assert caplog.text.count("the whole model crosses to the CPU") == caplog.text.count(reason) == 1


@pytest.mark.parametrize(
    ("cached", "peak", "share", "room", "spare"),
    [
        (500, 500, 1, 100, 100),
        (500, 500, 0.55, 50, 50),
        (500, 200, 1, 100, 400),
        (200, 900, 1, 100, 100),
    ],
    ids=["all in use", "a limit of the process", "partly idle, or a reset peak", "emptied"],
)
def test_room_is_what_training_does_not_need(monkeypatch, cached, peak, share, room, spare):
    backend = getattr(torch, NAME)
    monkeypatch.setattr(backend, "mem_get_info", lambda _: (100, 1000))
    monkeypatch.setattr(backend, "memory_reserved", lambda _: cached)
    monkeypatch.setattr(backend, "max_memory_allocated", lambda _: peak)
    monkeypatch.setattr(backend, "get_per_process_memory_fraction", lambda _: share)
    lack = partial(lack_of_room, torch.device(NAME))
    assert (lack(room), lack(room + 7)) == ("", f"{NAME} lacks 7 B")
    assert not lack(2 * spare, is_taken=True)
    assert lack(2 * spare + 1, is_taken=True) == f"{NAME} is nearly full"


@pytest.mark.parametrize(("dtype", "moves_to"), [(torch.float32, "cpu"), (torch.bfloat16, None)])
def test_steps_from_the_common_model_lose_nothing_on_a_device(device, dtype, moves_to):
    check_common_steps(NAME, dtype, moves_to)


def test_batchnorm_is_corrected_on_the_device(device):
    check_correction(Loops(), NAME)
