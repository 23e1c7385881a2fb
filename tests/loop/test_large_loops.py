"""How two loops with a large model end, with real nodes on loopback."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.loop.thread import NodeThread
from tests.loop.test_swarm import LOCAL, until


@pytest.fixture
def pair(tmp_path, monkeypatch):
    """Two loops that have met, as (swarm, weight); they would wait for each other for a minute."""
    monkeypatch.setattr(NodeThread, "last_updates_s", 30.0)
    with ExitStack() as stack:
        loops = []
        for name in "ab":
            model = nn.Linear(1100, 1000, bias=False)
            options = {"train": {"momentum": 0}, "peers": [swarm.address for swarm, _ in loops]}
            weight = nn.init.ones_(model.weight).detach()
            swarm = p2pfl.join("large", model, state_dir=tmp_path / name, **LOCAL, **options)
            stack.callback(swarm.close, sync=False)
            loops.append((swarm, weight))
        for swarm, _ in loops:
            for _ in until(lambda swarm=swarm: swarm.status()["members"]):
                pass
            swarm.step()
            swarm.sync()
        yield loops


def test_the_loop_that_ends_first_gets_the_last_update_of_the_other(pair):
    (first, early), (second, late) = pair
    early += 0.5
    first.step()
    with ThreadPoolExecutor(1) as pool:
        ending = pool.submit(first.result)
        for _ in until(lambda: second._state.x.min() > 1.2):
            assert not ending.done()
        late += 1
        second.step()
        second.sync()
        ending.result()
    assert torch.allclose(early, torch.tensor(1.75), atol=0.01)


def test_a_loop_that_is_interrupted_waits_for_nobody(pair, monkeypatch):
    monkeypatch.setattr(NodeThread, "await_updates", lambda *_: pytest.fail("it waited"))
    swarm, _ = pair[0]
    with pytest.raises(KeyboardInterrupt), swarm:
        raise KeyboardInterrupt
    assert not swarm.is_running
