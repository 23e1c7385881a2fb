"""The key changes while real nodes train."""

from __future__ import annotations

import asyncio
import errno
import io
import json

import aiohttp
import pytest
from click.testing import CliRunner

from p2pfl.access import calls, codes, files
from p2pfl.access.ring import MEMBERS_MAX, RING_BYTES_MAX, LockOut, Member, Ring
from p2pfl.cli import pair, retire
from p2pfl.cli.inspect import format_status
from p2pfl.errors import ConfigError, ProtectionError, StateError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.code_text import new_code
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.credentials.keys import NODE_KEY, NodeKey
from p2pfl.lan.transport import listener
from p2pfl.lan.transport.listener import server_name_for
from p2pfl.lan.transport.status_request import request_statuses
from tests.access.devices import KEY, come_true, names


def flows(node):
    return node.status()["exchanges"]["initiator"].get("flow", 0)


async def ask(address, credentials, path, body=None, *, names_key=True):
    """Return the status of the answer to one request, or None if there is none."""
    name = server_name_for(credentials.tag) if names_key else None
    try:
        async with (
            aiohttp.ClientSession() as session,
            session.request(
                "GET" if body is None else "POST",
                f"https://{address}{path}",
                data=body and io.BytesIO(body),
                ssl=credentials.client_context(),
                server_hostname=name,
            ) as response,
        ):
            return response.status
    except aiohttp.ClientError:
        return None


async def test_the_others_train_on_the_sleeper_returns_and_the_lost_device_does_not(devices):
    await devices.meet("anna", "boris", "clara", "laptop")
    anna, laptop = devices.nodes["anna"], devices.nodes["laptop"]
    await devices.nodes["clara"].stop()
    answer = await devices.lock_out("anna", "laptop")
    assert names(answer["locked_out"]) == ["laptop"] and "clara" in names(answer["unconfirmed"])
    await come_true(lambda: list(anna.status()["keys"]["unconfirmed"].values()) == ["clara"])
    await come_true(lambda: "not confirmed by clara" in devices.warnings("anna"))
    assert devices.saved_ring("boris").key.tag == answer["tag"] != KEY.tag
    assert Invitation.parse(str(devices.folder / "boris/invitation")).key.tag == answer["tag"]
    before = flows(anna)
    await come_true(lambda: flows(anna) > before + 2)
    await devices.start("clara", "boris")
    await devices.start("thief", "anna", on="stolen")
    await come_true(lambda: devices.sees("anna") == {"boris", "clara"})
    await come_true(lambda: "not confirmed" not in devices.warnings("anna"))
    await come_true(lambda: "this node was locked out" in devices.warnings("laptop"))
    await come_true(lambda: "was changed without this node" in devices.warnings("thief"))
    assert devices.ring("laptop").key == devices.ring("thief").key == KEY
    assert anna.status()["keys"]["locked_out"] == {laptop.id: "laptop"}
    assert anna.status()["denied"] == [], "its classes are kept, as an absent member's are"
    assert devices.nodes["clara"].node.member_record.is_excluded(laptop.id), "nobody waits for it"


async def test_an_earlier_key_or_a_code_reaches_no_route_but_its_own(devices, monkeypatch):
    # All callers share one address, and a connection over its rate would pass for a refusal.
    monkeypatch.setattr(listener, "HANDSHAKES_PER_S", 1000.0)
    await devices.meet("anna", "clara", "laptop")
    await devices.nodes["clara"].stop()
    await devices.lock_out("anna", "laptop")
    address, key = devices.nodes["anna"].address, devices.ring("anna").key
    clara, laptop = (NodeKey.load(devices.folder / one / NODE_KEY) for one in ("clara", "laptop"))
    sleeper, ring = Credentials.member(clara, KEY), Ring.of(KEY).encode()
    coded = Credentials.observer(codes.key_of(await devices.code("anna")))
    for credentials in (sleeper, coded, Credentials.member(laptop, key)):
        for path, body in (("/v1/status", None), ("/", None), ("/v1/probe", b"")):
            for names_key in (True, False):
                status = await ask(address, credentials, path, body, names_key=names_key)
                assert status in (None, 403), (path, names_key)
    assert await ask(address, coded, calls.KEYS_PATH, ring) == 410
    assert await ask(address, sleeper, calls.PAIR_PATH, b"") == 410
    assert await ask(address, Credentials.observer(KEY), calls.KEYS_PATH, ring) == 410
    assert await ask(address, Credentials.reader(key, 2e9), calls.KEYS_PATH, ring) in (None, 403)
    assert await ask(address, sleeper, calls.KEYS_PATH, b"{") == 400
    assert await ask(address, sleeper, calls.KEYS_PATH, bytes(RING_BYTES_MAX + 1)) in (None, 400)
    assert await ask(address, sleeper, calls.KEYS_PATH, ring) == 200
    (reply,) = await request_statuses([address], Credentials.observer(key), 60)
    assert reply.outcome == "node"


