"""The wire: every packet comes back as it was, and any bytes are a packet or a `WireError`."""

from __future__ import annotations

from dataclasses import replace
from functools import reduce
from operator import getitem
from typing import get_args

import msgpack
import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from p2pfl.core.codecs import CODECS, Encoded, encode
from p2pfl.core.membership import JOIN_RUMOURS
from p2pfl.core.membership.members import ADDRESSES
from p2pfl.core.wire import wire
from p2pfl.core.wire.fields import REAL_MAX
from p2pfl.core.wire.messages import (
    Ack,
    Body,
    Busy,
    Cancelled,
    CatchUp,
    CaughtUp,
    Copied,
    CopyModel,
    Exchange,
    Flow,
    Holding,
    Model,
    ModelReply,
    NodeStatus,
    Packet,
    Piece,
    Probe,
    Pull,
    QueryOutcome,
    Reason,
    Refused,
    Revocation,
    Rumour,
    SharedUpdates,
    ShareUpdates,
    SignedDigest,
    Status,
    Sync,
    Synced,
    mismatch,
    payload_of,
)
from p2pfl.errors import UnknownMessageError, WireError
from tests.core.world import allocates_less_than

# --- any packet ----------------------------------------------------------------------------------

COUNT = st.integers(0, 2**63 - 1)
AGE = st.integers(0, 2**53)
REAL = st.floats(0, REAL_MAX)
NODE = st.text("0123456789abcdef", min_size=8, max_size=64)
TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=64)
ADDRESS = st.builds(
    lambda ip, port: f"[{ip}]:{port}" if ip.version == 6 else f"{ip}:{port}",
    st.ip_addresses().filter(lambda ip: getattr(ip, "ipv4_mapped", None) is None),
    st.integers(1, 65_535),
)
CODEC = st.sampled_from(list(CODECS))


def exactly(*lengths: int) -> st.SearchStrategy[bytes]:
    """Bytes of one of these lengths."""
    return st.one_of(*(st.binary(min_size=n, max_size=n) for n in lengths))


@st.composite
def payloads(draw: st.DrawFn) -> Encoded:
    size = draw(st.sampled_from([1, 2, 255, 256, 257, 600]))
    vector = np.random.default_rng(draw(st.integers(0, 99))).normal(size=size).astype(np.float32)
    return encode(draw(CODEC), vector, np.random.default_rng(0))


DOCUMENT = NODE, st.just("summary"), COUNT
INVENTORY = st.none() | st.lists(st.builds(Holding, *DOCUMENT, COUNT), max_size=3).map(tuple)
PIECE = st.builds(Piece, *DOCUMENT, st.integers(0, 2**20), REAL, exactly(96), COUNT, st.binary())
PIECES = st.lists(PIECE, max_size=2).map(tuple)
VALUES = st.none() | payloads().filter(lambda payload: payload.codec == "float32")
BLOB = st.binary(min_size=1, max_size=40).map(
    lambda data: Encoded("bytes", len(data), np.frombuffer(data, np.uint8))
)
BODIES: dict[type, st.SearchStrategy[Body]] = {
    Exchange: st.builds(
        Exchange,
        seq=COUNT,
        age=AGE,
        own_steps=COUNT,
        cycle_steps=COUNT,
        residence_s=REAL,
        lag_cycles=REAL,
        weight=REAL,
        payload=payloads(),
        clip=REAL,
        digest=exactly(0, 32),
        proof=exactly(0, 96),
    ),
    QueryOutcome: st.builds(QueryOutcome, COUNT),
    Probe: st.builds(Probe, st.none() | NODE),
    Pull: st.builds(Pull, CODEC),
    Flow: st.builds(Flow, COUNT, AGE, REAL, REAL, payloads()),
    ModelReply: st.builds(ModelReply, COUNT, AGE, COUNT, payloads()),
    CatchUp: st.builds(CatchUp, COUNT, AGE, payloads()),
    CaughtUp: st.builds(CaughtUp, COUNT),
    Cancelled: st.builds(Cancelled, COUNT),
    Busy: st.builds(Busy, REAL),
    Refused: st.builds(Refused, st.sampled_from(Reason), st.text(max_size=99)),
    Ack: st.builds(Ack, AGE, COUNT),
    Model: st.builds(Model, AGE, st.none() | payloads()),
    Sync: st.builds(Sync, exactly(16), INVENTORY, PIECES),
    Synced: st.builds(Synced, exactly(16), INVENTORY, PIECES),
    CopyModel: st.builds(CopyModel, exactly(32), COUNT, st.integers(0, 2**20), VALUES),
    Copied: st.builds(Copied, COUNT, VALUES),
    ShareUpdates: st.builds(ShareUpdates, st.integers(0, 2**22), BLOB),
    SharedUpdates: st.builds(SharedUpdates, BLOB),
}
RUMOUR = st.builds(
    Rumour,
    NODE,
    st.lists(ADDRESS, max_size=8).map(tuple),
    st.sampled_from(Status),
    COUNT,
    COUNT,
    COUNT,
)
STATEMENT = st.builds(SignedDigest, NODE, COUNT, COUNT, AGE, exactly(32), exactly(96))
REVOCATION = st.builds(Revocation, NODE, COUNT, exactly(64))


