"""Real nodes on loopback, found over mDNS: they learn, die, freeze, join late, and leave."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections.abc import Iterable
from contextlib import aclosing
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfl.core.events import MemberChanged, Started, Stopped
from p2pfl.lan.discovery.announcement import Announcement
from p2pfl.lan.discovery.mdns import Mdns
from p2pfl.learning.partition import parse_shard
from p2pfl.learning.task import build_learner, find_task
from p2pfl.storage.checkpoint_file import NEWEST, newest
from tests.integration.nodes import (
    PATIENCE_S,
    TASK,
    NodeProcess,
    Nodes,
    accuracy,
    alive,
    belief,
    mean_accuracy,
    mixed,
    p2pfl,
    until_all,
    until_mean,
)

UNEVEN = "dirichlet:0.1"
FREQUENT = ("--set", "checkpoint_every_s=1")
NEAR = 0.03


def start(nodes: Nodes, count: int, *options: str) -> list[NodeProcess]:
    """So many nodes, each with its part of the digits, unevenly drawn."""
    names = ("anna", "boris", "chloe", "dora", "emil")[:count]
    shards = [f"{at}/{count}" for at in range(1, count + 1)]
    where = ("--partition", UNEVEN, *options)
    return [
        nodes.start(name, "--shard", shard, *where)
        for name, shard in zip(names, shards, strict=True)
    ]


def alone(nodes: Nodes, shard: str) -> float:
    """How good one gets on its shard without the others."""
    learner = build_learner(
        find_task(TASK), swarm=nodes.swarm, seed=0, shard=parse_shard(shard, UNEVEN)
    )
    weights = learner.initial()
    for _ in range(40):
        weights += learner.step(weights, 20, None).delta
    return learner.evaluate(weights).accuracy or 0.0


async def go_on(nodes: Iterable[NodeProcess]) -> None:
    """Wait until each has trained and mixed twenty times more."""
    earlier = {node: await node.status() for node in nodes}
    for node, before in earlier.items():
        await node.until(
            lambda now, before=before: (
                now["cycles"] > before["cycles"] + 20 and mixed(now) > mixed(before) + 20
            )
        )


# --- learning, joining, dying, freezing ----------------------------------------------------------


async def test_a_swarm_learns_and_outlives_a_late_node_a_kill_and_a_freeze(nodes: Nodes) -> None:
    """One swarm goes through all four, since starting and learning are most of what each costs."""
    assert np.mean([alone(nodes, f"{at}/5") for at in range(1, 6)]) < 0.7
    five = start(nodes, 5, *FREQUENT)
    await nodes.ready()
    await learn_together(five)
    await join_late(nodes, five)
    anna, boris, chloe, *_ = five
    await kill_and_restart(boris, [node for node in five if node is not boris])
    await freeze(chloe, [node for node in five if node is not chloe])
    await until_mean(five, 0.93)
    assert (await anna.status())["incarnation"] == 1


async def learn_together(swarm: list[NodeProcess]) -> None:
    """They learn what none of them could alone."""
    await until_mean(swarm, 0.93)
    everybody = {node.id for node in swarm}
    for node in swarm:
        now = await node.until(lambda now, node=node: alive(now) == everybody - {node.id})
        assert now["state"] == "training"
        assert set(now["neighbours"]) <= everybody - {node.id}


async def join_late(nodes: Nodes, early: list[NodeProcess]) -> None:
    """A late node takes a model over, and is soon as good as the others."""
    youngest = min(node.last["age"] for node in early)
    fred = nodes.start("fred", "--shard", "1/5", "--partition", UNEVEN)
    joined = await fred.until(lambda now: now["age"] >= youngest)
    assert joined["own_steps"] < youngest / 2, "it trained all that way itself"
    now = await fred.until(lambda now: accuracy(now) >= mean_accuracy(early) - NEAR)
    assert now["own_steps"] < youngest
    await until_all(early, lambda now: belief(now, fred.id) == "alive")
    assert await fred.stop() == 0


async def kill_and_restart(victim: NodeProcess, others: list[NodeProcess]) -> None:
    """A killed node goes on from its checkpoint, as the same node."""
    before = await victim.until(lambda _: (victim.state_dir / NEWEST).exists())
    await victim.kill()
    await until_all(others, lambda now: belief(now, victim.id) != "alive")
    await go_on(others)
    saved = newest(victim.state_dir)
    assert saved is not None
    victim.start()
    again = await victim.ready()
    assert again["node"] == before["node"]
    assert again["incarnation"] == before["incarnation"] + 1
    await victim.until(lambda _: len(victim.events(Started)) == 2)
    started = victim.events(Started)[-1]
    assert started.resumed
    assert started.age == saved.saved.age > 0
    await victim.until(lambda now: now["cycles"] > before["cycles"] and mixed(now) > 0)
    await until_all(others, lambda now: belief(now, victim.id) == "alive")
    await until_mean([victim, *others], 0.93)
    await victim.until(lambda now: accuracy(now) >= mean_accuracy(others) - NEAR)


async def freeze(victim: NodeProcess, others: list[NodeProcess]) -> None:
    """A frozen node holds nobody up, and is welcome again."""
    await until_all(others, lambda now: belief(now, victim.id) == "alive")
    victim.send(signal.SIGSTOP)
    await until_all(others, lambda now: belief(now, victim.id) != "alive")
    await go_on(others)
    victim.send(signal.SIGCONT)
    before = mixed(await victim.status())
    expected = {node.id for node in others}
    await victim.until(lambda now: alive(now) == expected and mixed(now) > before + 20)
    await until_all(others, lambda now: belief(now, victim.id) == "alive")


# --- incompatible nodes --------------------------------------------------------------------------


async def test_other_models_and_other_swarms_are_left_out_and_named_by_both_sides(live_swarm):
    """A torch model has another layout than the same in numpy."""

    def why(node, other):
        return node.status()["incompatible"].get(other.address, "")

    async with live_swarm(TASK, nodes=2) as nodes:
        anna, name = nodes["n1"], f"other-{os.getpid()}"
        torch = await nodes.start("torch", task="digits")
        swarm = await nodes.start("swarm", swarm=name)
        silent = await nodes.start("silent", mdns=False, peer=anna.address, task="breast-cancer")
        pairs = (silent, anna), (anna, torch), (anna, silent)
        await nodes.until(lambda: all("only you share" in why(*pair) for pair in pairs))
        await nodes.until(lambda: why(anna, swarm).startswith(f"other swarm '{name}'"))
        await nodes.until(lambda: mixed(anna.status()) > 5 and anna.peers)
        assert {belief(anna.status(), one.id) for one in (torch, swarm, silent)} == {"unknown"}
        assert not alive(torch.status())


@pytest.mark.smoke
async def test_static_peers_in_a_chain_learn_of_each_other(live_swarm):
    async with live_swarm(TASK, nodes=1, mdns=False) as nodes:
        await nodes.start("n2", peer=nodes["n1"].address)
        await nodes.start("n3", peer=nodes["n2"].address)
        await nodes.until(lambda: all(len(one.peers) == 2 and mixed(one.status()) for one in nodes))


# --- leaving -------------------------------------------------------------------------------------


@pytest.mark.parametrize(("name", "code"), [("SIGINT", 0), ("SIGHUP", 129)])
async def test_a_signalled_node_saves_and_announces_that_it_leaves(
    nodes: Nodes, name: str, code: int
) -> None:
    number = signal.Signals[name]
    if signal.getsignal(number) is signal.SIG_IGN:
        pytest.skip("needs a run without nohup, under which nodes ignore a hangup")
    anna, boris = start(nodes, 2)
    await nodes.ready()
    await boris.until(lambda now: belief(now, anna.id) == "alive")
    last = await anna.until(lambda now: mixed(now) > 5 and now["age"] > 100)
    assert await anna.stop(number) == code
    saved = newest(anna.state_dir)
    assert saved is not None
    assert saved.path.name == NEWEST
    assert saved.saved.age >= last["age"]
    assert anna.events(Stopped)
    await boris.until(lambda now: belief(now, anna.id) == "dead")
    assert await boris.stop() == 0
    changes = [change for change in boris.events(MemberChanged) if change.peer == anna.id]
    assert [change.status for change in changes] == ["alive", "dead"], "it was suspected first"
    assert changes[-1].reason == "left"


async def test_a_second_signal_breaks_no_checkpoint(nodes: Nodes) -> None:
    anna, _ = start(nodes, 2, *FREQUENT)
    await nodes.ready()
    await anna.until(lambda now: mixed(now) > 5 and (anna.state_dir / NEWEST).exists())
    for number in (signal.SIGINT, signal.SIGTERM):
        anna.send(number)
    # the second one ends it now, unless both were seen at once
    assert await anna.ended() in (0, 130)
    assert newest(anna.state_dir) is not None
    anna.start()
    assert (await anna.ready())["incarnation"] == 2


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (("--cycles", "15"), "15 cycles are done"),
        (("--minutes", "0.03"), "0.03 minutes are over"),
        (("--target-accuracy", "0.3", "--set", "train.evaluate_every_s=0.2"), "reached the target"),
    ],
)
async def test_a_node_ends_by_itself_when_it_is_done(
    nodes: Nodes, options: tuple[str, ...], reason: str
) -> None:
    anna = nodes.start("anna", "--no-mdns", *options)
    assert await anna.ended() == 0
    assert f"{reason}" in anna.output.splitlines()[-1]
    (stopped,) = anna.events(Stopped)
    assert reason in stopped.reason
    assert newest(anna.state_dir) is not None


SLEEPY_TASK = """
import time
import numpy as np
from p2pfl.learning.numpy_learner import MLP