async def test_an_earlier_key_gets_one_answer_on_a_connection(devices):
    anna = await devices.start("anna")
    await devices.lock_out("anna")
    host, port = anna.address.split(":")
    context, name = Credentials.observer(KEY).client_context(), server_name_for(KEY.tag)
    reader, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname=name)
    writer.write(3 * b"GET /none HTTP/1.1\r\nHost: anna\r\n\r\n")
    assert (await reader.read()).count(b"HTTP/1.1 404") == 1
    writer.transport.abort()


async def test_made_up_members_do_not_keep_the_key_from_changing(devices):
    await devices.meet("anna", "boris")
    many = {f"{number:032x}": Member(name="x", has_key=True) for number in range(MEMBERS_MAX)}
    body, address = Ring.of(KEY).with_members(many).encode(), devices.nodes["anna"].address
    assert await ask(address, Credentials.observer(KEY), calls.KEYS_PATH, body) == 200
    assert names((await devices.lock_out("anna"))["members"]) == ["boris"]


async def test_a_stream_that_was_opened_under_the_old_key_ends(devices):
    anna = await devices.start("anna")
    host, port = anna.address.split(":")
    context = Credentials.observer(KEY).client_context()
    reader, writer = await asyncio.open_connection(host, port, ssl=context)
    writer.write(b"GET /v1/live HTTP/1.1\r\nHost: anna\r\nAccept: text/event-stream\r\n\r\n")
    assert b" 200 " in await reader.readline()
    await devices.lock_out("anna")
    await come_true(writer.transport.is_closing)


async def test_all_nodes_of_the_lost_device_go_and_only_the_approved_get_the_key(devices):
    await devices.meet("anna", "boris")
    for name in ("laptop", "second"):
        await devices.start(name, "anna", on="laptop")
    await come_true(lambda: len(devices.ring("anna").members) == 4)
    plan = await devices.ask("anna", verb="foresee", members=["laptop"])
    assert names(plan["locked_out"]) == ["laptop", "second"] and names(plan["members"]) == ["boris"]
    assert devices.ring("anna").key == KEY
    answer = await devices.lock_out("anna", "laptop", shown=[])
    assert names(answer["left_out"]) == ["boris"] and len(devices.ring("anna").members) == 1


async def test_whom_the_lost_device_has_paired_goes_too_unless_it_is_kept(devices):
    await devices.meet("anna", "laptop", apart=True)
    for name in "clara", "thief":
        await devices.start(name, "laptop", on=name, join=await devices.code("laptop"))
    await devices.nodes["thief"].stop()
    await devices.start("thief", "anna", on="thief", key=None)  # without its code
    await come_true(lambda: len(devices.ring("anna").members) == 4)
    plan = await devices.ask("anna", verb="foresee", members=["laptop"])
    assert names(plan["admitted"]) == ["clara", "thief"] and not plan["members"]
    with pytest.raises(ConfigError, match="--keep laptop names a member that gets no key"):
        await devices.lock_out("anna", "laptop", keep=["laptop"])
    words = ["laptop", "--keep", "clara", "--at", str(devices.paths["anna"])]
    done = await asyncio.to_thread(CliRunner().invoke, pair.lock_out, words)
    assert done.exit_code == 0 and "a lost device had admitted thief" in done.stderr
    again = await devices.lock_out("anna", "laptop")
    assert names(again["members"]) == ["clara"]
    assert {one.name for one in devices.ring("anna").locked_out.values()} == {"laptop", "thief"}


