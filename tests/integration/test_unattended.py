"""A real node comes to its end, whatever happens to its output or to the installed package."""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import p2pfl
from tests.platforms import needs_posix

NODE = "-m p2pfl -v node digits-numpy --no-mdns --bind 127.0.0.1 --state-dir state --cycles 3"
LOOP = """
import logging, numpy, p2pfl
with p2pfl.join("s", numpy.ones(3), state_dir="state", mdns=False, bind="127.0.0.1") as swarm:
    logging.getLogger("p2pfl.node").warning("a warning")
    swarm.mix(numpy.zeros(3))
"""
UPGRADED = """
import asyncio, pathlib, shutil
import p2pfl

async def main():
    options = {"bind": "127.0.0.1", "mdns": False, "cycles": 3, "state_dir": "state"}
    async with p2pfl.start_node("s", task="digits-numpy", members=1, **options) as node:
        for file in pathlib.Path("p2pfl").rglob("*.*"):
            file.write_text("from p2pfl.errors import NEW")
        shutil.rmtree("p2pfl/report")
        await node.stopped()
        return node.status()["progress"]["result"]["id"]

model = asyncio.run(main())
from p2pfl.build.run_report import report_page
from p2pfl.dashboard.server import assets

page = report_page(pathlib.Path("state"), model)
assert model in page and "import NEW" not in page
assert b"<html" in assets()["index.html"].data
"""


@contextmanager
def full_disk():
    if not Path("/dev/full").exists():
        pytest.skip("has no device that is always full")
    with Path("/dev/full").open("wb") as full:
        yield full


@contextmanager
def paused_reader():
    ours, theirs = os.pipe()
    with os.fdopen(ours, "rb"), os.fdopen(theirs, "wb") as pipe:
        os.set_blocking(theirs, False)
        with suppress(BlockingIOError):
            while True:
                os.write(theirs, bytes(512))
        os.set_blocking(theirs, True)
        yield pipe


@needs_posix
@pytest.mark.parametrize("output", [full_disk, paused_reader])
@pytest.mark.parametrize("program", [NODE.split(), ["-c", LOOP]], ids=["node", "loop"])
def test_a_node_trains_saves_and_ends_although_nothing_can_be_printed(tmp_path, program, output):
    with output() as file:
        done = subprocess.run([sys.executable, *program], cwd=tmp_path, stdout=file, stderr=file)
    assert done.returncode == 0
    assert (tmp_path / "state" / "checkpoint.safetensors").exists()


def test_a_node_keeps_its_release_when_the_package_is_replaced(tmp_path):
    shutil.copytree(Path(p2pfl.__file__).parent, tmp_path / "p2pfl")
    command = [sys.executable, "-c", UPGRADED]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count(f"goes on with {p2pfl.__version__} until its restart") == 1
