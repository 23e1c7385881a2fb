"""The import paths and the private task files of 0.11 keep working."""

import subprocess
import sys
from pathlib import Path

import pytest

import p2pfl

pytestmark = pytest.mark.slow

OLD_PATHS_FIRST = """
import importlib, sys

for old in sys.argv[1:]:
    package, _, name = old.rpartition(".")
    module = getattr(__import__(package, fromlist=[name]), name)  # from package import name
    new = module.__spec__.name
    assert new != old and new.endswith(name), (old, new)
    assert module is importlib.import_module(old) is importlib.import_module(new), old

ours = {module for name, module in sys.modules.items() if name.startswith("p2pfl.")}
assert len({module.__file__ for module in ours}) == len(ours), "a file was executed twice"
"""


def test_every_moved_module_is_the_same_under_its_old_path():
    paths = (Path(__file__).parent / "0.11/moved-modules.txt").read_text().split()
    command = [sys.executable, "-c", OLD_PATHS_FIRST, *paths]
    done = subprocess.run(command, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


async def test_a_task_with_epochs_starts_after_gossip_has_spent_its_budget(tmp_path, caplog):
    """With privacy, 0.11 ignored the epochs."""
    source = (Path(p2pfl.__file__).parent / "learning/templates/numpy_task.py").read_text()
    privacy = {"epsilon": 3, "steps": 2, "hours": 1e-4, "members": 1, "directory": str(tmp_path)}
    options = {"bind": "127.0.0.1", "mdns": False, "cycles": 9, "state_dir": tmp_path / "state"}
    task, reasons = tmp_path / "task.py", []
    for line in "", "epochs = 2":
        task.write_text(source + line)
        async with p2pfl.start_node("spent", task=str(task), privacy=privacy, **options) as node:
            reasons.append(await node.stopped())
    assert reasons == ["2 cycles are done", "0 cycles are done"]
    assert "only gossips" in caplog.text
