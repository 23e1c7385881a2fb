"""What nodes announce, and what is made of what strangers announce; see also test_discovery."""

from __future__ import annotations

import asyncio
import gc
import socket
import sys
from contextlib import aclosing
from dataclasses import replace
from ipaddress import IPv6Interface, ip_interface
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from zeroconf import DNSCache, DNSPointer, current_time_millis
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from p2pfl.errors import ConfigError
from p2pfl.lan.discovery import mdns as mdns_module
from p2pfl.lan.discovery import zeroconf_internals
from p2pfl.lan.discovery.announcement import SERVICE, Announcement, incompatibility, parse_record
from p2pfl.lan.discovery.mdns import Mdns, _shared_last, browse
from p2pfl.lan.interfaces import Interface, Verdict
from p2pfl.machine.worker import background
from p2pfl.ports import PeerAnnouncement
from tests.lan.transport.test_http import come_true

NODE = "0123456789abcdef0123456789abcdef"
LAYOUT = "9a8b7c6d5e4f3a2b"
ANNOUNCEMENT = Announcement(NODE, "laptop", "kitchen", LAYOUT, "1")
SEEN = PeerAnnouncement(("a:1",), NODE, "kitchen", LAYOUT, "1", "laptop")

hexes = st.text("0123456789abcdef", min_size=8, max_size=57)
texts = st.text(min_size=1, max_size=64).filter(
    lambda text: text.isprintable() and len(text.encode("utf-8", "replace")) <= 249
)
announcements = st.builds(
    Announcement, hexes, texts, texts, hexes, st.from_regex(r"[0-9.]{1,16}", fullmatch=True)
)


@pytest.mark.extended
@given(announcements)
def test_what_a_node_announces_is_what_others_read(ours: Announcement) -> None:
    service = ours.service(["10.0.0.5", "fd00::5"], 4000)
    label = service.name.removesuffix(f".{SERVICE}")
    assert label.endswith(ours.node), "two nodes of one name are two services"
    assert len(label.encode()) <= 63
    # What zeroconf itself checks of a name, and makes of a record, that it receives.
    received = AsyncServiceInfo(SERVICE, service.name, properties=service.text)
    seen = parse_record(received.decoded_properties, ["10.0.0.5:4000"])
    assert seen == PeerAnnouncement(
        ("10.0.0.5:4000",), ours.node, ours.swarm, ours.layout, ours.version, ours.name
    )


keys = st.sampled_from(["v", "node", "swarm", "layout", "name", "V", "", "x"])


@given(st.dictionaries(keys, st.none() | st.text(max_size=80)), st.booleans())
def test_any_record_is_parsed_to_valid_fields_or_ignored(
    record: dict[str, str | None], is_node: bool
) -> None:
    seen = parse_record(record | ({"v": "1", "node": NODE} if is_node else {}), ["a:1"])
    if seen is not None:
        fields = [
            text for text in (seen.swarm, seen.name, seen.layout, seen.node) if text is not None
        ]
        assert all(text.isprintable() and 0 < len(text) <= 64 for text in fields)


@pytest.mark.parametrize(
    "changes",
    [
        *({"v": None}, {"node": None}, {"node": "0123"}, {"node": "a" * 58}, {"node": "NOT-HEX"}),
        *({"v": "12345678901234567"}, {"swarm": ""}, {"swarm": "a" * 65}, {"swarm": "\x1b[2J"}),
        *({"name": "two\nlines"}, {"layout": "zz"}, {"name": "😀" * 64}),
    ],
    ids=str,
)
def test_an_invalid_record_is_neither_parsed_nor_announced(changes: dict[str, str | None]) -> None:
    assert parse_record(ANNOUNCEMENT.record() | changes, ["a:1"]) is None
    ours = {{"v": "version"}.get(key, key): value or "" for key, value in changes.items()}
    with pytest.raises(ConfigError, match="expected "):
        replace(ANNOUNCEMENT, **ours)


def test_a_record_of_another_version_may_have_other_fields() -> None:
    seen = parse_record({"v": "7", "node": NODE, "colour": "blue", "flag": None}, ["a:1"])
    assert seen == PeerAnnouncement(("a:1",), NODE, version="7")


@pytest.mark.parametrize(
    ("seen", "swarm", "layout", "version", "reason"),
    [
        (SEEN, "kitchen", LAYOUT, "1", None),
        (SEEN, None, None, None, None),
        (PeerAnnouncement(("a:1",)), "kitchen", LAYOUT, "1", None),
        (SEEN, "garage", "3f" * 8, "1", "other swarm 'kitchen'"),
        (SEEN, "kitchen", "3f" * 8, "1", "other model (structure 9a8b7c6d instead of 3f3f3f3f)"),
        (SEEN, "garage", "3f" * 8, "2", "other protocol version 1 (this is 2)"),
    ],
)
def test_an_incompatible_peer_has_a_reason(
    seen: PeerAnnouncement,
    swarm: str | None,
    layout: str | None,
    version: str | None,
    reason: str | None,
) -> None:
    assert incompatibility(seen, swarm, layout, version) == reason


