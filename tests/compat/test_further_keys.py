"""The files that limit what a node sends open as each release wrote them, also with a new key."""

import json
import shutil
from pathlib import Path

import pytest

from p2pfl.build.preparation import _with_earlier_sharing
from p2pfl.config import DeviceConfig, TableConfig
from p2pfl.products.study.approval import read_approval
from p2pfl.products.tables.task.resuming import earlier_split, with_earlier_options
from p2pfl.storage import protection

HERE = Path(__file__).parent


def shares(state):
    config = DeviceConfig(task="t", state_dir=str(state))
    return _with_earlier_sharing(config, must_share=False).shares_stats


def options(state):
    return shares(state), with_earlier_options(TableConfig(), state), earlier_split(state)


@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("task.json", options),
        ("protection.json", protection._read),
        ("approved-study/approval.json", read_approval),
    ],
)
def test_a_further_key_changes_nothing(tmp_path, caplog, name, read):
    texts = {file.read_text() for file in HERE.rglob(name)}
    assert len(texts) > 5
    file = tmp_path / name
    file.parent.mkdir(exist_ok=True)
    for text in texts:
        file.write_text(text)
        as_written = read(tmp_path)
        file.write_text(json.dumps(json.loads(text) | {"comment": "moved from the old disk"}))
        assert read(tmp_path) == as_written
    assert "damaged" not in caplog.text


@pytest.mark.parametrize(("run", "expected"), [("epochs/task-unfinished", True), ("gossip", False)])
def test_damaged_options_take_no_node_out_of_its_run_by_epochs(tmp_path, run, expected):
    state = Path(shutil.copytree(HERE / "0.15" / run / "north", tmp_path / "north"))
    (state / "task.json").write_text("{")
    assert shares(state) == expected
