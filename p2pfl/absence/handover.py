"""Hands the teacher of kept classes to a node that has joined or caught up during an absence.

That node's own weights would be a poorer teacher, and each change of shift would lose more. It asks
with a `Pull` whose extension `teacher` has the age of those weights, and then a bit for each class.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.absence.teachers import Teachers
from p2pfl.core.parameters import Vector, read_only
from p2pfl.core.parameters.parts import span, unit_of
from p2pfl.core.wire.messages import Pull
from p2pfl.gossip.exchange.download import pull
from p2pfl.gossip.rules.exchange.catch_up import FIRST_VALUES, TEACHER_EXTENSION
from p2pfl.node.mode_parts import TICK_S
from p2pfl.ports import Checkpoint

if TYPE_CHECKING:
    from p2pfl.node.components import Components

_AGE_BYTES = 8
_ASKED_MAX = 16
_TIMEOUT_S = 10.0


def teacher_for(request: bytes, teachers: Teachers, own_age: int) -> Checkpoint | None:
    """Return the teacher that a peer asks for, unless this node is itself behind."""
    classes = np.flatnonzero(np.unpackbits(np.frombuffer(request[_AGE_BYTES:], np.uint8)))
    is_current = own_age >= int.from_bytes(request[:_AGE_BYTES])
    return teachers.teacher_to_give(classes.tolist()) if is_current else None


async def fetch_teacher(node: Components, teachers: Teachers, stand_in: Checkpoint) -> None:
    """Ask members in turn for their teacher, but none with a data plan."""
    await asyncio.sleep(TICK_S)  # by then, all that are not behind have passed this age
    classes = np.packbits(np.bincount(np.array(teachers.kept_classes, np.intp)) > 0)
    request, peers = stand_in.age.to_bytes(_AGE_BYTES) + classes.tobytes(), node.peers
    able = (one for one in node.puller.download_sources() if peers.was_heard(one))
    found = None
    for peer in [one for one in able if one not in peers.metered][:_ASKED_MAX]:
        if teachers.stand_in is not stand_in or (found := await _fetch(node, peer, request)):
            break
    teachers.on_handover(stand_in, found)


async def _fetch(node: Components, peer: str, request: bytes) -> tuple[Vector, int] | None:
    size, unit, age = node.layout.size, 0, None
    weights = node.scratch(4 * size).view(np.float32)
    while node.peers.is_alive(peer):
        start = unit * unit_of(size)
        part, unit = span(size, unit, FIRST_VALUES)
        asked = Pull("float32", part)
        model = await pull(node.rpc, peer, asked, _TIMEOUT_S, {TEACHER_EXTENSION: request})
        if model is None or model.payload is None or age not in (None, model.age):
            break
        weights[start : start + model.payload.size], age = model.payload.values(), model.age
        if not unit:
            return read_only(weights), age
    return None
