"""Private nodes end to end: reconstruction attacks, published figures, and the budget."""

import asyncio
import json
import math
from pathlib import Path

import aiohttp
import numpy as np
import pytest
from click.testing import CliRunner

import p2pfl
from p2pfl.cli import cli
from p2pfl.config import PrivacyConfig
from p2pfl.core.events import Cycle, Evaluated
from p2pfl.core.privacy.budget import Budget
from p2pfl.errors import ConfigError
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.task import BUILT_IN, build_learner
from p2pfl.scenario.engine.observe import journal_entries
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.testing import Swarm
from tests.lan.transport.test_http import come_true
from tests.loop.test_swarm import X_TEST, Y_TEST, Loop, X, Y, join  # noqa: F401 (a fixture)
from tests.node.swarm import virtual

EXAMPLES = Path(__file__).parents[1] / "examples"
MNIST = """from p2pfl.learning.datasets import mnist5k
from p2pfl.learning.numpy_learner import MLP
from torch import nn
train_data = lambda: (mnist5k().train[0].reshape(-1, *SHAPE), mnist5k().train[1])
test_data = lambda: (mnist5k().test[0][::5].reshape(-1, *SHAPE), mnist5k().test[1][::5])
"""
DENSE = "SHAPE, model = (784,), lambda: MLP(784, 64, 10)"
CONVNET = """SHAPE, model = (1, 28, 28), lambda: nn.Sequential(nn.Conv2d(1, 2, 3, padding=1),
nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(392, 32), nn.ReLU(), nn.Linear(32, 10))"""
TRAP = ["adversary.attack=trap", "duration.seconds=3"]
NEIGHBOURS = {
    "takes the momentum out": (DENSE, ["duration.seconds=8"]),
    "colludes with two others": (
        DENSE,
        ["nodes=4", 'adversary.who=["n1-n3"]', "node.train.momentum=0", "duration.seconds=5"],
    ),
    "claims a huge age": (DENSE, TRAP),
    "traps a convnet": (CONVNET, TRAP),
}


@pytest.mark.ci_cases("traps a convnet")
@pytest.mark.slow
@pytest.mark.parametrize("neighbour", NEIGHBOURS)
def test_a_neighbour_reads_images_and_with_privacy_none(neighbour, tmp_path):
    model, changes = NEIGHBOURS[neighbour]
    (task := tmp_path / "task.py").write_text(MNIST + model)
    changes = [f"task.name={task}", "measure.samples=2", *changes]
    private, twin = (
        simulate(load("curious", changes + more, allow_code=True))
        for more in ([], ["node.privacy={}"])
    )
    assert private.epsilon > 1
    assert private.records_read == 0
    assert twin.records_read > 50


BY_EPOCHS = """from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
model, epochs, batch_size = lambda: MLP(64, 32, 10), 1, 4
train_data, test_data = lambda: digits().train, lambda: digits().test
"""


@pytest.mark.slow
def test_a_neighbour_reads_images_from_updates_and_with_privacy_none(tmp_path):
    (task := tmp_path / "task.py").write_text(BY_EPOCHS)
    changes = [f"task.name={task}", "measure.samples=2", "node.stop.members=2", "duration={}"]
    private, twin = (
        simulate(load("curious", [*changes, f"node.privacy={{{privacy}}}"], allow_code=True))
        for privacy in ("epsilon=8, members=2, steps=50", "")
    )
    assert 7.99 < private.epsilon <= 8
    assert private.records_read == 0
    assert twin.records_read > 20


@pytest.mark.extended
def test_a_task_by_epochs_spends_its_whole_budget_despite_a_crash(tmp_path):
    (task := tmp_path / "task.py").write_text(BY_EPOCHS)
    node = {"privacy": {"epsilon": 3, "steps": 20}}
    nodes = Swarm(str(task), 3, node=node, compute={"step_s": 0.5})
    nodes.run(5)
    nodes.kill("n1")
    nodes.run(5)
    nodes.heal()
    nodes.run()
    assert 2.99 < nodes.trace.epsilon <= 3
    assert len(nodes.ended_s) == 3
    assert nodes.consensus_distance == 0
    assert not any("partial" in note or "hours" in note for note in nodes.trace.notes)


@pytest.mark.extended
def test_the_example_learns_images_at_epsilon_3():
    node = {"privacy": {"epsilon": 3, "steps": 40, "hours": 0}}
    nodes = Swarm(str(EXAMPLES / "private_images.py"), 4, partition="iid", node=node)
    nodes.run(6)
    assert nodes.accuracy > 0.85
    assert 2.9 < nodes.trace.epsilon <= 3


