"""What peers send: messages, whole conversations with a node, announcements, statuses."""

from __future__ import annotations

import asyncio
import json
import math
import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
from zeroconf.asyncio import AsyncServiceInfo

from p2pfl.cli.inspect import format_status
from p2pfl.config import NodeConfig
from p2pfl.core.codecs import CODECS, LOW_RANK, LOW_RANK_FLOW, Encoded, encode
from p2pfl.core.exchange.mixing import finish
from p2pfl.core.links.links import Basis, ExchangeChoice
from p2pfl.core.membership.directory import Directory
from p2pfl.core.membership.naming import name_tag
from p2pfl.core.parameters import Entry, Layout
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import (
    Ack,
    Body,
    Busy,
    Cancelled,
    CatchUp,
    CaughtUp,
    Exchange,
    Flow,
    Model,
    ModelReply,
    NodeStatus,
    Packet,
    Probe,
    Pull,
    QueryOutcome,
    Reason,
    Refused,
    Revocation,
    Rumour,
    SignedDigest,
    Status,
    payload_of,
)
from p2pfl.errors import NetworkError, PeerUnreachable, WireError
from p2pfl.gossip.rules.low_rank.shapes import Matrix, Shapes
from p2pfl.lan.addresses import StaticPeers
from p2pfl.lan.discovery.announcement import SERVICE, Announcement, incompatibility, parse_record
from p2pfl.modes import choose_mode
from p2pfl.node import Node
from p2pfl.ports import Evaluation, Learner, Response, Traffic, Update
from p2pfl.runtime.recorder import BUG
from p2pfl.sim.faults import Conditions
from p2pfl.sim.loop import run
from p2pfl.sim.network import Network
from tests.core.world import aim, gossip_state, initiate
from tests.fuzz.feeding import Target

SWARM, LAYOUT = "digits", Layout((Entry("w", (300,)),))
SHAPES = Shapes(300, 2, (Matrix(3, 14, 10), Matrix(143, 10, 15)), 2)
NODE, PEER, THIRD = "a" * 32, "b" * 32, "c" * 32
ERROR_CHARS_MAX = 400
"""Bound on the length of an error that quotes a peer's input."""

# --- one message --------------------------------------------------------------------------------


def packet(body: Body, **fields: Any) -> Packet:
    """A sound packet of a peer to our node."""
    plain = Packet(
        swarm=SWARM,
        layout=LAYOUT.digest,
        sender=PEER,
        address="10.0.0.2:4000",
        incarnation=3,
        body=body,
        recipient=NODE,
        floor=1,
        own_steps=90,
    )
    return replace(plain, **fields)


def conversation() -> list[Packet]:
    """One packet of every kind, and what else a header can carry."""
    rng, x = np.random.default_rng(0), np.linspace(-1, 1, 300, dtype=np.float32)
    model = {codec: encode(codec, x, rng) for codec in CODECS}
    flow = np.ones(SHAPES.reply_nbytes, np.uint8)
    signed = (b"d" * 32, b"p" * 96)
    ask = Exchange(1, 100, 90, 5, 0.1, 1.0, 0.5, model["float32"])
    news = {
        "rumours": (Rumour(THIRD, ("10.0.0.3:1", "[fd00::3]:1"), Status.SUSPECT, 2, 1, 50),),
        "digests": (
            SignedDigest(THIRD, 1, 2, 3, *signed),
            SignedDigest(THIRD, 1, 2, 4, *signed),
        ),
        "revocations": (Revocation(THIRD, 1_700_000_000, b"a" * 64),),
        "statuses": (_status(PEER), _status(THIRD)),
    }
    return [
        packet(ask),
        packet(replace(ask, seq=2, payload=model["int8"], clip=2.5), **news),
        packet(Exchange(3, 200, 190, 5, 0.0, 0.0, 0.5, model["float16"], 0.5, *signed)),
        packet(replace(ask, seq=4, payload=Encoded("near", 44, np.ones(131, np.uint8), b"\x40"))),
        packet(Flow(1, 100, 0.5, 1.5, Encoded("ternary", 300, np.ones(110, np.uint8)))),
        packet(replace(ask, seq=5, payload=_low_rank_request(x))),
        packet(Flow(0, 100, 0.5, 1.5, Encoded(LOW_RANK_FLOW, flow.size, flow))),
        packet(Pull("int8", b"\x80")),
        packet(QueryOutcome(1)),
        packet(Probe(), **news),
        packet(Probe(THIRD)),
        packet(Pull("int8")),
        packet(Flow(1, 100, 0.5, 1.5, model["int8"])),
        packet(ModelReply(1, 100, 90, model["float32"])),
        packet(CatchUp(1, 100, model["float16"])),
        packet(CaughtUp(1)),
        packet(Cancelled(1)),
        packet(Busy(0.5)),
        packet(Refused(Reason.RATE, "too many")),
        packet(Ack(100, 90)),
        packet(Model(0, None)),
        packet(Model(100, model["float32"])),
    ]


