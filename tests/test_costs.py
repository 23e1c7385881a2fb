"""What a plain node costs, in counts that do not depend on the machine's speed.

`benchmarks/calls.py` has the time and the memory of its start, and `simulator.py` those of a cycle.
"""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

import p2pfl
from p2pfl.core.wire.messages import Sync
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate
from tests.core.membership.views import receive, view
from tests.node.peers.test_documents import notes, publish, start
from tests.node.swarm import virtual

PLAIN_NODE = """
import asyncio, json, sys
import p2pfl

async def main():
    options = {"bind": "127.0.0.1", "mdns": False, "cycles": 2, "state_dir": sys.argv[1]}
    async with p2pfl.start_node("costs", task="digits-numpy", **options) as node:
        await node.stopped()

asyncio.run(main())
print(json.dumps(list(sys.modules)))
"""
UNUSED = (
    "p2pfl.core.links.data_plan",
    "p2pfl.core.privacy",
    "p2pfl.storage.budget_file",
    "p2pfl.products",
    "p2pfl.report",
    "p2pfl.support.readers",
    "torch",
    "zeroconf",
)


@pytest.fixture(scope="module")
def state_dir(tmp_path_factory):
    return tmp_path_factory.mktemp("state")


@pytest.fixture(scope="module")
def modules_of_plain_node(state_dir):
    command = [sys.executable, "-c", PLAIN_NODE, state_dir]
    return json.loads(subprocess.check_output(command, text=True))


@pytest.mark.slow
def test_a_plain_node_imports_no_feature_that_it_does_not_use(modules_of_plain_node):
    assert [name for name in modules_of_plain_node if name.startswith(UNUSED)] == []


@pytest.mark.slow
@pytest.mark.usefixtures("modules_of_plain_node")
def test_a_command_at_a_node_of_this_device_imports_no_http(state_dir):
    command = [sys.executable, "-X", "importtime", "-m", "p2pfl", "models", state_dir.name]
    done = subprocess.run(command, cwd=state_dir.parent, capture_output=True, text=True, check=True)
    assert "latest" in done.stdout and "numpy" in done.stderr
    assert "aiohttp" not in done.stderr


def calls_into_the_package(changes):
    """Count the calls of the package's own functions in the simulator's thread."""
    root, calls = str(Path(p2pfl.__file__).parent), 0

    def count(frame, event, _):
        nonlocal calls
        code = frame.f_code
        # comprehensions are calls before Python 3.12 only
        calls += event == "call" and code.co_filename.startswith(root) and code.co_name[0] != "<"

    scenario = load("thousand", ["task.name=digits-numpy", "measure.samples=2", *changes])
    sys.setprofile(count)
    try:
        trace = simulate(scenario)
    finally:
        sys.setprofile(None)
    return calls, trace.cycles[-1].sum()


@pytest.mark.slow
def test_a_simulated_cycle_takes_few_calls():
    """The difference of two runs leaves out imports and the nodes' start."""
    simulate(load("thousand", ["task.name=digits-numpy", "nodes=2", "duration.cycles=2"]))
    (short, before), (long, after) = (
        calls_into_the_package(["nodes=16", f"duration.cycles={cycles}"]) for cycles in (6, 12)
    )
    assert 0 < (long - short) / (after - before) <= 1527  # as in release 0.5


def lines_for_a_join(members):
    """Count the lines that run when one more member joins, and is answered."""
    membership, lines = view("", max_peers=1024), 0
    for place in range(members):
        receive(membership, f"{place:08x}")

    def count(frame, event, _):
        nonlocal lines
        lines += event == "line"
        return count

    before = sys.gettrace()
    sys.settrace(count)
    try:
        receive(membership, "ffffffff")
        membership.rumours_for("ffffffff")
        lists = membership.live(), membership.alive(), membership.verified()
    finally:
        sys.settrace(before)
    assert [len(ids) for ids in lists] == [members + 2] * 3
    return lines


def test_a_join_does_not_scan_the_members():
    assert 0 < lines_for_a_join(300) <= 1.2 * lines_for_a_join(30)


@pytest.mark.slow
@virtual
async def test_new_nodes_spread_their_first_documents_in_few_requests(swarm):
    nodes = [start(swarm, f"{at}{at}") for at in range(10)]
    for node in nodes:
        publish(node, node.id.encode())
    await asyncio.sleep(5)
    assert all(len(notes(node)) == 10 for node in nodes)
    sent = [packet for node in nodes for packet in node.transport.sent]
    assert sum(isinstance(packet.body, Sync) for packet in sent) <= 160
