"""The wheel that `make dist` builds is all that a device needs: no clone, nothing beside it."""

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import p2pfl

ROOT = Path(__file__).parents[2]
BUILD = re.search(
    r"^dist:.*\n\t@\$\(BIN\)/python (-m pip wheel .*) && ", (ROOT / "Makefile").read_text(), re.M
)


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Path:
    """A folder with the unpacked wheel."""
    tmp_path = tmp_path_factory.mktemp("wheel")
    assert BUILD is not None
    build = [str(tmp_path) if word == "dist" else word for word in BUILD[1].split()]
    subprocess.run([sys.executable, *build], cwd=ROOT, check=True)
    (wheel,) = tmp_path.glob("*.whl")
    assert wheel.name == f"p2pfl_node-{p2pfl.__version__}-py3-none-any.whl"
    with zipfile.ZipFile(wheel) as files:
        files.extractall(tmp_path / "site")
    return tmp_path / "site"


USES_US = """
def test_it(swarm, live_swarm):
    swarm("digits-numpy")
"""
IGNORES_US = """
import sys

def test_it():
    assert "p2pfl.testing" in sys.modules
    assert not {"numpy", "aiohttp", "pydantic"} & sys.modules.keys()
"""


@pytest.mark.parametrize(
    "source",
    [IGNORES_US, USES_US, f'pytest_plugins = ["p2pfl.testing"]{USES_US}'],
    ids=["unused", "by the entry point", "also by name"],
)
def test_pytest_loads_the_plugin_once_and_nothing_heavy(site, tmp_path, source):
    (tmp_path / "test_it.py").write_text(source)
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            "import p2pfl, pytest; exit(pytest.main(['-Werror', '-pno:asyncio']))",
        ],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("warnings of simulated swarms") == (source != IGNORES_US)


@pytest.mark.smoke
def test_a_wheel_runs_a_node_far_from_any_clone(site: Path, tmp_path: Path) -> None:
    (tmp_path / "here").mkdir()

    def output(*command: str) -> str:
        done = subprocess.run(
            [sys.executable, "-P", "-m", "p2pfl", *command],
            cwd=tmp_path / "here",
            env=os.environ | {"PYTHONPATH": str(site)},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    assert "petersen" in output("topology", "show", "petersen", "--no-picture"), "a file of ours"
    alone = ("--no-mdns", "--bind", "127.0.0.1", "--state-dir", "state")
    assert "3 cycles are done" in output("node", "digits-numpy", "--cycles", "3", *alone)
