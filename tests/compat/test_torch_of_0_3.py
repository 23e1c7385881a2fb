"""A torch node of release 0.3, which compares no outputs, has the layout and settings of today."""

import shutil
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

import p2pfl
from p2pfl.core.parameters.settings import Kind, compare
from p2pfl.learning.outputs import saved_settings
from p2pfl.learning.task import build_learner, find_task
from p2pfl.storage.checkpoint_file import NEWEST, newest

STORED = Path(__file__).parent / "0.3/torch"


def test_its_digest_is_unchanged_and_it_may_mix():
    task = find_task(str(STORED / "task.py"), allow_code=True)
    learner = build_learner(task, swarm="stored", seed=0)
    found = newest(STORED / "state")
    theirs = saved_settings(found.saved.learner)
    assert learner.layout.digest == found.about["layout"]
    assert [one.kind for one in theirs.items] == [Kind.DRAW]
    assert [one.kind for one in learner.settings.items] == [Kind.DRAW, Kind.OUTPUTS]
    assert compare(learner.settings, theirs).may_mix


async def test_its_checkpoint_is_continued_without_a_warning(tmp_path, caplog):
    state = shutil.copytree(STORED / "state", tmp_path / "state")
    (state / "node.key").chmod(0o600)
    old, age = load_file(state / NEWEST), newest(state).saved.age
    options = {"task": STORED / "task.py", "state_dir": state, "bind": "127.0.0.1", "mdns": False}
    async with p2pfl.start_node("stored", cycles=1, **options) as node:
        assert np.array_equal(node.weights()["3.weight"], old["3.weight"])
        await node.stopped()
    assert newest(state).saved.age > age
    assert "has changed" not in caplog.text
