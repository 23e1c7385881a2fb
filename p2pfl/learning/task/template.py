"""The templates of `p2pfl init`: a task file and a test for it.

A template is a working, tested task in `templates/`. Existing files are overwritten only on
request.
"""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path

from p2pfl.errors import TaskError

TEMPLATES = {"torch": "torch_task.py", "numpy": "numpy_task.py"}

TEST = '''\
"""What becomes of the task when nodes fail: simulated, and the same at every run of pytest."""


def test_it_is_learnt_though_nodes_fail(swarm):
    nodes = swarm("{task}", nodes=5, seed=1)
    nodes.run(seconds=4)
    nodes.kill("n2")
    nodes.cut("n4", "n5")
    nodes.run(seconds=4)
    nodes.heal()
    nodes.run(seconds=8)
    assert nodes.accuracy > 0.9
    assert nodes.consensus_distance < 0.5
    assert nodes.peers["n1"] == 4
'''
"""Of a task file: what a node learns from others has no other test."""


def write_template(path: str | Path, kind: str = "torch", overwrite: bool = False) -> None:
    """Write a task file that runs as it is.

    Args:
        path: where to; must end in `.py`.
        kind: one of `TEMPLATES`.
        overwrite: replace a file that is already there.

    Raises:
        TaskError: its name is wrong, a file is there, or it cannot be written; nothing was changed.
    """
    path = Path(path)
    if path.suffix != ".py":
        raise TaskError(f"{path}: a task is a Python file, its name must end in .py")
    text = files("p2pfl.learning").joinpath("templates", TEMPLATES[kind]).read_text("utf-8")
    if not _write(path, text, "w" if overwrite else "x"):
        raise TaskError(f"{path} exists already; choose another name, or give --overwrite")


def write_test(task: Path) -> Path | None:
    """Write a test beside a task file, and give its path; None if there is one, which stays.

    Raises:
        TaskError: it cannot be written.
    """
    path = task.with_name(f"test_{task.name}")
    return _write(path, TEST.format(task=task.name), "x")


def _write(path: Path, text: str, mode: str) -> Path | None:
    try:
        with path.open(mode, encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        return None
    except OSError as error:
        raise TaskError(f"{path}: cannot be written: {error.strerror or error}") from None
    return path
