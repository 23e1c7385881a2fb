"""What the memory estimate of a torch loop counts."""

import gc
import re
import sys

import pytest
import torch
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.errors import OutOfMemoryError
from p2pfl.machine import device

pytestmark = pytest.mark.slow

HERE = {"bind": "127.0.0.1", "mdns": False, "quiet": True}


@pytest.fixture
def needed_copies(tmp_path, monkeypatch):
    def needed(kind, dtype=torch.float32, **options):
        model = torch.nn.Linear(2500, 2000, bias=False, dtype=dtype)
        optimizer = kind and kind(model.parameters(), 0.1)
        with pytest.raises(OutOfMemoryError) as refusal:
            p2pfl.join("tight", model, optimizer, state_dir=tmp_path, **HERE, **options)
        return float(re.search(r"about (\S+) MB", str(refusal.value))[1]) / 20

    monkeypatch.setattr(device, "memory", lambda: device.Memory(0, 0, "this device"))
    return needed


@pytest.mark.extended
def test_a_loop_in_16_bits_needs_more_since_it_cannot_lend_its_model(needed_copies):
    assert needed_copies(torch.optim.SGD, torch.bfloat16) > needed_copies(torch.optim.SGD)


def test_moments_in_bfloat16_count_again_since_checkpoints_copy_them(needed_copies):
    kinds = torch.optim.Adam, torch.optim.SGD
    adam, sgd = (needed_copies(one, torch.bfloat16) for one in kinds)
    assert adam == pytest.approx(sgd + 1 + 4, abs=0.05)


@pytest.mark.extended
def test_a_loop_has_gradients_even_if_it_shows_no_optimizer(needed_copies):
    assert needed_copies(None) == needed_copies(torch.optim.SGD)


@pytest.mark.skipif(sys.platform == "win32", reason="needs fork")
def test_forked_workers_count_and_warn_but_refuse_no_start(tmp_path, monkeypatch, caplog):
    def estimate(name, free_bytes, **options):
        gc.collect()
        monkeypatch.setattr(device, "memory", lambda: device.Memory(0, free_bytes, "this device"))
        _loader = DataLoader(range(9), **options)
        with p2pfl.join(
            name, torch.nn.Linear(600, 600), state_dir=tmp_path / name, **HERE
        ) as swarm:
            return swarm.status()["memory_estimate_bytes"]

    plain = estimate("plain", 1e9)
    assert estimate("spawned", plain, num_workers=1, multiprocessing_context="spawn") == plain
    assert "forked workers" not in caplog.text
    forks = {"num_workers": 1, "multiprocessing_context": "fork"}
    once = estimate("once", plain, persistent_workers=True, **forks)
    assert plain < once < estimate("forked", plain, **forks)
    assert "give the loader num_workers=0" in caplog.text
