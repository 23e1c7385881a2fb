"""Which model a member without data holds: real nodes on loopback; see also `sim/test_sites.py`."""

from __future__ import annotations

import logging
import subprocess
import sys

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.invitation import INVITATION_FILE, Invitation
from p2pfl.storage.export import export
from tests.lan.transport.test_http import come_true
from tests.products.tables.made_up import patients, write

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


async def test_the_options_of_a_site_are_ignored_or_refused(tmp_path, caplog):
    with pytest.raises(ConfigError, match="would never stop it; use --minutes"):
        async with host(tmp_path, cycles=5):
            pass
    async with host(tmp_path, task="absent.py", epsilon=3) as started:
        assert started.status()["privacy"] is None
    (warning,) = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert warning.message.endswith("ignores TASK, --epsilon")


@pytest.mark.extended
def test_an_invitation_is_enough_and_torch_is_not_imported(tmp_path):
    text = Invitation("clinics", "ab" * 8, 1234).text
    program = (
        "import sys; from p2pfl.build import config_from_options, prepare\n"
        "options = {'no_data': True, 'open': True, 'state_dir': sys.argv[1]}\n"
        "config = config_from_options(options, where='test')\n"
        "layout = prepare(config, join=sys.argv[2]).learner.layout\n"
        "print(layout.digest, layout.size, 'torch' in sys.modules)"
    )
    printed = subprocess.check_output([sys.executable, "-c", program, tmp_path, text], text=True)
    assert printed.split() == ["ab" * 8, "1234", "False"]


async def test_a_tables_model_can_be_exported_from_it(tmp_path):
    east = write(tmp_path / "east.csv", patients(200))
    table = {"label": "state", "ignore": "cost"}
    async with host(tmp_path) as relay, site(tmp_path, east, peers=relay.address, **table) as one:
        await come_true(lambda: has_mixed(relay, one) and not relay.node.layout.is_opaque)
    export(tmp_path / "host", tmp_path / "model.safetensors")
    model = p2pfl.load(tmp_path / "model.safetensors")
    predicted = model.predict(east)
    assert len(predicted) == 200
    assert set(predicted) <= set(model.classes)