def printable(longest: int) -> st.SearchStrategy[str]:
    """Text without control characters."""
    return st.text(st.characters().filter(str.isprintable), max_size=longest)


STATUS = st.builds(NodeStatus, NODE, COUNT, COUNT, REAL, st.binary(max_size=2048))


def packets(body: st.SearchStrategy[Body]) -> st.SearchStrategy[Packet]:
    return st.builds(
        Packet,
        swarm=TEXT,
        layout=st.text("0123456789abcdef", min_size=16, max_size=16),
        sender=NODE,
        address=ADDRESS,
        incarnation=COUNT,
        body=body,
        recipient=st.just("") | NODE,
        name=printable(64),
        refutation=COUNT,
        floor=COUNT,
        own_steps=COUNT,
        rumours=st.lists(RUMOUR, max_size=3).map(tuple),
        digests=st.lists(STATEMENT, max_size=3).map(tuple),
        revocations=st.lists(REVOCATION, max_size=3).map(tuple),
        statuses=st.lists(STATUS.filter(lambda s: s.node != "0" * 8), max_size=3).map(tuple),
        capabilities=COUNT,
        extensions=st.sampled_from([{}, {"pace": b""}, {"pace": b"1234", "é": b"\0"}]),
    )


def same(a: Packet, b: Packet) -> bool:
    """Equal in every field, payloads byte by byte."""
    first, second = payload_of(a.body), payload_of(b.body)
    if first is not None and second is not None:
        if not np.array_equal(first.data, second.data):
            return False
        # a comparison of arrays has no truth value
        a = replace(a, body=replace(a.body, payload=replace(first, data=None)))
        b = replace(b, body=replace(b.body, payload=replace(second, data=None)))
    return a == b


def test_every_body_has_a_strategy_here():
    assert set(BODIES) == {kind for union in get_args(Body) for kind in get_args(union) or [union]}


@pytest.mark.parametrize("kind", BODIES)
@settings(max_examples=60)
@given(data=st.data())
def test_every_body_round_trips(kind, data):
    packet = replace(PLAIN, body=data.draw(BODIES[kind]))
    assert same(wire.decode(wire.encode(packet)), packet)


@pytest.mark.extended
@settings(max_examples=150)
@given(packets(st.one_of(*BODIES.values())))
def test_every_packet_round_trips(packet):
    assert same(wire.decode(wire.encode(packet)), packet)
    assert len(wire.header(packet)) < 65_536


# --- the head of a message -----------------------------------------------------------------------

PLAIN = Packet(
    swarm="digits",
    layout="0123456789abcdef",
    sender="aaaaaaaa",
    address="10.0.0.1:4000",
    incarnation=3,
    body=QueryOutcome(7),
    recipient="bbbbbbbb",
    name="anna",
    floor=2,
    own_steps=90,
    capabilities=0,
    rumours=(Rumour("cccccccc", ("10.0.0.3:1",), Status.SUSPECT, 1),),
    digests=(SignedDigest("dddddddd", 1, 2, 3, b"d" * 32, b"p" * 96),),
    revocations=(Revocation("eeeeeeee", 1_700_000_000, b"a" * 64),),
    statuses=(NodeStatus("ffffffff", 3, 9, 0.5, wire.pack_values({"state": "training"})),),
)
ONES = encode("int8", np.ones(300, np.float32), np.random.default_rng(0))
FLOW = replace(PLAIN, body=Flow(7, 100, 0.5, 1.5, ONES))
REQUEST = replace(
    PLAIN, body=Exchange(7, 100, 90, 20, 0.5, 1.5, 0.5, ONES, 2.5, b"d" * 32, b"p" * 96)
)


