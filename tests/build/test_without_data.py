"""Which model a member without data holds: real nodes in this process, on loopback."""

from __future__ import annotations

import logging
import subprocess
import sys

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.invitation import INVITATION_FILE, Invitation
from p2pfl.lan.storage.export import export
from tests.lan.transport.test_http import come_true
from tests.tables.made_up import patients, write

HERE = {"bind": "127.0.0.1", "mdns": False, "swarm": "clinics"}


def host(folder, **options):
    return p2pfl.start_node(**HERE, no_data=True, state_dir=folder / "host", **options)


def site(folder, task, name="site", **options):
    return p2pfl.start_node(**HERE, task=str(task), state_dir=folder / name, **options)


def invitation(folder, name):
    return str(folder / name / INVITATION_FILE)


def has_mixed(*started):
    return len({one.node.layout.digest for one in started}) == 1 and all(
        one.node.state.mixes for one in started
    )


async def test_started_first_it_takes_the_first_model_keeps_it_and_refuses_another(
    tmp_path, caplog
):
    async with host(tmp_path) as first:
        async with site(tmp_path, "digits-numpy", join=invitation(tmp_path, "host")) as laptop:
            await come_true(lambda: has_mixed(first, laptop))
        assert not [record for record in caplog.records if "other model" in record.message]
        async with site(tmp_path, "breast-cancer", "wrong", peers=first.address) as wrong:
            await come_true(lambda: wrong.status()["incompatible"])
    async with host(tmp_path) as again:
        assert again.status()["layout"] == laptop.status()["layout"]
        assert again.status()["age"] == first.status()["age"] > 0
        assert np.array_equal(again.node.state.x, first.node.state.x)
    with pytest.raises(ConfigError, match="export from a node that trains"):
        export(tmp_path / "host", tmp_path / "model.npz")
    with pytest.raises(StateError, match="holds another model"):
        async with host(tmp_path, join=invitation(tmp_path, "wrong")):
            pass
    with pytest.raises(StateError, match="belongs to a node that trains"):
        async with p2pfl.start_node(**HERE, no_data=True, state_dir=tmp_path / "site"):
            pass


async def test_it_carries_a_tables_model_to_a_new_spec_for_a_laptop_that_comes_later(
    tmp_path, caplog
):
    east = write(tmp_path / "east.csv", patients(200, 0, ["east"]))
    west = write(tmp_path / "west.csv", patients(200, 1, ["west"]))
    table = {"label": "state", "ignore": "cost"}
    async with host(tmp_path) as relay:
        async with site(tmp_path, east, "east", peers=relay.address, **table) as first:
            await come_true(lambda: has_mixed(relay, first) and not relay.node.layout.is_opaque)
        age = relay.node.state.age
        async with site(tmp_path, west, "west", peers=relay.address, step_s=0.5, **table) as later:
            await come_true(lambda: later.node.state.age >= age and has_mixed(relay, later))
            assert later.node.state.own_steps < age
            assert relay.node.layout.digest != first.node.layout.digest
    assert "does not mix" not in caplog.text
    export(tmp_path / "host", tmp_path / "model.npz")


async def test_a_second_host_follows_the_spec_of_a_site_that_it_has_only_heard_of(tmp_path):
    east = write(tmp_path / "east.csv", patients(200, 0, ["east"]))
    west = write(tmp_path / "west.csv", patients(200, 1, ["west"]))
    table = {"label": "state", "ignore": "cost"}
    async with host(tmp_path) as relay:
        async with site(tmp_path, east, "east", peers=relay.address, **table) as first:
            await come_true(lambda: has_mixed(relay, first) and not relay.node.layout.is_opaque)
        async with host(tmp_path / "second", join=invitation(tmp_path, "host")) as second:
            await come_true(lambda: second.node.state.age)
            async with site(tmp_path, west, "west", peers=relay.address, **table) as later:
                await come_true(lambda: has_mixed(relay, second, later))
            assert second.node.layout.digest != first.node.layout.digest


async def test_the_options_of_a_site_are_ignored_or_refused(tmp_path, caplog):
    with pytest.raises(ConfigError, match="would never stop it; use --minutes"):
        async with host(tmp_path, cycles=5):
            pass
    async with host(tmp_path, task="absent.py", epsilon=3) as started:
        assert started.status()["privacy"] is None
    (warning,) = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert warning.message.endswith("ignores TASK, --epsilon")


def test_an_invitation_is_enough_and_torch_is_not_imported(tmp_path):
    text = Invitation("clinics", "ab" * 8, 1234).text
    program = (
        "import sys; from p2pfl.build import config_from_options, prepare\n"
        "config = config_from_options({'no_data': True, 'state_dir': sys.argv[1]}, where='test')\n"
        "layout = prepare(config, join=sys.argv[2]).learner.layout\n"
        "print(layout.digest, layout.size, 'torch' in sys.modules)"
    )
    printed = subprocess.check_output([sys.executable, "-c", program, tmp_path, text], text=True)
    assert printed.split() == ["ab" * 8, "1234", "False"]


SCALED_TASK = """
import numpy as np
from p2pfl.learning.numpy_learner import MLP
swarm_scaling = True
def model(): return MLP(2, 4, 2)
def train_data():
    x = np.random.default_rng(0).normal({mean}, 10, (100, 2))
    return x, (x[:, 0] > x[:, 1]).astype(int)
test_data = train_data
"""


async def test_it_follows_the_scaling_that_task_files_agree_on(tmp_path):
    for mean in (0, 100):
        (tmp_path / f"task{mean}.py").write_text(SCALED_TASK.format(mean=mean))
    async with (
        host(tmp_path) as relay,
        site(tmp_path, tmp_path / "task0.py", "east", peers=relay.address) as east,
    ):
        await come_true(lambda: has_mixed(relay, east))
        alone = east.node.layout.digest
        async with site(tmp_path, tmp_path / "task100.py", "west", peers=relay.address) as west:
            await come_true(lambda: has_mixed(relay, east, west))
        assert relay.node.layout.digest != alone
