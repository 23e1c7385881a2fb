"""What a checkpoint keeps of a run by epochs, as the text `Provenance.progress`.

Version 2 is "2:" and a `Saved` in base64. Release 0.9 wrote a map of the members' counts, in plain
base64. It names no updates, so its weights become a new origin, and the counts stay.
"""

from __future__ import annotations

import struct
from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import Annotated, NamedTuple

from p2pfl.core.plan import BATCHES_MAX
from p2pfl.core.wire.fields import ADDED, count_to, packed, parsed, raw
from p2pfl.core.wire.messages import Count
from p2pfl.epochs.rules.model.records import pack, unpacker
from p2pfl.epochs.rules.model.snapshot import History
from p2pfl.epochs.rules.model.update import LogEntry
from p2pfl.epochs.rules.plan.progress import DONE, STARTS_PER_INCARNATION
from p2pfl.epochs.rules.plan.seats import Seat, Seats
from p2pfl.errors import WireError
from p2pfl.results.trainers import key_of

_VERSION = "2:"
_MAP_HEAD, _MAP_ENTRY = struct.Struct("<Q"), struct.Struct("<4sI?QQQ")


class Saved(NamedTuple):
    """A run, as of one snapshot.

    Attributes:
        model: the digest of its weights; a program may have loaded others since.
        carry: see `CommonModel`; float32.
        remedies: see `Remedies.kept`.
    """

    run: Count = 0
    seats: Seats = ()
    history: Annotated[History, parsed(History)] = History(b"", 0, 0, ())
    model: Annotated[bytes, raw(0, 32)] = b""
    carry: Annotated[bytes, packed(1 << 36)] = b""
    remedies: Annotated[int, count_to(7), ADDED] = 0


_unpack = unpacker(Saved)


def as_text(saved: Saved) -> str:
    """Serialise it."""
    return _VERSION + b64encode(pack(saved)).decode()


def from_text(text: str, names: Mapping[str, str]) -> Saved:
    """Read it, given the names by id of those who have trained; its run is 0 if there is none."""
    try:
        data = b64decode(text.removeprefix(_VERSION))
        return _unpack(data) if text.startswith(_VERSION) else _from_map(data, names)
    except ValueError, WireError, struct.error:
        return Saved()


def _from_map(data: bytes, names: Mapping[str, str]) -> Saved:
    known = {key_of(node): (node, name) for node, name in names.items()}
    seats, entries = [], []
    for packed_key, started, is_replaced, reached, plan, batches in _MAP_ENTRY.iter_unpack(
        data[_MAP_HEAD.size :]
    ):
        key = packed_key.hex()
        node, name = known.get(key, (key, key))
        heirs = (other for other in known if other != key and known[other][1] == name)
        if 0 < plan <= BATCHES_MAX:
            seats.append(
                Seat(node, started, next(heirs, key) if is_replaced else "", name, plan, 1)
            )
            start = started * STARTS_PER_INCARNATION
            entries.append(LogEntry(key, start, 1, batches=batches, reached=min(reached, DONE)))
    run = _MAP_HEAD.unpack_from(data)[0]
    return Saved(run, tuple(seats), History(b"", 0, 0, tuple(entries)))