class Sleepy(MLP):
    def gradient(self, weights, x, y, out):
        if len(x) == batch_size:
            print("in a step", flush=True)
            time.sleep(3600)
        return MLP.gradient(self, weights, x, y, out)

def model():
    return Sleepy(2, 3, 2)

def train_data():
    return np.eye(8, 2), np.arange(8) % 2

test_data = train_data
batch_size = 7
"""


async def test_a_long_training_step_does_not_hold_the_exit_up(nodes: Nodes, tmp_path: Path) -> None:
    task = tmp_path / "sleepy.py"
    task.write_text(SLEEPY_TASK, encoding="utf-8")
    anna = nodes.start("anna", "--no-mdns", task=str(task))
    now = await anna.until(lambda _: "in a step" in anna.output)
    assert now["cycles"] == 0
    assert await anna.stop() == 0
    assert newest(anna.state_dir) is not None


async def test_a_node_survives_a_closed_standard_output(nodes: Nodes) -> None:
    reader, writer = os.pipe()
    with os.fdopen(writer, "wb") as out, os.fdopen(reader) as lines:
        anna = nodes.planned("anna", "--no-mdns", "--open")  # its page's line has the address
        anna.start(out=out)
        out.close()
        assert lines.readline().startswith("node ")
        anna.address = lines.readline().split("/")[2]
    # it prints its score after five seconds
    await anna.until(lambda now: now["uptime_s"] > 7)
    assert await anna.stop() == 0


# --- inspection ----------------------------------------------------------------------------------


async def test_an_export_of_a_running_node_has_the_accuracy_of_its_status(
    nodes: Nodes, tmp_path: Path
) -> None:
    anna = nodes.planned("anna", "--no-mdns", "--set", "checkpoint_every_s=0.5")
    anna.start("--cycles", "40")
    assert await anna.ended() == 0
    anna.start("--set", "train.cycle_min_s=1000")  # one more cycle, and then it rests
    now = await anna.until(lambda now: now["accuracy"] is not None)
    assert now["accuracy"] > 0.5
    await anna.until(lambda _: newest(anna.state_dir).saved.age == now["age"])
    learner = build_learner(find_task(TASK), swarm=nodes.swarm, seed=0)
    for name in ("model.npz", "model.safetensors"):
        out = tmp_path / name
        done = await p2pfl("export", str(anna.state_dir), str(out))
        assert done.code == 0, done
        arrays = dict(np.load(out)) if out.suffix == ".npz" else load_file(out)
        found = learner.evaluate(learner.layout.flatten(arrays))
        assert found.accuracy == now["accuracy"]


async def test_peers_and_status_show_running_nodes(nodes: Nodes) -> None:
    anna, boris = start(nodes, 2)
    await nodes.ready()
    await anna.until(lambda now: mixed(now) > 5)
    listed, as_json, readable = await asyncio.gather(
        p2pfl("peers", "--json", "--interface", "lo", "--swarm", nodes.swarm, "--task", TASK),
        p2pfl("status", f"http://{anna.address}", "--json"),
        p2pfl("status", f"http://{boris.address}/v1/status"),
    )
    assert listed.code == as_json.code == readable.code == 0, (listed, as_json, readable)
    rows = {row["node"]: row for row in json.loads(listed.out)}
    for node in (anna, boris):
        row = rows[node.id[:8]]
        assert (row["name"], row["address"], row["swarm"]) == (node.name, node.address, nodes.swarm)
        assert row["compatible"] == "yes"
    assert json.loads(as_json.out)["node"] == anna.id
    assert f"boris ({boris.id[:8]}), swarm '{nodes.swarm}'" in readable.out
    assert anna.id[:8] in readable.out


async def test_an_unreachable_node_does_not_hide_the_others(nodes: Nodes) -> None:
    anna = nodes.start("anna")
    await anna.ready()
    ghost = Announcement("d" * 32, "ghost", nodes.swarm, "9a8b7c6d5e4f3a2b", "1")
    announcements = Mdns(ghost, lambda: "127.0.0.1:1", interfaces=("lo",)).events()
    async with aclosing(announcements), asyncio.TaskGroup() as tasks:
        announcing = tasks.create_task(anext(announcements))  # type: ignore[arg-type]
        await anna.until(lambda now: "127.0.0.1:1" in now["incompatible"])
        done = await p2pfl("status", "--interface", "lo")
        announcing.cancel()
    assert done.code == 0, done
    assert f"anna ({anna.id[:8]})" in done.out
    assert "p2pfl: 127.0.0.1:1 refuses the connection" in done.errors


async def test_ctrl_c_while_the_task_is_being_loaded_ends_it_at_once(tmp_path: Path) -> None:
    task = tmp_path / "slow.py"
    task.write_text(
        "import threading\n"
        "def model(): ...\n"
        "def train_data():\n"
        "    print('loading', flush=True)\n"
        # Python misses a signal that comes just before an endless wait, and that is the very
        # moment at which the output's thread gets its turn to print.
        "    while True: threading.Event().wait(0.1)\n"
        "def test_data(): ...\n"
    )
    state = tmp_path / "state"
    command = [sys.executable, "-m", "p2pfl", "node", str(task), "--no-mdns", "--state-dir", state]
    process = await asyncio.create_subprocess_exec(
        *map(str, command), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        assert await process.stdout.readline() == b"loading\n"
        process.send_signal(signal.SIGINT)
        async with asyncio.timeout(PATIENCE_S):
            assert await process.wait() == 130
    finally:
        if process.returncode is None:  # it would wait for ever
            process.kill()
            await process.wait()
    assert b"nothing was written" in await process.stderr.read()
    await process.stdout.read()
    assert not state.exists()
