"""`node.model("mine")`, and `p2pfl stats` for a task."""

import asyncio
import json
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from click.testing import CliRunner

import p2pfl
from p2pfl.cli import cli
from p2pfl.cli.device_stats import comparison, comparison_lines
from p2pfl.errors import ConfigError
from p2pfl.learning.numpy_learner import MLP

X = np.random.default_rng(0).normal(size=(600, 20)).astype(np.float32)
Y = (X.sum(1) > 0).astype(int)


def start(state, task=None, **options):
    """A node that stops after its first few steps, or with `cycles=None` nearly rests."""
    data = {"train_data": (X[:400], Y[:400]), "test_data": (X[400:], Y[400:])}
    task = task or SimpleNamespace(model=MLP(20, 2), **data)
    options = {"state_dir": state, "bind": "127.0.0.1", "mdns": False, "cycles": 1} | options
    pace = {"cycle_min_s": 0 if options["cycles"] else 1000, "cycle_target_s": 1e-6}
    return p2pfl.start_node(task=task, seed=0, train=pace, **options)


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


def accuracy(model):
    return (model.predict(X[400:]).argmax(1) == Y[400:]).mean()


async def test_a_personal_model_comes_in_the_background_and_never_enters_the_node(tmp_path):
    async with start(tmp_path, cycles=None) as node:
        await until(lambda: node.model().age)
        shared, steps = node.weights("latest"), node.node.state.own_steps
        first = node.model("mine")
        assert (first.name, first.reason) == ("latest", "the personal model is not ready yet")
        await until(lambda: node.model("mine").name == "mine")
        assert accuracy(node.model()) < 0.8 < 0.9 < accuracy(node.model("mine"))
        assert node.weights("mine").keys() == shared.keys()
        np.testing.assert_equal(node.weights("latest"), shared)
        assert node.node.state.own_steps == steps
    np.testing.assert_equal(node.weights("latest"), shared)


async def test_one_that_a_young_swarm_has_left_behind_is_not_served(tmp_path):
    async with start(tmp_path) as node:
        await node.stopped()
    first = node.model("mine")
    node._personal._tuned = replace(node._personal._tuned[0], age=0), first.reason
    assert first.name == "mine" != node.model("mine").name


async def test_a_comparison_ends_when_its_command_was_interrupted(tmp_path):
    async with start(tmp_path, cycles=None) as node:
        await until(lambda: node.model().age)
        with pytest.raises(ConfigError, match="was interrupted"):
            await node._personal.answer("0")


async def test_a_stopped_node_fine_tunes_at_once(tmp_path):
    async with start(tmp_path) as node:
        await node.stopped()
    assert node.model("mine").name == "mine"
    assert accuracy(node.model("mine")) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["the model that the node trains", "are a stream"])
async def test_it_takes_neither_the_nodes_module_nor_its_batches(tmp_path, caplog, obstacle):
    import torch

    module, batch = torch.nn.Linear(20, 2), (torch.tensor(X), torch.tensor(Y))
    task = SimpleNamespace(model=lambda: module, train_data=(X, Y), test_data=(X, Y))
    if "stream" in obstacle:
        task.model, task.train_data = module, lambda: iter([batch] * 5)
    async with start(tmp_path, task) as node:
        await node.stopped()
    model = node.model("mine")
    assert model.name != "mine"
    assert obstacle in model.reason
    assert obstacle in caplog.text


@pytest.mark.slow
async def test_stats_asks_the_program_whose_task_is_an_object(tmp_path):
    async with start(tmp_path, cycles=None) as node:
        await until(lambda: node.model().age)
        found = await asyncio.to_thread(comparison, tmp_path, None, None, 50, allow_code=False)
    text = "\n".join(comparison_lines(found))
    assert "this device's 200 test samples" in text
    assert "The swarm's model is worse than training alone: accuracy -0." in text
    assert "A personal model is better than the swarm's model" in text


@pytest.mark.slow
async def test_stats_and_export_score_a_shard_on_its_own_classes(tmp_path):
    async with start(tmp_path, "digits-numpy", shard="1/5", partition="classes:2") as node:
        await node.stopped()

    def run(*words):
        return CliRunner().invoke(cli, [*map(str, words), "--json"], catch_exceptions=False).stdout

    found = json.loads(run("stats", tmp_path, "--steps", 60))
    assert found["models"]["alone"]["figures"]["accuracy"]["value"] > 0.9
    exported = json.loads(run("export", tmp_path, tmp_path / "m.npz", "--mine", "--steps", 60))
    assert exported["steps"] == 60
    assert (
        exported["accuracy"]["common"] == found["models"]["swarm"]["figures"]["accuracy"]["value"]
    )
