"""In a run by epochs, only updates cross the bus."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.epochs.rules.local.author import Author
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.common import CommonModel
from p2pfl.epochs.rules.model.products import MatrixPlace
from p2pfl.learning.pytorch import mirror
from p2pfl.learning.pytorch.bus import free_bytes
from tests.accelerator.gpu import IS_REAL, NAME
from tests.epochs.slopes import check_common_steps
from tests.epochs.test_correction import check_correction
from tests.loop.programs import Loops, join


def values(tensors):
    return torch.cat([one.detach().cpu().float().flatten() for one in tensors]).numpy()


@pytest.mark.parametrize(
    ("place", "dtype"), [(NAME, torch.float32), (NAME, torch.bfloat16), ("cpu", torch.float16)]
)
def test_the_passes_give_what_those_of_the_host_do(place, dtype, device, monkeypatch):
    monkeypatch.setattr(mirror, "_SEARCHED_AT_ONCE", 1000)
    device.missing = "take", "put_", "linalg_qr"
    torch.manual_seed(0)
    tensors = [
        one.to(place, dtype) for one in (torch.randn(70), torch.randn(40, 64), torch.randn(9))
    ]
    tensors[1] = tensors[1].T
    matrix, rng, z = MatrixPlace(70, 64, 40), np.random.default_rng(0), values(tensors)
    common, spans = CommonModel(z.copy()), [slice(3, 1500), slice(2000, z.size)]
    both = mirror.Mirrored(tensors, None), Pieces([z])
    probes = {matrix: rng.integers(-9, 9, (3, 40), np.int8)}

    def move():  # mostly too small for 16 bits
        moved = rng.standard_normal(z.size, np.float32) / 1000
        found = Author(rng, [matrix]).take(Pieces([moved]), 0 * moved, 200, 1.0)[1]
        common.add(found)
        return found

    for _ in range(3):
        theirs, own, found = move(), move(), []
        for one in both:
            one.add(theirs, own=own, times=-0.5)
            (sketch,) = one.sketches(common.weights, probes)
            above = one.above(common.weights, spans, 2e-3)
            found.append([one.sample(common.weights, spans, 7, 2), *above[:2], *sketch])
        assert np.array_equal(found[0][1], found[1][1])
        for ours, expected in zip(*found, strict=True):
            assert ours == pytest.approx(expected, abs=1e-3 * float(abs(expected).max()))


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


def test_without_room_for_a_mirror_the_model_is_copied(loops, device, monkeypatch, caplog):
    monkeypatch.setattr(getattr(torch, NAME), "get_per_process_memory_fraction", lambda _: 1e-6)
    a, b = loops.together(a=lambda: member(device, NAME), b=lambda: member(device, "cpu"))
    assert a[2] == b[2]
    assert caplog.text.count("the whole model crosses to the CPU") == 1


@pytest.mark.parametrize(
    ("cached", "peak", "share", "room"),
    [(500, 500, 1, 100), (500, 500, 0.55, 50), (500, 200, 1, 400), (200, 900, 1, 100)],
    ids=["all in use", "a limit of the process", "partly idle", "emptied"],
)
def test_room_is_what_training_does_not_need(monkeypatch, cached, peak, share, room):
    backend = getattr(torch, NAME)
    monkeypatch.setattr(backend, "mem_get_info", lambda _: (100, 1000))
    monkeypatch.setattr(backend, "memory_reserved", lambda _: cached)
    monkeypatch.setattr(backend, "max_memory_allocated", lambda _: peak)
    monkeypatch.setattr(backend, "get_per_process_memory_fraction", lambda _: share)
    assert free_bytes(torch.device(NAME)) == pytest.approx(room)


@pytest.mark.parametrize(("dtype", "moves_to"), [(torch.float32, "cpu"), (torch.bfloat16, None)])
def test_steps_from_the_common_model_lose_nothing_on_a_device(device, dtype, moves_to):
    check_common_steps(NAME, dtype, moves_to)


def test_batchnorm_is_corrected_on_the_device(device):
    check_correction(Loops(), NAME)