# --- what is shown now ---------------------------------------------------------------------------


def at(host: str, name: str = "laptop", node: str = NODE) -> AsyncServiceInfo:
    return replace(ANNOUNCEMENT, name=name, node=node).service([host], 4000)


def test_fake_announcements_take_bounded_memory_and_hide_no_later_node() -> None:
    mdns = Mdns(None, known=5)
    for number in range(12):
        assert mdns._on_record(at("192.168.1.8", node=f"{number:032x}"))
    assert len(mdns._seen) == 5
    assert mdns._on_record(at("192.168.1.9"))


def test_a_node_that_is_announced_under_two_names_is_gone_with_the_last() -> None:
    mdns, old, renamed = Mdns(None), at("192.168.1.8"), at("192.168.1.9", "pi")
    first, second = mdns._on_record(old), mdns._on_record(renamed)
    assert first is not None
    assert second is not None
    assert mdns._on_removed(old.name) == second
    assert mdns._on_removed(renamed.name) == replace(second, gone=True)


def test_a_known_node_is_reported_again_only_if_its_record_has_changed() -> None:
    mdns = Mdns(None)
    assert mdns._on_record(at("192.168.1.8"))
    assert mdns._on_record(at("192.168.1.8")) is None
    assert mdns._on_record(at("192.168.1.9")).addresses == ("192.168.1.9:4000",)


def test_our_id_is_reported_only_at_a_foreign_address() -> None:
    mdns = Mdns(ANNOUNCEMENT, lambda: "[::]:4000")
    mdns._used = (Interface("eth0", 2, (IPv6Interface("fd00::1/64"),), Verdict.USED),)
    assert mdns._on_record(at("fd00::1")) is None
    copied = mdns._on_record(at("fd00::9"))
    assert copied is not None
    assert copied.addresses == ("[fd00::9]:4000",)


@pytest.mark.parametrize(
    ("ours", "theirs", "reported"),
    [
        ("key-" + "a" * 16, "key-" + "a" * 16, None),
        ("key-" + "a" * 16, "key-" + "b" * 16, "key-" + "b" * 16),
        (None, "key-" + "a" * 16, "key-" + "a" * 16),
        ("kitchen", "kitchen", "kitchen"),
    ],
)
def test_only_the_tag_of_our_own_key_says_nothing_of_a_peers_swarm(
    ours: str | None, theirs: str, reported: str | None
) -> None:
    mdns = Mdns(replace(ANNOUNCEMENT, swarm=ours) if ours else None)
    record = replace(ANNOUNCEMENT, node="f" * 32, swarm=theirs).service(["192.168.1.8"], 4000)
    peer = mdns._on_record(record)
    assert peer is not None
    assert peer.swarm == reported
    assert mdns._on_record(record) is None


async def test_a_missing_interface_is_awaited_and_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    events = Mdns(None, interfaces=["w0"], poll_s=0.01).events()
    async with aclosing(events), background(mdns=anext(events)):
        await come_true(lambda: caplog.messages)
        await asyncio.sleep(0.1)  # further polls log nothing
    (message,) = caplog.messages
    assert "mDNS waits for an interface: unknown interface 'w0', known: lo" in message


def test_an_address_that_two_devices_have_is_shown_last() -> None:
    bridge = "172.30.32.1:4000"
    anna, boris, twin = (
        PeerAnnouncement((bridge, f"192.168.77.{host}:4000"), node)
        for host, node in ((1, "a" * 32), (2, "b" * 32), (1, "c" * 32))
    )
    assert _shared_last(anna, [anna, boris, twin]).addresses[0] == "192.168.77.1:4000"
    assert _shared_last(anna, [anna, twin]).addresses[0] == bridge, "one device, two nodes"


def test_a_swarm_name_must_fit_a_txt_string_with_its_key() -> None:
    longest = "\N{GRINNING FACE}" * 62 + "a"
    assert replace(ANNOUNCEMENT, swarm=longest).service(["10.0.0.5"], 4000).text
    with pytest.raises(ConfigError, match="at most 249 bytes"):
        replace(ANNOUNCEMENT, swarm=f"{longest}a")


async def test_each_family_has_its_own_responder_and_one_may_fail(monkeypatch) -> None:
    asked = []

    def only_ipv4(interfaces):
        asked.append(interfaces)
        if ":" in interfaces[0]:
            raise OSError("no IPv6 here")
        return AsyncZeroconf(interfaces=interfaces)

    monkeypatch.setattr(mdns_module, "AsyncZeroconf", only_ipv4)
    monkeypatch.setattr(mdns_module, "multicast_addresses", lambda _: ["127.0.0.1", "::1"])
    mdns = Mdns(None, interfaces=["lo"])
    mdns._used = mdns._multicast_interfaces()
    async with mdns._register() as responders:
        assert len(responders) == 1
    assert asked == [["127.0.0.1"], ["::1"]]


