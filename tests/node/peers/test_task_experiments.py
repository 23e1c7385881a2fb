"""A task mixes with no other fold and no other draw, and with the last release as before."""

import asyncio
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest

from p2pfl.core.parameters.initial import mark_of
from p2pfl.core.results.experiment import Experiment, Split
from p2pfl.learning.data.data import split_of
from tests.node.swarm import Quadratic, virtual
from tests.sim import last_release

SIZE = 400


def split(fold, rows=300, *, scales=False):
    x = np.random.default_rng(0).normal(5, 3, (rows, 6)).astype(np.float32)
    y, held = (x[:, 0] > 5).astype(int), np.arange(rows) % 5 == fold
    if scales:
        x = (x - x[~held].mean(0)) / x[~held].std(0)
    return split_of((x[~held], y[~held]), (x[held], y[held]))


@pytest.mark.parametrize("scales", [False, True])
def test_a_split_tells_another_fold_from_more_rows_and_from_a_new_scaling(scales):
    earlier = split(0, scales=scales)
    assert split(1, scales=scales).tests_on_training_of(earlier)
    assert not split(0, scales=not scales).tests_on_training_of(earlier)
    assert not split(0, 320, scales=scales).tests_on_training_of(earlier)


def drawn(seed):
    return np.random.default_rng(seed).uniform(-0.05, 0.05, SIZE).astype(np.float32)


@dataclass
class Task(Quadratic):
    """Keeps the weights that it has drawn."""

    learning_rate: float = 0.0
    task_digest: str = "ab"
    split: Split | None = None
    experiment: Experiment | None = None

    def initial(self):
        return self.target.copy()


@virtual()
async def test_tasks_that_hold_out_other_rows_of_one_table_do_not_mix(swarm, caplog):
    splits = {"a1": split(0), "b2": split(0), "c3": split(1, scales=True), "d4": split(0, 200)}
    nodes = [swarm.start(name, Task(drawn(0), split=one)) for name, one in splits.items()][:3]
    await asyncio.sleep(8)
    anna, boris, clara = nodes
    assert anna.state.mixes and not anna.rpc.is_apart(boris.id)
    assert all(one.rpc.is_apart(clara.id) and clara.rpc.is_apart(one.id) for one in (anna, boris))
    assert "c3 does not mix with us: it holds out other rows of the same table" in caplog.text


@virtual()
async def test_a_task_and_a_loop_go_on_from_one_draw(swarm):
    loop = Task(drawn(1), task_digest="", experiment=Experiment(mark=mark_of([drawn(1)])))
    nodes = swarm.start("a1", Task(drawn(0))), swarm.start("b2", loop)
    await asyncio.sleep(6)
    gaps = [max(np.abs(node.state.x - drawn(at)).max() for node in nodes) for at in (0, 1)]
    assert min(gaps) < 2e-3
    assert all(node.state.mixes for node in nodes)


@pytest.mark.slow
@virtual()
async def test_a_node_of_the_last_release_gets_sources_and_mixes(swarm, monkeypatch):
    if not last_release.is_available():
        pytest.skip(f"needs git, and the commit {last_release.COMMIT} in the history")
    anna, boris = (swarm.start(name, Task(drawn(0), split=split(0))) for name in ("a1", "b2"))
    monkeypatch.setattr("tests.node.swarm.Node", partial(last_release.node_of, last_release.LAST))
    older = swarm.start("c3", Task(drawn(0)))
    await asyncio.sleep(5)
    assert older.state.mixes and not any(older.rpc.is_apart(one.id) for one in (anna, boris))
    sent = (anna.experiments.extensions_for(one.id, None, None) for one in (boris, older))
    assert list(map(set, sent)) == [{"experiment", "sources"}] * 2
