"""An operator retires a device of a keyed swarm, lets it return, and then keeps it out."""

import json

from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import SwarmKey
from tests.integration.nodes import alive, p2pfl

TASK = """
import numpy as np
from p2pfl.learning.numpy_learner import SoftmaxRegression

NAMES = np.array(["ash", "beech", "cedar"])
def model(): return SoftmaxRegression(3, 3)
def test_data(): return np.eye(3, dtype=np.float32), NAMES
def train_data():
    rows = np.array({rows})
    return np.eye(3, dtype=np.float32)[rows], NAMES[rows]
"""


async def test_a_device_is_retired_returns_and_is_denied_by_its_name(nodes, tmp_path):
    key = SwarmKey.new()

    def start(name, rows):
        (task := tmp_path / f"{name}.py").write_text(TASK.format(rows=rows))
        options = "--key", key.text, "--set", "train.rest_s=0"
        return nodes.start(name, *options, task=str(task), observer=Credentials.observer(key))

    anna, boris = start("anna", [0, 1] * 50 + [2]), start("boris", [0, 1] * 50 + [2])
    clara = start("clara", [0, 1] + [2] * 100)
    await nodes.ready()
    for node in anna, boris:
        await node.until(lambda now: len((now["progress"]["result"] or {}).get("sites", ())) == 3)
    at = "--at", str(anna.state_dir)
    refused = await p2pfl("retire", "clara", *at)
    assert (refused.code, "clara is a live member" in refused.errors) == (2, True)

    await clara.stop()
    await anna.until(lambda now: now["kept_classes"] and clara.id not in alive(now))
    done = await p2pfl("retire", "clara", *at)
    assert done.code == 0
    assert "most of their rows: 'cedar'" in done.out
    now = await boris.until(lambda now: now["progress"]["result"]["retired"] == ["clara"])
    assert (now["retired"], now["kept_classes"]) == ({clara.id: "clara"}, [])
    exported = await p2pfl("export", str(boris.state_dir), str(tmp_path / "model.npz"))
    assert "retired: clara" in exported.out

    await anna.stop()
    anna.start("--deny", "clara")
    await anna.until(lambda now: now["denied"] == [clara.id] and now["retired"])
    again = await p2pfl("retire", clara.id[:8], "--json", *at)
    assert json.loads(again.out)["node"] == clara.id
    clara.start()
    await boris.until(lambda now: clara.id in alive(now) and not now["retired"])

    at = "--at", str(boris.state_dir)
    assert "is denied; to undo this" in (await p2pfl("deny", "clara", *at)).out
    await boris.until(lambda now: now["denied"] == [clara.id] and clara.id not in alive(now))
    assert (await p2pfl("allow", "clara", *at)).code == 0
    await boris.until(lambda now: clara.id in alive(now))
    assert (await anna.until(lambda now: now["cycles"]))["denied"] == [clara.id]  # its own --deny