def head(packet: Packet = PLAIN) -> list:
    """The header's fields, for a test to corrupt."""
    fields: list = msgpack.unpackb(wire.header(packet)[4:])
    return fields


def header_error(parts: object) -> str:
    """The error message for a header made of these parts."""
    with pytest.raises(WireError) as caught:
        wire.decode_header(msgpack.packb(parts))
    return str(caught.value)


def test_a_header_gives_the_payload_length_in_advance():
    for packet, nbytes in ((PLAIN, 0), (FLOW, 2 * 260)):
        found = wire.decode_header(wire.header(packet)[4:])
        assert found.payload_bytes == nbytes
    data = payload_of(FLOW.body).data
    whole = found.with_payload(data)
    assert same(whole, FLOW)
    assert payload_of(whole.body).data is data, "nothing is copied"
    assert wire.decode_header(wire.header(PLAIN)[4:]).with_payload(data) == PLAIN


LONGEST = f"[{':'.join(['ffff'] * 8)}]:65535"


def test_the_longest_header_that_an_honest_node_can_be_made_to_send_is_accepted_by_all():
    """Join rumours, statuses and signed digests at once, each as long as a peer can make it."""
    node, wide = "a" * 64, "\U0001f600"
    rumour = Rumour(node, (LONGEST,) * ADDRESSES, Status.SUSPECT, *(2**63 - 1,) * 3)
    longest = NodeStatus(node, *(2**63 - 1,) * 2, 1.5, b"x" * 2048)
    packet = replace(
        REQUEST,
        swarm=wide * 64,
        sender=node,
        recipient=node,
        address=LONGEST,
        name=wide * 64,
        rumours=(rumour,) * (JOIN_RUMOURS + 1),
        digests=PLAIN.digests * 2,
        revocations=PLAIN.revocations * 2,
        statuses=(longest,) * 9,
    )
    assert len(wire.header(packet)) < 65_536 - 1024
    assert same(wire.decode(wire.encode(packet)), packet)


def test_empty_statuses_take_no_bytes():
    quiet = replace(PLAIN, statuses=())
    assert len(head(quiet)) == 5
    assert same(wire.decode(wire.encode(quiet)), quiet)
    parts = [*head(quiet), []]
    assert wire.decode_header(msgpack.packb(parts)).packet == quiet


@pytest.mark.slow
@given(
    st.dictionaries(
        st.text("abcdefgh_", max_size=32),
        st.none() | st.booleans() | COUNT | st.floats(width=16, allow_nan=False) | printable(160),
        max_size=8,
    )
)
def test_status_values_round_trip_with_any_keys(values):
    finite = {k: None if v in (float("inf"), -float("inf")) else v for k, v in values.items()}
    assert wire.unpack_values(wire.pack_values(values)) == pytest.approx(finite)


def test_an_oversized_status_loses_its_last_keys():
    values = {f"text_{place}": "\U0001f600" * 160 for place in range(5)}
    assert list(wire.unpack_values(wire.pack_values(values))) == ["text_0", "text_1", "text_2"]


@pytest.mark.parametrize(
    ("sent", "taken"),
    [
        (
            {"name": "an\x1b[2Jna", "throttled": "a\nb\u202ec"},
            {"name": "an?[2Jna", "throttled": "a?b?c"},
        ),
        ({"name": "x" * 999}, {"name": "x" * 160}),
        ({"loss": float("nan"), "age": 2**64 - 1}, {"loss": None, "age": None}),
        ({"recent": [[1], {}, b"x", 5]}, {"recent": [None, None, None, 5]}),
        ({"recent": {"a": 1}, "x" * 33: 1, "a\x1b": 1}, {"recent": None}),
        ([1, 2], {}),
        ({7: 1}, {}),
        ({"recent": [0] * 65}, {}),
        ({str(place): place for place in range(65)}, {}),
    ],
)
def test_received_status_values_are_sanitised(sent, taken):
    assert wire.unpack_values(msgpack.packb(sent)) == taken


@given(st.binary(max_size=99))
@example(b"\x81" * 2000)
@example(b"\x91" * 2000)
def test_any_bytes_unpack_to_a_status(data):
    assert isinstance(wire.unpack_values(data), dict)


