"""What a decision costs a private swarm, and that a command says so before it is taken."""

import asyncio
import re

import pytest

from p2pfl import start_node
from p2pfl.fleet.costs import of_beginning, of_losing
from p2pfl.learning.numpy_learner import SoftmaxRegression
from tests.absence.test_absences import X, Y
from tests.build.test_arriving_data import until
from tests.cli.commands import p2pfl, refusal
from tests.node.sites import GOAL, Private, start_host
from tests.node.swarm import Quadratic, virtual


def start(swarm, name, steps_left=100, **more):
    privacy = {"epsilon": 3, "steps": 100, "hours": 1} | more
    learner = Private(privacy)
    learner.budget.steps_left = steps_left
    return swarm.start(name, learner, privacy=privacy)


@virtual
async def test_a_swarm_that_would_be_too_small_is_told_the_key_that_lets_it_go_on(swarm):
    relay = start_host(swarm)
    a, b, c = start(swarm, "a1"), start(swarm, "b2", members=2), start(swarm, "c3")
    await asyncio.sleep(3)
    (cost,) = of_losing(a, c.id, "c3")
    assert "without c3, the swarm has 2 members with data, but privacy.members is 3" in cost
    assert cost.endswith("--set privacy.members=2")
    assert of_losing(b, c.id, "c3") == of_losing(a, relay.id, "hub") == []
    (cost,) = of_losing(relay, c.id, "c3")
    assert "stops wherever privacy.members is higher" in cost
    await swarm.stop("c3")
    await asyncio.sleep(1)
    assert "privacy.members is 3" in of_losing(a, c.id, "c3")[0], "as for a retirement"


@virtual
async def test_a_swarm_of_which_half_would_be_spent_is_told_so(swarm):
    a, b, c = (start(swarm, *one, members=2) for one in (("a1", 100), ("b2", 100), ("c3", 0)))
    await asyncio.sleep(3)
    assert "half of the others have spent their budget" in of_losing(a, b.id, "b2")[0]
    assert of_losing(a, c.id, "c3") == []


@virtual
async def test_a_swarm_without_privacy_pays_nothing(swarm):
    a, b = swarm.start_all(2, Quadratic(GOAL, 0.02))
    await asyncio.sleep(2)
    assert of_losing(a, b.id, "b2") == of_beginning(a) == []


@pytest.mark.parametrize(
    ("own", "other", "said"),
    [
        (0, 0, "no budget is left to train a new model"),
        (40, 0, "no budget is left to train a new model"),
        (40, 40, "40 of 100 steps are left here"),
        (None, 0, "the new model learns nothing from b2"),
        (None, 40, "only the steps that are left at b2"),
    ],
)
@virtual
async def test_a_new_beginning_is_told_what_the_budgets_still_allow(swarm, own, other, said):
    a = swarm.start("a1", Quadratic(GOAL, 0.02)) if own is None else start(swarm, "a1", own)
    start(swarm, "b2", other)
    await asyncio.sleep(2)
    (cost,) = of_beginning(a)
    assert said in cost


class Task:
    classes = (0, 1, 2)
    train_data = test_data = X, Y

    def model(self):
        return SoftmaxRegression(3, 3)


def private_node(name, steps, hours, peers=()):
    privacy = {"epsilon": 3, "steps": steps, "hours": hours, "members": 2, "directory": name + "s"}
    here = {"name": name, "state_dir": name, "bind": "127.0.0.1", "mdns": False, "peers": peers}
    return start_node("wards", task=Task(), privacy=privacy, **here)


async def run(*words):
    done = await asyncio.to_thread(p2pfl, *words)
    assert done.exit_code == 0, (done.output, done.exception)
    return done


@pytest.mark.slow
async def test_deny_warns_first_even_if_quiet_and_still_denies(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with private_node("anna", 100, 1) as anna, private_node("ben", 100, 1, [anna.address]):
        await until(lambda: anna.status()["own_steps"])
        done = await run("deny", "ben", "--at", "./anna")
        assert re.match(r"warning: without ben, .*privacy.members=1\nben .* is denied", done.output)
        assert anna.status()["denied"]
        assert "training stops" in (await run("deny", "ben", "--at", "./anna", "--quiet")).stderr
        done = await run("deny", "ben", "--at", "./anna", "--json")
        assert ('"warnings": ["without ben' in done.stdout, done.stderr) == (True, "")


@pytest.mark.slow
async def test_a_spent_swarm_begins_anew_with_a_warning_and_an_export_is_refused(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    async with private_node("anna", 5, 0) as anna, private_node("ben", 5, 0, [anna.address]) as ben:
        await until(lambda: anna.status()["state"] == ben.status()["state"] == "spent")
        assert (await run("export", "./ben", "before.npz")).stderr == ""
        done = await run("restore", "./anna", "initial")
        assert re.match("warning: .*no budget is left.*\nthe swarm begins anew", done.output)
        assert done.output.count("budget does not begin anew") == 1
        await until(lambda: ben.status()["generation"] == 1)
        refused = await asyncio.to_thread(refusal, "export", "./anna", "after.npz")
        assert "this model is untrained" in refused
        trained = re.search(r"--model (\w+) takes", refused)[1]
        assert (await run("export", "./anna", "old.npz", "--model", trained)).stderr == ""
        assert "is untrained" in await asyncio.to_thread(refusal, "export", "./ben", "other.npz")
