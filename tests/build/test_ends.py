"""What a real node does about a partial end, and about a power cut."""

import pytest

import p2pfl
from p2pfl.errors import PartialResultError
from p2pfl.machine import device

pytestmark = pytest.mark.slow

ALONE = {"task": "digits-linear", "bind": "127.0.0.1", "mdns": False}


async def test_the_block_of_a_node_whose_run_has_ended_partial_raises(tmp_path):
    options = {"members": 2, "cycles": 2, "wait_minutes": 0.01, "state_dir": tmp_path}
    with pytest.raises(PartialResultError, match="the result is partial"):
        async with p2pfl.start_node(**options, **ALONE) as node:
            await node.stopped()


@pytest.mark.parametrize(
    ("is_card", "given", "limit"), [(False, None, None), (True, None, 3e9), (True, 1e11, 1e11)]
)
async def test_only_an_sd_card_gets_a_limit_unasked(is_card, given, limit, tmp_path, monkeypatch):
    monkeypatch.setattr(device, "is_on_sd_card", lambda _: is_card)
    async with p2pfl.start_node(checkpoint_bytes_per_day=given, state_dir=tmp_path, **ALONE) as it:
        assert it.node.config.checkpoint_bytes_per_day == limit
