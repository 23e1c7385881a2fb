"""An open `watch` follows a lock-out, and never stays with the lost device."""

from __future__ import annotations

import pytest

from p2pfl.access import files
from p2pfl.access.following import KeyFollower
from p2pfl.access.ring import Ring
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import SwarmKey
from tests.access.devices import KEY
from tests.cli.test_watch import followed


@pytest.fixture(autouse=True)
def _quickly(monkeypatch, tmp_path):
    monkeypatch.setattr("p2pfl.cli.watch.RETRY_S", 0.05)
    monkeypatch.setattr("p2pfl.access.following._READ_EVERY_S", 0.0)
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "empty")


async def test_the_latest_key_of_that_swarm_is_taken_and_no_other():
    second, third, other = (SwarmKey(bytes([n] * 16)) for n in (2, 3, 4))
    follower = KeyFollower(Credentials.observer(KEY))
    files.remember_change("attic", Ring.of(KEY).changed(other, (), {}))
    files.replace_users_ring("shop", Ring.of(other))
    await follower.renew("shop")
    assert follower.credentials.tag == KEY.tag
    earlier = Ring.of(KEY).changed(second, (), {})
    files.replace_users_ring("shop", earlier.changed(third, (), {}))
    files.remember_change("shop", earlier)
    await follower.renew("shop")
    assert follower.credentials.tag == third.tag


@pytest.mark.extended
@pytest.mark.parametrize("first", ["anna", "laptop"])
async def test_watch_goes_on_under_the_new_key(devices, first):
    await devices.meet("anna", "laptop")
    anna, laptop = devices.nodes["anna"], devices.nodes["laptop"]
    addresses = devices.nodes[first].address, anna.address
    async with followed(*addresses, credentials=Credentials.observer(KEY)) as until:
        await until(lambda one: one.is_live and len(one.view.states) == 2)
        tag = (await devices.lock_out("anna", "laptop"))["tag"]
        assert (await until(lambda one: not one.is_live)).source == "the swarm has a new key"
        _, source, _ = await until(lambda one: one.is_live)
        assert source == f"following anna ({anna.address}), under the new key {tag}"
        # a node caches its view for a moment
        await until(lambda one: one.view.states[laptop.id] == "locked out")


@pytest.mark.slow
async def test_watch_without_the_new_key_says_so_and_does_not_turn_to_the_lost_device(
    devices, monkeypatch
):
    await devices.meet("anna", "laptop")
    monkeypatch.setattr(KeyFollower, "_stored", lambda *_: [])  # as on another device
    address = devices.nodes["anna"].address
    async with followed(address, credentials=Credentials.observer(KEY)) as until:
        await until(lambda one: one.is_live and len(one.view.addresses) == 2)
        await devices.lock_out("anna", "laptop")
        await until(lambda one: not one.is_live)
        later = [await until(lambda _: True) for _ in range(5)]
    assert all("has another key than this device" in one.source for one in later)