async def test_a_name_must_fit_one_other_member(devices):
    await devices.meet("anna", "boris")
    with pytest.raises(ConfigError, match="knows no member 'laptop'"):
        await devices.lock_out("anna", "laptop")
    with pytest.raises(ConfigError, match="cannot lock itself out"):
        await devices.lock_out("anna", "anna")
    assert devices.ring("anna").key == KEY


async def test_a_member_that_takes_no_key_is_named(devices):
    await devices.start("anna")
    robust = await devices.start("robust", "anna", fault_model="byzantine")
    await come_true(lambda: robust.id in devices.ring("anna").members)
    with pytest.raises(ConfigError, match="in robust mode"):
        await devices.lock_out("robust", "anna")
    answer = await devices.lock_out("anna")
    assert names(answer["unable"]) == names(answer["unconfirmed"]) == ["robust"]
    assert devices.ring("robust").key == KEY


async def test_a_full_disk_refuses_the_command_and_changes_nothing(devices, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    await devices.start("anna")
    monkeypatch.setattr(files, "save_node_ring", refuse)
    with pytest.raises(ConfigError, match="No space left"):
        await devices.lock_out("anna")
    assert devices.ring("anna").key == KEY


async def test_a_key_that_the_disk_refuses_is_not_confirmed(devices, monkeypatch):
    def refuse_new(path, ring, origin):
        if ring.key != KEY:
            raise OSError(errno.ENOSPC, "No space left on device")

    await devices.start("anna")
    monkeypatch.setattr(files, "save_node_ring", refuse_new)
    with pytest.raises(ConfigError, match=r"the key has changed, but .*No space left"):
        await devices.lock_out("anna")


async def test_a_node_that_hears_of_two_that_lock_each_other_out_stops(devices):
    first, second = "a" * 32, "b" * 32
    out = {first: LockOut(name="anna", by=second), second: LockOut(name="boris", by=first)}
    theirs = Ring.of(KEY).changed(codes.key_of(new_code()), (), out)
    with pytest.raises(ProtectionError, match="have locked each other out"):
        async with type(devices)(devices.folder) as own:
            clara = await own.start("clara")
            await ask(clara.address, Credentials.observer(KEY), calls.KEYS_PATH, theirs.encode())
            await clara.stopped()
    assert own.saved_ring("clara").dispute() is not None


async def test_a_device_that_is_found_again_needs_a_new_id(devices):
    await devices.meet("anna", "laptop")
    await devices.nodes["laptop"].stop()
    await devices.lock_out("anna", "laptop")
    code = await devices.code("anna")
    with pytest.raises(StateError, match=r"delete \S+identity\.json"):
        await devices.start("laptop", "anna", join=code)
    (devices.folder / "laptop" / "identity.json").unlink()
    found = await devices.start("laptop", "anna", join=code)
    await come_true(lambda: found.id in devices.ring("anna").members)
    with pytest.raises(ConfigError, match=r"'laptop' fits .*locked out.*; give the id of one"):
        await devices.lock_out("anna", "laptop")


async def test_the_commands_print_the_code_and_who_lacks_the_key(devices):
    await devices.meet("anna", "clara", "laptop")
    await devices.nodes["clara"].stop()
    at = ["--at", str(devices.folder / "anna")]
    done = await asyncio.to_thread(CliRunner().invoke, pair.pair, [*at, "--json"])
    assert codes.key_of(json.loads(done.stdout)["code"]) != KEY
    done = await asyncio.to_thread(CliRunner().invoke, pair.lock_out, ["laptop", *at])
    assert done.exit_code == 0 and "locked out: laptop" in done.stdout
    assert "not yet confirmed by clara" in done.stderr


async def test_a_denial_says_that_the_key_admits_the_device_until_it_is_locked_out(devices):
    await devices.meet("anna", "laptop")
    words = ["laptop", "--at", str(devices.folder / "anna")]
    done = await asyncio.to_thread(CliRunner().invoke, retire.deny, words)
    assert "the swarm's key still admits that device" in done.stdout
    assert f"`p2pfl lock-out {devices.nodes['laptop'].id[:8]} --at " in done.stdout
    await devices.lock_out("anna", "laptop")
    done = await asyncio.to_thread(CliRunner().invoke, retire.deny, words)
    assert done.exit_code == 0 and "still admits" not in done.stdout
    assert "locked out, denied" in format_status(devices.nodes["anna"].status())