def test_the_length_of_a_header_is_bounded_before_it_is_read():
    assert wire.header_length(wire.header(PLAIN), 65_536) == len(wire.header(PLAIN)) - 4
    for prefix, expected in (
        (b"", "message has 0 bytes, expected at least 4"),
        (b"abc", "message has 3 bytes, expected at least 4"),
        (wire.LENGTH.pack(0), "header has 0 bytes, expected 1 to 65536"),
        (wire.LENGTH.pack(65_537), "header has 65537 bytes, expected 1 to 65536"),
        (wire.LENGTH.pack(2**32 - 1), "header has 4294967295 bytes"),
    ):
        with pytest.raises(WireError, match=expected):
            wire.header_length(prefix, 65_536)


@pytest.mark.parametrize("version", [0, 4, 99, -1, True, 5.0, "5", None, [5], {}])
def test_a_wrong_version_is_rejected_with_the_expected_one(version):
    parts = head()
    parts[0] = version
    assert header_error(parts).startswith("version is")
    assert header_error(parts).endswith(f"expected {wire.VERSION}")


def test_a_header_that_lacks_a_part_is_rejected():
    assert header_error(head()[:4]).startswith("header has 4 parts, expected at least 5")


def test_parts_and_fields_of_a_later_release_are_ignored():
    parts = [*head(), {"known": b"1", "of another type": [1]}, {"a": {"b": 1}}]
    for fields in (parts[2], parts[2][16][0], parts[3], parts[5][0]):
        fields.append({"new": 1.5})
    found = wire.decode_header(msgpack.packb(parts)).packet
    assert found == replace(PLAIN, extensions={"known": b"1"})


def test_a_message_of_a_later_release_is_told_from_a_malformed_one():
    parts = head()
    parts[1] = "greeting"
    with pytest.raises(UnknownMessageError):
        wire.decode_header(msgpack.packb(parts))


@pytest.mark.parametrize("statuses", [0, 1, 9])
def test_capabilities_take_the_place_of_the_last_status(statuses):
    packet = replace(PLAIN, statuses=PLAIN.statuses * statuses, capabilities=0b101 | 1 << 40)
    parts = head(packet)
    assert len(parts) == 6
    assert len(parts[2]) == 19
    assert len(parts[5]) == min(statuses + 1, 9)
    assert wire.decode(wire.encode(packet)) == replace(packet, statuses=packet.statuses[:8])