def _low_rank_request(x: Any) -> Encoded:
    aim(state := gossip_state(x), SHAPES, x)
    return initiate(state, NODE, 0.0, LOW_RANK)[1].payload


def _status(node: str) -> NodeStatus:
    recent = {"recent": [THIRD, NODE], "recent_ago_s": [1.5, 2.5]}
    sketch = {"moment": 7, "sketch": [0.5] * 32, "clock_ms": 28_000}
    content = {"name": "bob", "state": "throttled", "age": 100, "loss": 1.5, "accuracy": 0.9}
    return NodeStatus(node, 3, 7, 0.5, wire.pack_values({**content, **recent, **sketch}))


def _messages() -> list[bytes]:
    return [wire.encode(each) for each in conversation()]


def _message(data: bytes, _: Path) -> None:
    for message in (data, wire.LENGTH.pack(len(data)) + data):
        try:
            found = wire.decode(message)
        except WireError as error:
            assert len(str(error)) < ERROR_CHARS_MAX
            continue
        again = wire.encode(found)
        assert wire.encode(wire.decode(again)) == again
        payload = payload_of(found.body)
        if payload is not None and payload.codec not in ("near", LOW_RANK, LOW_RANK_FLOW):
            assert np.isfinite(payload.values()).all()


# --- a conversation -----------------------------------------------------------------------------


class _Learner(Learner):
    """Nothing is trained here."""

    layout = LAYOUT

    def initial(self) -> Any:
        return np.zeros(LAYOUT.size, np.float32)

    def step(self, *_: Any) -> Update:
        raise AssertionError

    def evaluate(self, _: Any) -> Evaluation:
        raise AssertionError


class _NullJournal:
    """A journal that forgets."""

    def record(self, event: object) -> None:
        """Take it."""


def _node(fault_model: str, transport: Any = None, clock: Any = None) -> Node:
    network = Network(np.random.default_rng(0), Conditions())
    return Node(
        mode=choose_mode,
        node_id=NODE,
        incarnation=1,
        config=NodeConfig.model_validate(
            {"swarm": SWARM, "name": "us", "fault_model": fault_model}
        ),
        learner=_Learner(),
        transport=transport or network.attach("10.0.0.1:4000"),
        discovery=StaticPeers([]),
        journal=_NullJournal(),
        store=None,
        clock=clock or iter(range(10**9)).__next__,
        executor=None,  # type: ignore[arg-type]  # nothing runs but the handler
        rng=np.random.default_rng(1),
    )


