"""A Windows and a Linux device find each other by mDNS, and each learns the other's digits."""

import signal
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.learning.datasets import digits

MEMBER = Path(__file__).with_name("member.py")
APPLICATION = """
import asyncio, os, sys
from p2pfl import start_node

async def main(name, shard):
    options = dict(task="digits-numpy", interface="lo", key_file="key", partition="classes:5")
    async with start_node("kitchen", name=name, shard=shard, state_dir=name, **options) as node:
        def has_learnt():
            status = node.status()
            has_answered = status["exchanges"].get("responder", {}).get("flow")
            return has_answered and (status["accuracy"] or 0) > 0.85

        while not has_learnt():
            await asyncio.sleep(0.2)
        print("has learnt in", type(asyncio.get_running_loop()).__name__, flush=True)
        while not os.path.exists("end"):
            await asyncio.sleep(0.2)

asyncio.run(main(*sys.argv[1:]))
"""


def test_applications_gossip_over_tls_before_and_after_a_kill(start, tmp_path):
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text(SwarmKey.new().text)
    linux = start("linux", "-c", APPLICATION, "linux", "1/2")
    windows = start("windows", "-c", APPLICATION, "windows", "2/2")
    linux.until("has learnt")
    windows.until("has learnt in ProactorEventLoop")
    windows.process.kill()
    windows = start("windows", "-c", APPLICATION, "windows", "2/2")
    windows.until("has learnt")
    (tmp_path / "end").touch()
    windows.ends_with(0)
    linux.ends_with(0)


def test_a_run_by_epochs_survives_a_kill_and_saves_one_good_model(start, tmp_path):
    (tmp_path / "hold").touch()
    linux = start("linux", MEMBER, "56789", ".")
    killed = start("windows", MEMBER, "01234", ".")
    killed.until("holding")
    killed.process.kill()
    killed.ends_with(-signal.SIGKILL)
    windows = start("windows", MEMBER, "01234", ".")
    windows.until("holding")
    (tmp_path / "hold").unlink()
    windows.ends_with(0)
    linux.ends_with(0)
    assert "first weights" not in linux.output + killed.output

    ours, theirs = (load_file(path) for path in tmp_path.glob("*.safetensors"))
    np.testing.assert_equal(ours, theirs)
    x, y = digits().test
    hidden = np.maximum(x @ ours["0.weight"].T + ours["0.bias"], 0)
    assert np.mean((hidden @ ours["2.weight"].T + ours["2.bias"]).argmax(1) == y) > 0.85
