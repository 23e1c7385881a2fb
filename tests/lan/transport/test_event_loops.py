"""A node and its listener's limits work in whichever event loop the application has."""

import asyncio
import secrets
from contextlib import AsyncExitStack, suppress

import pytest

from p2pfl import start_node
from p2pfl.config import LimitsConfig
from p2pfl.core.wire.messages import Ack
from tests.event_loops import other_loops
from tests.lan.test_tls import ANNA, HELLO, anna_and_boris, probe_from
from tests.lan.transport.test_http import GET_STATUS, PATIENCE_S, come_true, connected, raw_reply


@pytest.fixture(params=other_loops())
def run(request, caplog):
    with asyncio.Runner(loop_factory=other_loops()[request.param]) as runner:
        yield runner.run
    assert [one for one in caplog.get_records("call") if one.levelname == "ERROR"] == []


@pytest.mark.parametrize("data", [b"", HELLO], ids=["silent", "half-open"])
def test_the_oldest_silent_connection_makes_room_for_a_member(run, data):
    async def main():
        async with (
            anna_and_boris(limits=LimitsConfig(connections=8)) as (anna, server, boris),
            AsyncExitStack() as stack,
        ):
            crowd = [await stack.enter_async_context(connected(server)) for _ in range(8)]
            for _, writer in crowd:
                writer.write(data)
            assert (await anna.request(server.address, probe_from(ANNA))).body == Ack(1, 1)
            with suppress(ConnectionError):
                assert await asyncio.wait_for(crowd[0][0].read(), PATIENCE_S) == b""
            assert boris.faults[0][1] == "more than 8 silent connections"
            assert b"--key" in await raw_reply(server, GET_STATUS)

    run(main())


@pytest.mark.slow
def test_two_nodes_find_each_other_and_mix(run, tmp_path):
    swarm = f"loops-{secrets.token_hex(4)}"

    def node(name):
        options = {"task": "digits-numpy", "interface": "lo", "state_dir": tmp_path / name}
        return start_node(swarm, name=name, **options)

    def has_mixed(one):
        return any(role.get("flow") for role in one.status()["exchanges"].values())

    async def main():
        async with node("anna") as anna, node("boris") as boris:
            await come_true(lambda: has_mixed(anna) and has_mixed(boris))

    run(main())