def _conversation(data: bytes, _: Path) -> None:
    """Messages one after the other, as a transport hands them to a node."""
    for fault_model in ("crash", "byzantine"):
        node, at = _node(fault_model), 0
        service = node.responder  # what a transport is given, without an event loop
        while at < len(data):
            try:
                length = wire.header_length(data[at : at + 4], len(data) - at - 4)
            except WireError as error:
                service.on_malformed("10.0.0.2:4000", error)
                break
            packed, at = data[at + 4 : at + 4 + length], at + 4 + length
            try:
                head = wire.decode_header(packed)
            except WireError as error:
                service.on_malformed("10.0.0.2:4000", error)
                continue
            refusal = service.admit(head.packet)
            if refusal is not None:
                wire.encode(refusal)
                at += head.payload_bytes
                continue
            with service.room(head.payload_bytes, head.packet.sender) as room:
                came = np.frombuffer(data[at : at + head.payload_bytes], np.uint8)
                at += head.payload_bytes
                room[: came.size] = came
                room[came.size :] = 0
                try:
                    wire.check_finite(head, room)
                except WireError as error:
                    service.on_malformed("10.0.0.2:4000", error)
                    continue
                reply = service.handle(head.with_payload(room))
                if isinstance(reply, Response):
                    finish(reply.mixing)
                wire.encode(reply.packet)
        weights = node.state.x
        assert np.isfinite(weights).all(), "weights are not finite"
        json.dumps(service.status(), allow_nan=False)


def _conversations() -> list[bytes]:
    asks = [
        each for each in conversation() if isinstance(each.body, Exchange | QueryOutcome | Pull)
    ]
    return [*_messages(), b"".join(map(wire.encode, asks)), b"".join(_messages())]


# --- a peer that answers ------------------------------------------------------------------------


class _Replies:
    """A transport that takes its replies from the input, message by message."""

    address = "10.0.0.1:4000"
    authenticates = False

    def __init__(self, data: bytes) -> None:
        self.traffic = Traffic()
        self._data = data
        self._at = 0

    @property
    def is_over(self) -> bool:
        return self._at >= len(self._data)

    async def request(
        self, address: str, packet: Packet, room: Any = None, begin: Any = None
    ) -> Packet:
        data, at = self._data, self._at
        if at >= len(data):
            raise PeerUnreachable(f"{address}: nothing more is said")
        self._at = len(data)
        length = wire.header_length(data[at : at + 4], len(data) - at - 4)
        self._at = at = at + 4 + length
        head = wire.decode_header(data[at - length : at])
        if head.payload_bytes == 0:
            return head.packet
        self._at += head.payload_bytes
        taken = (room or (lambda nbytes: np.empty(nbytes, np.uint8)))(head.payload_bytes)
        came = np.frombuffer(data[at : self._at], np.uint8)
        taken[: came.size] = came
        taken[came.size :] = 0
        wire.check_finite(head, taken)
        reply = head.with_payload(taken)
        finish(begin(reply) if begin is not None else None)
        return reply


async def _initiate(fault_model: str, replies: _Replies, choice: ExchangeChoice | None) -> None:
    """A node's requests in brief: hello, exchanges, outcome queries and a pull."""
    node = _node(fault_model, replies, asyncio.get_running_loop().time)
    initiator, peering = node.initiator, node.peering
    aim(node.state, SHAPES, np.ones(LAYOUT.size, np.float32))
    async with asyncio.TaskGroup() as node._tasks.group:
        await peering._hello("10.0.0.2:4000", None, None, 1.0)
        node.rpc.on_message(packet(Ack(100, 90), rumours=()), ("10.0.0.2:4000",))
        while not replies.is_over:
            if node.state.can_initiate() and node.members.addresses(PEER):
                await (initiator._exchange_as(PEER, choice) if choice else initiator.exchange(PEER))
            for pending in list(node.state.open_exchanges.in_flight)[:2]:
                await initiator.resolve(pending)
            await peering._hello("10.0.0.2:4000", PEER, PEER, 1.0)
            await node.puller.resync()
    assert not node.recorder.counters.faults[BUG], "a task swallowed an exception"
    weights = node.state.x
    assert np.isfinite(weights).all(), "weights are not finite"
    json.dumps(node.responder.status(), allow_nan=False)