@pytest.mark.parametrize(
    ("packet", "path", "value", "expected"),
    [
        (PLAIN, [5], 1, "packet.statuses is 1, expected a list of at most 9"),
        (PLAIN, [1], "exchang", "type is 'exchang', expected one of exchange, "),
        (PLAIN, [1], ["flow"], "type is ['flow'], expected one of"),
        (PLAIN, [2], head()[2][:-1], "packet is"),
        (PLAIN, [2], "x", "packet is 'x', expected 19 fields"),
        (PLAIN, [2, 0], "x" * 65, "packet.swarm is 'xxx"),
        (PLAIN, [2, 1], "xyz", "packet.layout is 'xyz', expected [0-9a-f]{16}"),
        (PLAIN, [2, 2], "AAAAAAAA", "packet.sender is 'AAAAAAAA', expected"),
        (PLAIN, [2, 2], "aaaaaaaa\n", "packet.sender is 'aaaaaaaa\\n', expected"),
        (PLAIN, [2, 5], "b" * 65, "packet.recipient is 'bbb"),
        (PLAIN, [2, 3], b"10.0.0.1:1", "packet.address is b'10.0.0.1:1'"),
        (PLAIN, [2, 4], -1, "packet.incarnation is -1, expected an integer"),
        (PLAIN, [2, 7], True, "packet.refutation is True, expected an integer"),
        (PLAIN, [2, 8], 1.0, "packet.floor is 1.0, expected an integer"),
        (PLAIN, [2, 9], 2**63, "packet.own_steps is 9223372036854775808"),
        (PLAIN, [2, 13], 1, "packet.is_metered is 1, expected"),
        (PLAIN, [2, 14], -1, "packet.rate_limit is -1, expected an integer"),
        (PLAIN, [2, 16], [head()[2][16][0]] * 65, "packet.rumours is"),
        (PLAIN, [2, 16], [[]], "packet.rumours is [], expected 6 fields"),
        (PLAIN, [2, 16, 0, 0], 5, "packet.rumours.node is 5, expected"),
        (PLAIN, [2, 16, 0, 1], ["a"] * 9, "packet.rumours.addresses is"),
        (PLAIN, [2, 16, 0, 1], ["a" * 129], "packet.rumours.addresses is 'aaa"),
        (PLAIN, [2, 16, 0, 1], ["pi.local:1"], "packet.rumours.addresses is 'pi.l"),
        (PLAIN, [2, 16, 0, 2], "ill",
         "packet.rumours.status is 'ill', expected one of alive, suspect, dead"),
        (PLAIN, [2, 16, 0, 2], [], "packet.rumours.status is [], expected one of"),
        (PLAIN, [2, 16, 0, 2], [[[[]]]] * 9, "packet.rumours.status is"),
        (PLAIN, [2, 17], [head()[2][17][0]] * 17, "packet.digests is"),
        (PLAIN, [2, 17], None, "packet.digests is None, expected a list of at"),
        (PLAIN, [2, 17, 0], head()[2][17][0][:-1], "packet.digests is ['dddddddd', 1, 2, 3, "),
        (PLAIN, [2, 17, 0, 0], "D" * 8, "packet.digests.node is 'DDDDDDDD'"),
        (PLAIN, [2, 17, 0, 3], 2**53 + 1,
         "packet.digests.age is 9007199254740993, expected at most 2^53"),
        (PLAIN, [2, 17, 0, 4], b"", "packet.digests.digest is b'', expected 32"),
        (PLAIN, [2, 17, 0, 4], "d" * 32, "packet.digests.digest is 'ddd"),
        (PLAIN, [2, 17, 0, 5], b"p" * 97, "packet.digests.proof is b'ppp"),
        (PLAIN, [2, 18], [head()[2][18][0]] * 17, "packet.revocations is"),
        (PLAIN, [2, 18], [7], "packet.revocations is 7, expected 3 fields"),
        (PLAIN, [2, 18, 0, 0], "", "packet.revocations.node is '', expected"),
        (PLAIN, [2, 18, 0, 1], -1, "packet.revocations.at is -1, expected an integer"),
        (PLAIN, [2, 18, 0, 2], b"a" * 96, "packet.revocations.proof is b'aaa"),
        (PLAIN, [2, 16, 0, 1], ["é" * 65], "packet.rumours.addresses is 'ééé"),
        (PLAIN, [5], head()[5] * 10, "packet.statuses is"),
        (PLAIN, [5, 0], head()[5][0][:-1], "packet.statuses is ['ffffffff', 3, 9, "),
        (PLAIN, [5, 0, 0], "", "packet.statuses.node is '', expected"),
        (PLAIN, [5, 0, 3], -0.5, "packet.statuses.ago_s is -0.5, expected a"),
        (PLAIN, [5, 0, 4], "x", "packet.statuses.values is 'x', expected at most 2048"),
        (PLAIN, [5, 0, 4], b"x" * 2049, "packet.statuses.values is b'xxx"),
        (PLAIN, [3], [], "queryoutcome is [], expected 1 fields"),
        (PLAIN, [3, 0], None, "queryoutcome.seq is None, expected an integer"),
        (PLAIN, [4], ["float32", 5], "queryoutcome has a payload, expected none"),
        (FLOW, [3, 2], float("nan"), "flow.weight is nan, expected a finite"),
        (FLOW, [3, 2], float("inf"), "flow.weight is inf, expected a finite"),
        (FLOW, [3, 2], 1e300, "flow.weight is 1e+300, expected a finite"),
        (FLOW, [3, 3], -0.1, "flow.staleness is -0.1, expected a finite"),
        (FLOW, [3, 3], True, "flow.staleness is True, expected a finite"),
        (FLOW, [4], None, "flow has no payload"),
        (FLOW, [4], ["int8"], "payload is ['int8'], expected [codec, size]"),
        (FLOW, [4], ["int4", 5], "codec is 'int4', expected one of float32"),
        (FLOW, [4], [[], 5], "codec is [], expected one of float32"),
        (FLOW, [4], ["int8", 0], "size is 0, expected 1 to"),
        (FLOW, [4], ["int8", -1], "size is -1, expected an integer"),
        (FLOW, [4], ["int8", 2**60], "size is 1152921504606846976, expected 1"),
        (REQUEST, [3], head(REQUEST)[3][:-1], "exchange is [7, 100, 90, 20, 0.5, 1.5, "),
        (REQUEST, [3, 7], -0.5, "exchange.clip is -0.5, expected a finite"),
        (REQUEST, [3, 7], float("nan"), "exchange.clip is nan, expected a finite"),
        (REQUEST, [3, 8], b"d" * 31, "exchange.digest is b'ddd"),
        (REQUEST, [3, 8], None, "exchange.digest is None, expected 0 or 32 bytes"),
        (REQUEST, [3, 9], b"p", "exchange.proof is b'p', expected 0 or 96 bytes"),
        (REQUEST, [3, 9], "p" * 96, "exchange.proof is 'ppp"),
    ],
    ids=lambda value: value[:40] if isinstance(value, str) else "",
)  # fmt: skip
def test_every_check_names_the_field_and_its_value(packet, path, value, expected):
    parts = head(packet)
    reduce(getitem, path[:-1], parts)[path[-1]] = value
    assert header_error(parts).startswith(expected)


