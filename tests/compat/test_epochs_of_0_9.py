"""Runs by epochs that north and south made with 0.9 or later, as a loop and with a task file.

The unfinished ones were stopped at 70 %. They remember no address, which may be another's by now.
"""

import json
import runpy
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from threading import Semaphore

import numpy as np
import pytest

import p2pfl
from tests.cli.commands import json_output, output
from tests.compat.test_results import assert_kept

NAMES = "north", "south"
PLAN, STOPPED_AT = 160, 0.7
WEIGHTS = "0.weight", "0.bias", "2.weight", "2.bias"

pytestmark = pytest.mark.parametrize(
    "release",
    ["0.9", "0.10", "0.11", "0.12", "0.13", "0.14", "0.15", "0.16", "0.17", "0.18"],
    indirect=True,
)


def members(run):
    """The options of both, with their stored state directories; an open run is closed midway."""
    with ExitStack() as held:
        servers = [held.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in NAMES]
        ports = [server.getsockname()[1] for server in servers]
    return [
        {"name": name, "state_dir": f"epochs/{run}/{name}", "bind": "127.0.0.1", "mdns": False}
        | {"port": port, "peers": [f"127.0.0.1:{other}"], "wait_minutes": 1, "open": False}
        for name, port, other in zip(NAMES, ports, reversed(ports), strict=True)
    ]


def assert_both_have_sealed_the_first_run(run):
    north, south = (json_output("report", f"epochs/{run}/{name}") for name in NAMES)
    assert north["model_id"] == south["model_id"]
    assert (north["run"]["number"], north["run"]["shortfall"], north["missing"]) == (1, "", [])
    assert sorted(site["name"] for site in north["sites"] if site["has_trained"]) == list(NAMES)
    assert min(site["scores"]["accuracy"] for site in north["sites"]) > 0.9


@pytest.mark.parametrize("kind", ["loop", "task"])
@pytest.mark.parametrize("end", ["finished", "unfinished"])
def test_it_exports_the_model_that_it_did(release, kind, end):
    output("export", f"epochs/{kind}-{end}/north", "now.npz")
    with np.load(f"epochs/{kind}-{end}/exported.npz") as before, np.load("now.npz") as now:
        for name in WEIGHTS:
            assert np.array_equal(now[name], before[name]), name


@pytest.mark.parametrize("kind", ["loop", "task"])
def test_a_finished_run_reports_what_it_did(release, kind):
    before = json.loads(Path(f"epochs/{kind}-finished/report.json").read_text())
    now = json_output("report", f"epochs/{kind}-finished/north")
    for part in ("model_id", "verification", "subject", "run", "sites"):
        assert_kept(before[part], now[part])


@pytest.mark.slow
def test_an_unfinished_loop_goes_on_with_its_model_and_its_schedule(release):
    torch = pytest.importorskip("torch")
    script = runpy.run_path("epochs/loop.py")
    turns = Semaphore(0), Semaphore(0)

    def member(rank, options):
        steps = []

        def on_step(swarm, epoch, network, optimizer):
            right = network(script["X"]).argmax(1) == script["Y"]
            rate = optimizer.param_groups[0]["lr"] / script["RATE"]
            steps.append((epoch, swarm.progress, rate, right.float().mean().item()))
            turns[1 - rank].release()  # so that neither does the rest alone
            turns[rank].acquire(timeout=0.2)

        _, network = script["train"](on_step, quiet=True, **options)
        return steps, network.state_dict()

    with ThreadPoolExecutor(2) as threads:
        north, south = threads.map(member, range(2), members("loop-unfinished"))
    for steps, _ in north, south:
        epoch, progress, rate, accuracy = steps[1]  # the first step has set the rate
        assert epoch == 5
        assert (progress, rate) == pytest.approx((STOPPED_AT, 1 - STOPPED_AT), abs=0.04)
        assert accuracy > 0.9
        assert len(steps) <= 2 * (1 - STOPPED_AT) * PLAN
    assert all(torch.equal(north[1][name], south[1][name]) for name in WEIGHTS)
    assert_both_have_sealed_the_first_run("loop-unfinished")


@pytest.mark.slow
async def test_an_unfinished_task_does_only_the_rest_of_its_run(release):
    pytest.importorskip("torch")
    task = {"task": "epochs/task.py", "members": 2, "step_s": 0.03}
    async with AsyncExitStack() as running:
        nodes = [
            await running.enter_async_context(
                p2pfl.start_node("stored", shard=f"{number}/2", **task, **options)
            )
            for number, options in enumerate(members("task-unfinished"), 1)
        ]
        for node in nodes:
            await node.stopped()
        steps = [node.status()["own_steps"] for node in nodes]
    assert sum(steps) >= 2 * PLAN
    assert max(steps) < (STOPPED_AT + 0.9) * PLAN  # beginning anew would add a whole plan
    assert_both_have_sealed_the_first_run("task-unfinished")