def _answered(data: bytes, _: Path) -> None:
    low_rank = ExchangeChoice(LOW_RANK, 1.0, Basis.RATE_LIMIT, 0.1)
    for fault_model, choice in (("crash", None), ("crash", low_rank), ("byzantine", None)):
        # virtual time: nobody really waits, and to wait for ever is an error
        run(_initiate(fault_model, _Replies(data), choice))


def _answers() -> list[bytes]:
    content = [
        each for each in conversation() if not isinstance(each.body, Exchange | QueryOutcome | Pull)
    ]
    ack, rest = packet(Ack(100, 90)), [packet(Ack(100, 90)), *content]
    return [
        *(wire.encode(ack) + wire.encode(each) for each in content),
        b"".join(map(wire.encode, rest)),
    ]


# --- the directory of members -------------------------------------------------------------------


def _directory(data: bytes, _: Path) -> None:
    """The input as a whole message, as its list of entries, and as one entry."""
    empty = Directory(NODE, set()).checksums()
    for message in (data, empty + data, empty + msgpack.packb([data])):
        ours, theirs = Directory(NODE, {THIRD}, limit=4), Directory(PEER, set())
        try:
            ours.merge(message)
        except WireError as error:
            assert len(str(error)) < ERROR_CHARS_MAX
            assert not ours.entries()
            continue
        assert len(ours.entries()) <= 4
        rng = np.random.default_rng(0)
        ours.reply_to(message, 4096, rng)
        theirs.merge(ours.reply_to(empty, 4096, rng) or empty)
        assert theirs.checksums() == ours.checksums()


def _directories() -> list[bytes]:
    rows = [
        msgpack.packb([digit * 32, 3, 1, is_dead, "Küche", address])
        for is_dead, address in ((False, "10.0.0.2:4000"), (True, "[fd00::3]:1"))
        for digit in "abcdef"
    ]
    return [rows[0], rows[-1], msgpack.packb(rows)]


# --- mDNS ---------------------------------------------------------------------------------------


def _announced(data: bytes, _: Path) -> None:
    received = AsyncServiceInfo(SERVICE, f"stranger.{SERVICE}", properties=data)
    seen = parse_record(received.decoded_properties, ["10.0.0.2:4000"])
    if seen is not None:
        assert all(text.isprintable() for text in (seen.node, seen.swarm or "", seen.name or ""))
        assert seen.name_tag is None or re.fullmatch("[0-9a-f]{16}", seen.name_tag)
        incompatibility(seen, SWARM, LAYOUT.digest, str(wire.VERSION))


def _announcements() -> list[bytes]:
    ours = Announcement(NODE, "kitchen", SWARM, LAYOUT.digest, str(wire.VERSION))
    keyed = replace(ours, name="Küche", swarm="key-0123456789abcdef")
    records = ours, keyed, replace(keyed, name_tag=name_tag(SWARM))
    return [*(one.service(["10.0.0.2"], 4000).text for one in records), b"\x03v=1"]


# --- a stranger's status ------------------------------------------------------------------------


def _stranger(data: bytes, _: Path) -> None:
    found: Any = None
    with suppress(ValueError, RecursionError):  # found before: aiohttp reads the JSON
        found = json.loads(data)
    if isinstance(found, dict) and "node" in found:
        shown = format_status(found)
        assert all(line.isprintable() for line in shown.splitlines())


def _statuses() -> list[bytes]:
    node = _node("byzantine")
    for each in conversation()[:2]:
        node.responder.handle(each)
    found = node.responder.status()
    return [json.dumps(found).encode(), json.dumps(found | {"accuracy": math.nan}).encode()]


PEERS: dict[str, Target] = {
    "wire": Target(_message, _messages, (WireError,), is_tree="wire"),
    "node": Target(_conversation, _conversations, is_tree="wire"),
    "answers": Target(_answered, _answers, is_tree="wire"),
    "directory": Target(_directory, _directories, is_tree="msgpack"),
    "announcement": Target(_announced, _announcements),
    "status": Target(_stranger, _statuses, (NetworkError,), is_tree="json"),
}
