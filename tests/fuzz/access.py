"""What hands a key over: rings, pairing codes, the answer to a code, and a handshake's name."""

from __future__ import annotations

import re
import ssl
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from p2pfl.access import codes, files
from p2pfl.access.calls import parse_pairing
from p2pfl.access.choice import dispute_error
from p2pfl.access.holder import KeyHolder
from p2pfl.access.ring import RING_BYTES_MAX, LockOut, Member, Ring
from p2pfl.errors import ConfigError, PeerError, StateError, WireError
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.credentials.keys import SwarmKey, typed_letters, visible
from p2pfl.lan.transport.listener import server_name_for, tag_named_in
from tests.fuzz.feeding import Target, may_raise

_FIRST, _OURS, _THEIRS, _MERGED = (SwarmKey(bytes([number]) * 16) for number in range(4))
_ME, _PEER, _LOST, _THIEF = (digit * 32 for digit in "abcd")
_MEMBERS = {
    node: Member(name="Küche", device=node[:16], has_key=True)
    for node in (_ME, _PEER, _LOST, _THIEF)
}
_BEFORE = Ring.of(_FIRST).with_members(_MEMBERS)
_OUR_RING = _BEFORE.changed(_OURS, _MEMBERS, {_LOST: LockOut(name="laptop", by=_ME)})


def _ring(data: bytes, _: Path) -> None:
    """A member's ring is merged; whatever it says, ours can be saved and keeps what it knew."""
    theirs = Ring.parse(data)
    assert Ring.parse(theirs.encode()) == theirs
    for key in _FIRST, _OURS:
        holder = KeyHolder(_ME, _MEMBERS[_ME], _OUR_RING, lambda: _MERGED)
        with may_raise(PeerError):
            holder.merge(_PEER, key, theirs)
        ring = holder.ring
        assert len(ring.encode()) <= RING_BYTES_MAX and Ring.parse(ring.encode()) == ring
        assert _ME in ring.members and ring.covers(_OUR_RING)
        assert theirs.knows(_OURS) or not theirs.knows(ring.key), "an earlier key has chosen ours"
        assert not any(ring.admits(_LOST, one) for one in ring.all_keys())
        if ring.dispute() is not None:
            assert str(dispute_error(ring)).isprintable() and ring.settled().dispute() is None


def _rings() -> list[bytes]:
    each_other = {_LOST: LockOut(name="a", by=_THIEF), _THIEF: LockOut(name="b", by=_LOST)}
    later = _OUR_RING.changed(_THEIRS, _MEMBERS, {})
    apart = _BEFORE.changed(_THEIRS, _MEMBERS, each_other)
    return [one.encode() for one in (_BEFORE, _OUR_RING, later, apart, Ring.of(_OURS))]


def _ring_file(data: bytes, folder: Path) -> None:
    (folder / files.RING_FILE).write_bytes(data)
    (folder / files.RING_FILE).chmod(0o600)
    assert files.node_ring(folder) is not None, "a new key would be made in its place"
    files.node_origin(folder)


def _pairing(data: bytes, _: Path) -> None:
    invitation, ring = parse_pairing(data)
    assert invitation.key == ring.key and invitation.swarm.isprintable()
    assert Invitation.parse(invitation.text) == invitation


def _pairings() -> list[bytes]:
    invitation = Invitation("digits", "ab" * 8, 7, _OURS, None, ("10.0.0.1:4000",))
    return [f"{invitation.text}\n".encode() + one.encode() for one in (_OUR_RING, Ring.of(_OURS))]


def _code(data: bytes, _: Path) -> None:
    """scrypt is left out, since it would take all the time, and reads only twelve letters."""
    text = data.decode("utf-8", "surrogateescape")
    scrypt = SimpleNamespace(derive=lambda letters: letters.ljust(16))
    with patch.object(codes, "Scrypt", lambda *_, **__: scrypt):
        found = codes.read_join(text)
    if isinstance(found, SwarmKey):
        assert found.secret.strip().decode() in typed_letters(re.sub(r"[\W_]", "", visible(text)))


def _codes() -> list[bytes]:
    pasted = b"use **0XVW-XF5C-SKNW-4**, please", b"./0XVWXF5CSKNW4"
    return [b"0XVW-XF5C-SKNW-4", b" oxvw xf5c sknw 4\n", b"0XVW-XF5C-SKWN-4", *pasted]


def _hello(data: bytes, _: Path) -> None:
    if (tag := tag_named_in(data)) is not None:
        assert re.fullmatch("[0-9a-f]{16}", tag) and server_name_for(tag).encode() in data


def _hellos() -> list[bytes]:
    hellos = []
    for name in server_name_for(_OURS.tag), "anna.local":
        sent, context = ssl.MemoryBIO(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        with suppress(ssl.SSLWantReadError):
            context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=name).do_handshake()
        hellos.append(sent.read())
    assert [tag_named_in(one) for one in hellos] == [_OURS.tag, None]
    return hellos


ACCESS: dict[str, Target] = {
    "ring": Target(_ring, _rings, (WireError,), is_tree="json"),
    "ring-file": Target(_ring_file, _rings, (StateError,), is_tree="json"),
    "pairing": Target(_pairing, _pairings, (WireError,)),
    "pairing-code": Target(_code, _codes, (ConfigError,)),
    "server-name": Target(_hello, _hellos),
}
