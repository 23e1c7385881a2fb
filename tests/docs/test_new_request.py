"""The recipe for a new request that docs/extending.md links to works on a copy of the package."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.docs.reading import ROOT

ASK = """
import asyncio
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import CountCycles
from tests.node.swarm import TARGET, Quadratic, Swarm

swarm = Swarm()

async def script():
    node, peer = (swarm.start(name, Quadratic(TARGET)) for name in ("a1", "b2"))
    await asyncio.sleep(5)
    assert node.peers.supports(peer.id, Capability.CYCLES)
    least = peer.progress.cycles
    reply = await node.rpc.call(peer.id, CountCycles(0))
    assert 0 < least <= reply.body.count <= peer.progress.cycles

swarm.play(script)
"""


def apply(recipe, folder):
    """Each part of the recipe names a file, and adds lines around one that is there."""
    for part in recipe.split("--- ")[1:]:
        name, *lines = part.splitlines()
        [anchor] = [line[1:] for line in lines if line.startswith(" ")]
        before = (folder / name).read_text(encoding="utf-8")
        assert before.count(anchor) == 1, f"{name} lacks the line {anchor!r}"
        after = before.replace(anchor, "\n".join(line[1:] for line in lines))
        (folder / name).write_text(after, encoding="utf-8")


@pytest.mark.extended
def test_a_request_that_is_added_by_the_recipe_is_answered(tmp_path):
    shutil.copytree(ROOT / "p2pfl", tmp_path / "p2pfl")
    apply((ROOT / "examples/new_request.diff").read_text(encoding="utf-8"), tmp_path)
    env = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)])}
    done = subprocess.run(
        [sys.executable, "-c", ASK], cwd=tmp_path, env=env, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
