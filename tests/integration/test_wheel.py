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


@pytest.mark.smoke
def test_a_wheel_runs_a_node_far_from_any_clone(tmp_path: Path) -> None:
    assert BUILD is not None
    build = [str(tmp_path) if word == "dist" else word for word in BUILD[1].split()]
    subprocess.run([sys.executable, *build], cwd=ROOT, check=True)
    (wheel,) = tmp_path.glob("*.whl")
    assert wheel.name == f"p2pfl_node-{p2pfl.__version__}-py3-none-any.whl"
    with zipfile.ZipFile(wheel) as files:
        files.extractall(tmp_path / "site")
    (tmp_path / "here").mkdir()

    def output(*command: str) -> str:
        done = subprocess.run(
            [sys.executable, "-P", "-m", "p2pfl", *command],
            cwd=tmp_path / "here",
            env=os.environ | {"PYTHONPATH": str(tmp_path / "site")},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    assert "petersen" in output("topology", "show", "petersen", "--no-picture"), "a file of ours"
    alone = ("--no-mdns", "--bind", "127.0.0.1", "--state-dir", "state")
    assert "3 cycles are done" in output("node", "digits-numpy", "--cycles", "3", *alone)
