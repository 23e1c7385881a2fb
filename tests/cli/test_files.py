from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from p2pfl.core.parameters import Entry, Layout
from p2pfl.learning.task import build_learner, find_task
from p2pfl.ports import Checkpoint
from p2pfl.storage.checkpoint_file import Checkpoints
from tests.cli.commands import json_output, output, p2pfl, refusal


@pytest.mark.parametrize("kind", ["--numpy", "--torch"])
def test_init_writes_a_runnable_task(tmp_path: Path, kind: str) -> None:
    if kind == "--torch":
        pytest.importorskip("torch", reason="torch is not installed")
    path = tmp_path / "my_task.py"
    test = tmp_path / "test_my_task.py"
    assert output("init", path, kind) == (
        f"wrote {path} and {test}; put your model and data in, then: p2pfl node {path}\n"
    )
    learner = build_learner(find_task(str(path), allow_code=True), swarm="r", seed=0)
    assert learner.evaluate(learner.initial()).accuracy is not None


def test_init_replaces_a_file_only_with_overwrite(tmp_path: Path) -> None:
    path = tmp_path / "my_task.py"
    path.write_text("precious", encoding="utf-8")
    assert "my_task.py exists already; choose another name" in refusal("init", path)
    assert path.read_text(encoding="utf-8") == "precious"
    assert p2pfl("init", path, "--overwrite").exit_code == 0
    assert "def model" in path.read_text(encoding="utf-8")
    (tmp_path / "test_my_task.py").write_text("precious", encoding="utf-8")
    assert json.loads(p2pfl("init", path, "--overwrite", "--json").output)["test"] is None
    assert (tmp_path / "test_my_task.py").read_text(encoding="utf-8") == "precious"


def test_init_supports_json_and_quiet(tmp_path: Path) -> None:
    files = {"file": str(tmp_path / "a.py"), "test": str(tmp_path / "test_a.py")}
    assert json_output("init", tmp_path / "a.py", "--numpy") == files | {"kind": "numpy"}
    assert output("init", tmp_path / "b.py", "--numpy", "--quiet") == ""
    assert {"a.py", "b.py"} <= {path.name for path in tmp_path.iterdir()}


def test_export_says_what_it_wrote(tmp_path: Path) -> None:
    layout = Layout((Entry("w", (2, 3)), Entry("b", (3,))))
    state, out = tmp_path / "state", tmp_path / "model.npz"
    state.mkdir()
    store = Checkpoints(state, layout, swarm="kitchen", node="a" * 32, incarnation=1)
    store.save(Checkpoint(np.arange(9, dtype=np.float32), None, None, 77, 33, 5))
    assert output("export", state, out) == f"wrote {out}: 9 weights of swarm 'kitchen', age 77\n"
    with np.load(out) as arrays:
        assert arrays["w"].tolist() == [[0, 1, 2], [3, 4, 5]]
        assert arrays["b"].tolist() == [6, 7, 8]
    assert "exists; give another name, or --overwrite" in refusal("export", state, out)
    again = ("export", state, out, "--overwrite")
    assert p2pfl(*again).exit_code == 0
    found = {"file": str(out), "parameters": 9, "swarm": "kitchen", "age": 77}
    found |= {"model": "latest", "contributors": {}, "notes": []}
    assert json.loads(p2pfl(*again, "--json").output) == found
    assert p2pfl(*again, "--quiet").output == ""