def test_a_payload_of_another_length_than_codec_and_size_imply_is_refused():
    message = wire.encode(FLOW)
    for wrong, nbytes in ((message[:-1], 519), (message + b"\0", 521)):
        with pytest.raises(WireError, match=f"payload has {nbytes} bytes, expected 520"):
            wire.decode(wrong)


@pytest.mark.parametrize("codec", CODECS)
def test_a_payload_that_is_not_finite_is_refused(codec):
    payload = encode(codec, np.ones(300, np.float32), np.random.default_rng(0))
    word = np.array([np.inf], "<f2" if codec == "float16" else "<f4").view(np.uint8)
    payload.data[: word.size] = word
    with pytest.raises(WireError, match="not finite"):
        wire.decode(wire.encode(replace(FLOW, body=CatchUp(1, 2, payload))))


# --- any bytes -----------------------------------------------------------------------------------


def assert_packet_or_wire_error(message: bytes) -> None:
    """Bytes are a packet that round-trips, or a WireError; nothing else."""
    try:
        packet = wire.decode(message)
    except WireError as error:
        assert str(error)
        assert len(str(error)) < 400
    else:
        assert same(wire.decode(wire.encode(packet)), packet)


@given(st.binary(max_size=300))
@example(b"")
@example(b"\x01\x00\x00\x00")
@example(wire.LENGTH.pack(1) + b"\xc1")
def test_any_bytes_are_a_packet_or_a_wire_error(message):
    assert_packet_or_wire_error(message)
    assert_packet_or_wire_error(wire.LENGTH.pack(len(message)) + message)


VALID = st.sampled_from(list(BODIES)).flatmap(lambda kind: packets(BODIES[kind]))


@pytest.mark.extended
@given(
    VALID, st.lists(st.tuples(st.integers(0, 2**16), st.integers(0, 255)), max_size=4), st.data()
)
def test_a_message_with_bytes_changed_is_a_packet_or_a_wire_error(packet, changes, data):
    message = bytearray(wire.encode(packet))
    for at, byte in changes:
        message[at % len(message)] = byte
    bit = data.draw(st.integers(0, 8 * len(message) - 1))
    message[bit // 8] ^= 1 << bit % 8
    assert_packet_or_wire_error(bytes(message))


@pytest.mark.extended
@given(VALID, st.integers(0, 2**16))
def test_a_message_cut_anywhere_is_a_wire_error(packet, at):
    message = wire.encode(packet)
    with pytest.raises(WireError):
        wire.decode(message[: at % len(message)])


ANYTHING = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=10)
    | st.binary(max_size=10)
    | st.builds(msgpack.ExtType, st.integers(0, 127), st.binary(max_size=20))
    | st.builds(msgpack.Timestamp, st.integers(-(2**63), 2**63 - 1), st.integers(0, 999_999_999)),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=3), inner),
    max_leaves=12,
)


@pytest.mark.extended
@given(VALID, ANYTHING, st.data())
def test_a_header_with_anything_in_place_of_any_part_is_a_packet_or_a_wire_error(
    packet, part, data
):
    parts = head(packet)
    inner = parts
    while data.draw(st.booleans()):
        deeper = [value for value in inner if isinstance(value, list) and value]
        if not deeper:
            break
        inner = data.draw(st.sampled_from(deeper))
    inner[data.draw(st.integers(0, len(inner) - 1))] = part
    message = msgpack.packb(parts)
    assert_packet_or_wire_error(wire.LENGTH.pack(len(message)) + message)


