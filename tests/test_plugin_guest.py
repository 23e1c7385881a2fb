"""The pytest plugin in a suite of somebody else's."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

SUITE = """
import asyncio, pytest, p2pfl
from tests.build.test_service import DATA, MLP, points

class Fragile(MLP):
    is_broken = False
    def gradient(self, *arguments):
        assert not Fragile.is_broken, "broken"
        return super().gradient(*arguments)

@pytest.fixture(params=["alone", "live"])
async def node(request, tmp_path, live_swarm):
    Fragile.is_broken, task = False, points(model=Fragile(2, 2))
    if request.param == "live":
        async with live_swarm(task, nodes=1, mdns=False) as nodes:
            yield nodes["n1"]
    else:
        async with p2pfl.start_node(task=task, interface="lo", mdns=False, state_dir=tmp_path) as n:
            yield n

async def test_held(node):
    Fragile.is_broken = True
    while node.status()["state"] != "failed":
        await asyncio.sleep(0.05)

def test_foreign(request):
    request.node.user_properties += [None, "abc", (1, 2, 3), (DATA[1], "text")]
"""


@pytest.mark.slow
def test_only_the_tests_whose_fixtures_hold_a_failed_node_fail(tmp_path):
    (tmp_path / "test_theirs.py").write_text(SUITE)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--asyncio-mode=auto", "--basetemp=temp"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "2 failed, 1 passed" in done.stdout, done.stdout + done.stderr
    assert "FAILED test_theirs.py::test_foreign" not in done.stdout