LARGE_BATCHES = """from p2pfl.learning.datasets import breast_cancer
from p2pfl.learning.numpy_learner import MLP
model = lambda: MLP(30, 2)
train_data = lambda: breast_cancer().train
test_data = lambda: breast_cancer().test
batch_size = 128
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "message"),
    [
        ("digits-numpy", "the closest that each attack came"),
        ("large_batches.py", "this attack reads nothing from this model; others may"),
        (EXAMPLES / "tumours.py", "cannot be tried: layer 'instrument' is BatchNorm1d"),
    ],
)
def test_peek_shows_what_is_read_and_never_says_safe(task, message, tmp_path, caplog):
    if task == "large_batches.py":
        (task := tmp_path / task).write_text(LARGE_BATCHES)
    ran = CliRunner().invoke(cli, ["peek", str(task), "--out", str(tmp_path / "a.png"), "--json"])
    assert message in ran.stderr
    assert "restore" not in ran.stderr + caplog.text, "the victim's warnings are not for the user"
    assert "safe" not in ran.stderr.replace(str(tmp_path), "")
    assert not any(one["read"] for one in json.loads(ran.stdout)["results"] if one["epsilon"])
    assert (tmp_path / "a.png").exists() == (task == "digits-numpy")


@pytest.mark.extended
@virtual
async def test_the_budget_waits_for_members_lasts_its_hours_and_ends_for_all_together(swarm):
    plan = PrivacyConfig(epsilon=3, steps=30, hours=0.05)

    def start(name):
        mechanism = Mechanism(Budget(plan), np.random.default_rng(int(name, 16)).bytes)
        learner = build_learner(BUILT_IN["breast-cancer"], mechanism, swarm="s", seed=0)
        return swarm.start(name, learner, privacy=plan)

    first, _ = start("a1"), start("b2")
    await asyncio.sleep(60)
    assert first.trainer.spending.activity == "waits for 3 nodes (privacy.members), has 2"
    assert first.state.own_steps == 0
    start("c3")
    await asyncio.sleep(120)
    assert 19 <= first.state.own_steps <= 21
    late = start("d4")
    await asyncio.sleep(120)
    assert first.state.own_steps >= 29
    assert 15 <= late.state.own_steps <= 22
    newcomer = start("e5")
    await asyncio.sleep(60)
    assert (newcomer.state.own_steps, newcomer.state.age) == (0, first.state.age)
    assert np.ptp(swarm.vectors(), axis=0).max() < 1e-4


async def test_a_private_node_reveals_no_loss_accuracy_or_count(tmp_path):
    plan = {"members": 1, "hours": 0, "steps": 3, "directory": str(tmp_path / "budgets")}
    options = {"bind": "127.0.0.1", "mdns": False, "state_dir": tmp_path / "node", "open": True}
    async with (
        p2pfl.start_node(task="digits-linear", epsilon=3, privacy=plan, **options) as node,
        aiohttp.ClientSession(f"http://{node.address}") as session,
    ):
        await come_true(lambda: node.status()["state"] == "spent")
        status, view, metrics = [
            await (await session.get(path)).text()
            for path in ("/v1/status", "/v1/view", "/metrics")
        ]
        assert node.node.progress.own_evaluation.accuracy is not None
        assert node.node.rpc.packet(None, "0" * 8).samples == 0

    def check(fields):
        assert not any(value for key, value in fields.items() if "loss" in key or "accuracy" in key)
        assert 1438 not in fields.values()
        return fields

    for text in (status, view):
        assert json.loads(text, object_hook=check)["privacy"]["steps_left"] == 0
    names = {
        line.split("{")[0].split()[0] for line in metrics.splitlines() if not line.startswith("#")
    }
    assert "p2pfl_privacy_epsilon_spent" in names
    assert not {"p2pfl_loss", "p2pfl_accuracy_ratio"} & names
    journal = tmp_path / "node" / "journal.sqlite"
    assert [math.isnan(cycle.loss) for *_, cycle in journal_entries(journal, Cycle)] == [True] * 3
    assert not list(journal_entries(journal, Evaluated))


@pytest.mark.slow
def test_a_loop_learns_from_private_gradients_and_from_no_others(join, tmp_path):  # noqa: F811
    loop, plan = Loop(0), {"epsilon": 8, "members": 1, "hours": 0, "steps": 20, "data": "digits"}
    loop.optimizer.param_groups[0]["lr"], plan["directory"] = 2.0, str(tmp_path / "budgets")
    swarm = join("a", loop.model, loop.optimizer, privacy=plan, data=(X[:600], Y[:600]))
    with pytest.raises(ConfigError, match=r"backward\(\) is not private"):
        loop.train(1)
    with pytest.raises(ConfigError, match=r"must follow a swarm\.private_backward"):
        swarm.step()
    while swarm.private_backward():
        loop.optimizer.step()
        swarm.step()
    assert (swarm.sync()(X_TEST).argmax(1) == Y_TEST).float().mean() > 0.6
    assert swarm.status()["own_steps"] == 20
    assert not join("a", loop.model, privacy=plan, data=(X[:600], Y[:600])).private_backward()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"epsilon": 0}, "'privacy.epsilon' is 0"),
        ({"privacy": {"hours": 1}}, "nothing is protected without epsilon"),
        ({"epsilon": 3, "train": {"momentum": 0.9}}, "must be 0 with privacy"),
        ({"epsilon": 3, "target_accuracy": 0.9}, "reveals it"),
        ({"epsilon": 3}, "nothing can be promised"),
    ],
)
def test_options_that_would_break_privacy_are_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        p2pfl.join("s", np.ones(2), **options)


def test_a_loops_records_may_name_their_classes(join, tmp_path):  # noqa: F811
    plan = {"epsilon": 8, "members": 1, "data": "pets", "directory": str(tmp_path / "budgets")}
    data = X[:2], ["dog", "cat"]
    swarm = join("a", Loop(0).model, privacy=plan, data=data, classes=["cat", "dog"])
    assert swarm.private_backward()
