"""`p2pfl page` after a lock-out."""

import asyncio

import pytest

from p2pfl.access.desk import desks, take_seat
from p2pfl.access.ring import Ring
from p2pfl.cli import page
from p2pfl.dashboard.proxy import Proxy
from p2pfl.lan.transport.status_request import request_statuses
from tests.access.devices import KEY, come_true
from tests.cli.commands import refusal
from tests.dashboard.page_nodes import http_client

pytestmark = pytest.mark.slow


async def test_a_locked_out_node_gets_no_address_that_would_not_load(devices):
    await devices.meet("anna", "laptop")
    await devices.lock_out("anna", "laptop")
    text = await asyncio.to_thread(refusal, "page", devices.paths["laptop"])
    assert text.startswith("laptop at ") and "as after a lock-out" in text


async def test_the_open_page_of_a_desk_says_that_it_is_locked_out(devices, monkeypatch):
    monkeypatch.setattr("p2pfl.access.following._VISIT_EVERY_S", 0)
    anna = await devices.start("anna", on="anna")
    await take_seat("shop", Ring.of(KEY), "lost", [anna.address])
    await come_true(lambda: devices.ring("anna").desks())
    credentials = desks()[0].credentials()
    (reply,) = await request_statuses([anna.address], credentials)
    proxy = Proxy(credentials)
    url = proxy.page(anna.address, page._current_key(credentials, reply, None))
    await devices.lock_out("anna", "lost")
    async with asyncio.TaskGroup() as tasks, http_client() as client:
        serving = tasks.create_task(proxy.serve())
        async with client.get(f"{url}v1/live") as answer:
            status, text = answer.status, await answer.text()
        serving.cancel()
    assert status == 403 and "this desk was locked out" in text