def packed(*parts: bytes) -> bytes:
    """A list of parts, each packed by hand."""
    return bytes([0x90 + len(parts)]) + b"".join(parts)


def nested(depth: int) -> bytes:
    return b"\x91" * depth + b"\x90"


VERSION, NONE, PACKET = bytes([wire.VERSION]), b"\xc0", msgpack.packb(head()[2])
DEEP, MOST = nested(990), b"\xff" * 4
BOMBS = {
    "nested lists": nested(1000),
    "lists nested deeper than msgpack can": nested(60_000),
    "nested in the version": packed(DEEP),
    "nested in the type": packed(VERSION, DEEP, PACKET, b"\x90", NONE),
    "nested in a reason": packed(VERSION, b"\xa7refused", PACKET, packed(DEEP, b"\xa0"), NONE),
    "nested in a count": packed(VERSION, b"\xacqueryoutcome", PACKET, packed(DEEP), NONE),
    "nested in a codec": packed(
        VERSION, b"\xa7catchup", PACKET, b"\x92\x01\x01", packed(DEEP, VERSION)
    ),
    "a list of 2^32 - 1": b"\xdd" + MOST + VERSION * 100,
    "nested lists of 65280": b"\xdd\x00\x00\xff\x00" * 1000 + b"\x90" * 60_500,
    "nested lists of 256": b"\xdc\x01\x00" * 1000 + b"\x90" * 60_500,
    "a map of 2^32 - 1": b"\xdf" + MOST + VERSION * 100,
    "nested maps": b"\x81\xa1a" * 1000 + b"\x90",
    "a map with a list for a key": b"\x81\x90\x01",
    "a text of 2^32 - 1": b"\xdb" + MOST + b"a" * 100,
    "bytes of 2^32 - 1": b"\xc6" + MOST + b"a" * 100,
    "an extension of 2^32 - 1": b"\xc9" + MOST + b"\x05" + b"a" * 100,
    "a broken text": packed(VERSION, b"\xa2\xff\xfe"),
    "half a surrogate": packed(VERSION, b"\xa3\xed\xa0\x80"),
    "a timestamp beyond all years": packed(VERSION, b"\xc7\x0c\xff\0\0\0\0\x7f" + b"\xff" * 7),
    "a timestamp with too many nanoseconds": packed(VERSION, b"\xd7\xff" + b"\xff" * 8),
    "a timestamp of no length": packed(VERSION, b"\xc7\x00\xff"),
    "a long text": packed(b"\xda\xff\x00" + b"a" * 0xFF00),
    "more than one value": packed(VERSION, b"\xa4pull") + VERSION,
}


@pytest.mark.parametrize("name", BOMBS)
def test_a_bomb_is_a_wire_error_and_takes_no_more_memory_than_a_few_headers(name):
    with allocates_less_than(8 * 2**20), pytest.raises(WireError) as caught:
        wire.decode_header(BOMBS[name])
    assert len(str(caught.value)) < 400
    assert not str(caught.value).endswith(": ")
    assert not str(caught.value).startswith("type is '"), "an unknown type hides the bomb"


def test_a_header_that_claims_a_payload_of_2_to_the_60_values_allocates_nothing():
    for size in (2**60, wire.MAX_PAYLOAD_VALUES):
        parts = head(FLOW)
        parts[4] = ["float32", size]
        packed = msgpack.packb(parts)
        expected = "size is|payload has 0 bytes, expected 68719476736"
        with allocates_less_than(2**18), pytest.raises(WireError, match=expected):
            wire.decode(wire.LENGTH.pack(len(packed)) + packed)


# --- compatibility -------------------------------------------------------------------------------


def test_another_swarm_or_layout_is_a_mismatch_and_an_unknown_one_is_not():
    ours = ("digits", "0" * 16)
    assert mismatch(*ours, *ours) is None
    assert mismatch(*ours, None, None) is None
    other_swarm = mismatch(*ours, "cats", "1" * 16)
    assert other_swarm == Refused(Reason.SWARM, "other swarm 'cats' instead of 'digits'")
    other_layout = mismatch(*ours, "digits", "1" * 16)
    assert other_layout is not None
    assert other_layout.reason is Reason.LAYOUT