async def test_peers_are_met_while_the_announcement_is_repeated(monkeypatch) -> None:
    repeats = asyncio.get_running_loop().create_future()

    async def register(*_, **__):
        return repeats

    monkeypatch.setattr(AsyncZeroconf, "async_register_service", register)
    monkeypatch.setattr(Mdns, "_service", lambda _: at("127.0.0.1"))
    mdns = Mdns(None, interfaces=["lo"])
    mdns._used = mdns._multicast_interfaces()
    async with asyncio.timeout(30), mdns._register():
        assert not repeats.done()
    assert repeats.cancelled()


async def test_no_delayed_answer_follows_the_goodbye(monkeypatch):
    mdns = Mdns(ANNOUNCEMENT, lambda: "127.0.0.1:4000", interfaces=["lo"])
    mdns._used, lifetimes = mdns._multicast_interfaces(), []

    def send(message, *_):
        lifetimes.extend(record.ttl for record, _ in message.answers)

    async with mdns._register() as (responder, *_):
        monkeypatch.setattr(responder.zeroconf, "async_send", send)
        answer = {mdns._service().dns_pointer(): set()}
        responder.zeroconf.out_queue.async_add(current_time_millis(), answer)
    assert set(lifetimes[lifetimes.index(0) :]) == {0}


def test_addresses_on_an_interface_that_was_not_chosen_and_our_own_are_left_out():
    def interface(verdict, *addresses):
        return Interface("any", 2, tuple(map(ip_interface, addresses)), verdict)

    def seen(*hosts):
        peer = mdns._on_record(replace(ANNOUNCEMENT, node="f" * 32).service(hosts, 4000))
        return peer and peer.addresses

    mdns = Mdns(ANNOUNCEMENT, lambda: "[::]:4000")
    mdns._used = (interface(Verdict.USED, "10.7.0.1/24", "192.168.7.2/24"),)
    mdns._found = (*mdns._used, interface(Verdict.NOT_CHOSEN, "10.8.0.1/24", "fd08::1/64"))
    assert seen("10.8.0.2", "10.9.0.2") is seen("fd08::2") is None
    assert seen("10.8.0.2", "10.7.0.2", "192.168.7.2") == ("10.7.0.2:4000",)


@pytest.mark.skipif(sys.platform != "linux", reason="the filter is Linux's")
def test_packets_of_other_interfaces_are_dropped():
    loopback = socket.if_nametoindex("lo")
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.settimeout(30)
        zeroconf = SimpleNamespace(engine=SimpleNamespace(readers=[SimpleNamespace(sock=sock)]))
        zeroconf_internals.hear_only(zeroconf, [loopback + 1, loopback])
        sock.sendto(b"heard", sock.getsockname())
        assert sock.recv(16) == b"heard"
        zeroconf_internals.hear_only(zeroconf, [loopback + 1])
        sock.sendto(b"dropped", sock.getsockname())
        sock.settimeout(0.05)
        with pytest.raises(TimeoutError):
            sock.recv(16)


def test_a_zeroconf_without_its_internals_causes_one_warning_each(caplog):
    zeroconf_internals._warn_once.cache_clear()
    for _ in range(2):
        assert zeroconf_internals.can_send(object())
        zeroconf_internals.drop_delayed_answers(object())
        zeroconf_internals.abort_senders(object())
    assert ["install zeroconf" in text for text in caplog.messages] == [True] * 3


def test_a_query_spares_only_the_nodes_that_were_just_heard():
    now, cache, sent = current_time_millis(), DNSCache(), []
    fresh, old = (
        DNSPointer(SERVICE, 12, 1, 4500, f"{name}.{SERVICE}", created)
        for name, created in (("fresh", now + 600_000), ("old", now - 30_000))
    )
    cache.async_add_records([fresh, old])
    mdns_module._query([SimpleNamespace(cache=cache, async_send=sent.append)])
    assert [record for record, _ in sent[0].answers] == [fresh]


@pytest.mark.parametrize("turns", range(1, 8))
async def test_stopping_while_zeroconf_starts_leaves_no_error_behind(turns) -> None:
    loop, unhandled = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: unhandled.append(context))
    before = asyncio.all_tasks()
    async with background(browsing=browse(60, ["lo"])):
        for _ in range(turns):
            await asyncio.sleep(0)
    while asyncio.all_tasks() - before:  # noqa: ASYNC110 (awaiting a task would retrieve its error)
        await asyncio.sleep(0)
    await asyncio.sleep(0)
    gc.collect(0)
    assert not unhandled
