"""Has the learner keep the classes of absent members, and says whom that protects.

Cross entropy pushes down every class but the label, so a class is soon lost once those who have
its rows stop training. Members therefore state roughly how many rows of each class they have. While
nearly all rows of a class are away, the learner distils it from the swarm's mean of before.

The extension `classes` has one byte that says whether its sender is paused, and then two lists with
a byte for each class: the bit length of its own count, and of the absent members' that it knows.
Nobody reads the second list, but 0.18 expects its length. The extension `away` names each member.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.absence import handover
from p2pfl.core.limits import put_bounded
from p2pfl.core.parameters.parameters import as_metadata, names_in
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.results.seal import Name, pack, unpacker
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.fields import count_to, many, packed, parsed, real
from p2pfl.core.wire.messages import Body, Count, NodeId, Packet
from p2pfl.errors import WireError
from p2pfl.ports import Checkpoint
from p2pfl.runtime.work import Spawn
from p2pfl.support.frozen import frozen
from p2pfl.support.text import one_line

if TYPE_CHECKING:
    from p2pfl.absence.shared_model import SharedModel
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

ABSENT_SHARE = 0.75
"""A class is kept while more than this share of its rows is away."""
_OUTNUMBERED = 2
"""And only if another has kept so many times its share, since classes that shrink alike do not push
each other down."""
_KEPT_SHARE_MAX = 0.5
"""Of all classes; if a teacher has to keep more, the shared model is served."""
_CLASSES, _AWAY = "classes", "away"
_CLASSES_MAX = 1024
_STATED_BYTES_MAX = 1 + 2 * _CLASSES_MAX
_TOLD_MAX = 4
"""So many absent members fit into any header; more are told in turn."""
_REPEAT_S = 5.0


@frozen
class _Absent:
    node: NodeId
    name: Name
    away_s: Annotated[float, real]
    date: Annotated[int, count_to(34)]
    stated: Annotated[bytes, packed(_STATED_BYTES_MAX)]


@frozen
class _Away:
    run: Count
    members: Annotated[tuple[_Absent, ...], many(parsed(_Absent), _TOLD_MAX)]


_unpack_away = unpacker(_Away)


class Absences:
    """Chooses the classes to keep from a node's record of its members; see `hooks.Absence`."""

    def __init__(self, node: Components, shared: SharedModel, spawn: Spawn) -> None:
        self._node, self._shared, self._record = node, shared, node.member_record
        self._tells = node.config.tells_of_absences and node.config.tells_samples
        self._may_teach = node.keeps_models and node.config.may_keep_classes
        self._sent: dict[str, tuple[object, float, list[str]]] = {}
        self._spawn = spawn
        self._asked_for = -math.inf
        self._levels = b""
        self._kept: dict[str, list[int]] = {}
        self._protected: set[str] = set()
        self._logged: set[str] = set()

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> Mapping[str, bytes]:
        """Tell what has changed, and repeat it now and then in case that was lost."""
        node, record, now = self._node, self._record, self._node.clock()
        found: dict[str, bytes] = {}
        data = bytes([node.throttle.is_paused]) + self._levels if self._tells else b""
        has_news = len(data) > 1 or (record.away and node.config.tells_of_absences)
        if not has_news:
            return found
        news = data, node.peers.incarnation_of(peer), peer in record.here
        sent, due, untold = self._sent.get(peer, (None, -math.inf, []))
        if news != sent or now >= due:
            found |= {_CLASSES: data} if len(data) > 1 else {}
            untold = untold or sorted(record.away)
            put_bounded(
                self._sent, peer, (news, now + _REPEAT_S, untold), node.config.limits.max_peers
            )
        if untold:
            told = (self._absent(one, now) for one in untold[:_TOLD_MAX] if one in record.away)
            found[_AWAY] = pack(_Away(record.run, tuple(told)))
            del untold[:_TOLD_MAX]
        return found

    def _absent(self, node: str, now: float) -> _Absent:
        one = self._record.known[node]
        stated = one.stated if self._tells else b""
        return _Absent(node, one.name, now - one.trained_at, max(int(one.date), 0), stated)

    def on_packet(self, packet: Packet) -> None:
        """Enter what a member states of itself, and of those who are away."""
        record, extensions = self._record, packet.extensions
        if known := record.known.get(packet.sender):
            known.can_seal = bool(packet.capabilities & Capability.SEALS.value)
        if 0 < len(data := extensions.get(_CLASSES, b"")) <= _STATED_BYTES_MAX:
            sender = record.member(packet.sender)
            sender.stated, sender.paused_in = data, packet.incarnation if data[0] else None
        elif known and known.paused_in != packet.incarnation:
            known.paused_in = None  # its new process may state nothing
        if _AWAY in extensions and self._node.config.fault_model != "byzantine":
            with suppress(WireError):
                told, now = _unpack_away(extensions[_AWAY]), self._node.clock()
                for one in told.members if told.run == record.run else ():
                    record.on_told(one.node, one.name, now - one.away_s, one.date, one.stated)

    async def tick(self) -> None:
        """Wait for a moment, and then look at the members unless an update has done so."""
        await self._shared.tick()

    async def before_checkpoint(self) -> Provenance:
        """Describe the model that is about to be saved, with the members and the teacher."""
        return await self._shared.before_checkpoint()

    def last_together(self) -> Mapping[str, str]:
        """Return the names by id of those who last trained together."""
        return self._shared.contributors.last

    async def before_update(self) -> None:
        """Choose the teacher of the next cycles; the learner must be between two."""
        if not await self._shared.before_update():
            return
        node, record, own = self._node, self._record, self._node.learner.class_rows
        if own is None or not self._may_teach:
            return
        node.state.staleness.keeps_classes = True
        away = sorted(record.away)
        of_away = self._rows(away, own.size)
        present = own + self._rows(record.present, own.size).sum(axis=0)
        absent = of_away.sum(axis=0)
        if own.size <= _CLASSES_MAX:
            self._levels = np.frexp(np.append(own, absent))[1].astype(np.uint8).tobytes()
            record.known[node.id].stated = b"\0" + self._levels
        classes = absent > ABSENT_SHARE * (absent + present)
        remaining = present / np.maximum(absent + present, 1)
        classes &= _OUTNUMBERED * remaining <= remaining.max()
        if not of_away.any(axis=1).all():  # such a member may have any class that is not known here
            classes |= present == 0
        if away:
            self._shared.keeps_absent = self._are_kept(of_away, classes)
        self._note(dict(zip(away, of_away > 0, strict=True)), classes)
        may_need_one = bool((own <= (1 - ABSENT_SHARE) * (absent + present)).any())
        teachers = self._shared.teachers
        node.learner.keep_classes(await teachers.teacher_of(classes, may_need_one=may_need_one))
        stand_in, may_ask = teachers.stand_in, self._tells and not node.throttle.plan
        if stand_in is not None and stand_in.provenance.at != self._asked_for and may_ask:
            self._asked_for = stand_in.provenance.at
            self._spawn(handover.fetch_teacher(node, teachers, stand_in), name="teacher")

    def _are_kept(self, of_away: NDArray[np.float64], classes: NDArray[np.bool_]) -> bool:
        """Whether the mean holds what the absent knew, by the others' rows or by their teachers.

        Kept classes fade where they are many, and at a node that is left alone.
        """
        record, layout = self._record, self._node.layout
        if layout.trained_size < layout.size:  # running statistics shift to those who stay
            return False
        all_state = all(record.known[one].stated for one in record.present)
        is_known = all_state and of_away.any(axis=1).all()
        return bool(record.present and is_known and classes.mean() <= _KEPT_SHARE_MAX)

    def teacher_for(self, request: bytes) -> Checkpoint | None:
        """Answer a peer that asks for the teacher; that would reveal withheld classes."""
        age = self._node.state.age
        return handover.teacher_for(request, self._shared.teachers, age) if self._tells else None

    def _rows(self, members: Iterable[str], classes: int) -> NDArray[np.float64]:
        """Return the rows that these members have stated, (n, classes); 0 where none are stated."""
        stated, none = (self._record.known[one].stated[1:] for one in members), bytes(2 * classes)
        levels = b"".join(one if len(one) == len(none) else none for one in stated)
        powers = np.frombuffer(levels, np.uint8).astype(float)
        rows: NDArray[np.float64] = np.floor(0.75 * 2.0**powers)
        return rows.reshape(-1, 2, classes)[:, 0]

    # --- what the operator sees -------------------------------------------------------------------

    def _note(self, away: Mapping[str, NDArray[np.bool_]], kept: NDArray[np.bool_]) -> None:
        """Take the classes that each absent member has stated, and log each absence once."""
        self._protected = {one for one, has in away.items() if has.any() and kept[has].all()}
        if self._node.layout.trained_size < self._node.layout.size:
            self._protected = set()  # running statistics shift to the data of those who stay
        if self._protected and not all(self._record.known[n].stated for n in self._record.present):
            self._protected = set()  # a member that states no classes may keep none either
        of_each = {one: kept & has if has.any() else kept for one, has in away.items()}
        self._kept = {
            one: np.flatnonzero(has).tolist() for one, has in of_each.items() if has.any()
        }
        self._logged &= away.keys()
        for one in self._surely_away(self._kept.keys() - self._logged):
            self._logged.add(one)
            log.warning("%s", self._described(one)["text"])

    def _surely_away(self, members: Iterable[str]) -> list[str]:
        """Leave out the suspects, who may yet refute, unless they are slow."""
        peers, away = self._node.peers, sorted(self._record.away.intersection(members))
        return [
            one
            for one in away
            if peers.is_alive(one) or not peers.is_member(one) or self._record.is_slow(one)
        ]

    def _described(self, node: str) -> dict[str, Any]:
        one = self._record.known[node]
        since = datetime.fromtimestamp(max(int(one.date), 0), UTC)
        record = self._record
        has_namesake = any(
            record.known[other].name == one.name for other in {*record.present, record.me} - {node}
        )
        name = f"{one.name} ({node[:8]})" if has_namesake else one.name
        whose = f"of {name}" if one.stated else f"that {name} may have"
        # a namesake may be the same device, with a new id and other data
        may_be_gone = has_namesake or node in record.locked_out()
        fix = f"if it has gone for good, run `p2pfl retire {node[:8]}`; " if may_be_gone else ""
        is_slow = record.is_slow(node) and self._node.speeds.is_still_there(node)
        return {
            "node": node,
            "name": one.name,
            "since": since.isoformat(),
            # members read the status, and kept classes are ones that this node lacks
            "classes": self._kept[node] if self._tells else None,
            "text": f"keeping classes {one_line(whose)}, {'slow' if is_slow else 'away'} since "
            f"{since:%Y-%m-%d %H:%M} UTC; {fix}train.keep_classes = false stops that",
        }

    def kept_classes(self) -> list[dict[str, Any]]:
        """Say whose classes are kept, and since when."""
        return [self._described(one) for one in self._surely_away(self._kept)]

    def only_of(self, member: str) -> list[int | str] | None:
        """Name or number the classes of which a member had nearly all rows; None if unknown."""
        record, own = self._record, self._node.learner.class_rows
        size = len(record.member(member).stated) // 2
        if not size or (own is not None and own.size != size):
            return None
        others = self._rows((record.present | record.away) - {member}, size).sum(axis=0)
        its = self._rows([member], size)[0]
        whole = its + others + (0 if own is None else own)
        names = names_in(as_metadata(self._node.layout.facts), "classes")
        found = map(int, np.flatnonzero(its > ABSENT_SHARE * whole))
        return [names[one] if len(names) == size else one for one in found]

    def stated_rows(self, member: str) -> NDArray[np.float64] | None:
        """Return roughly how many rows of each class a member has; None if it states none."""
        if member == self._node.id:
            # members read the warnings that follow from this, so withheld counts stay out
            levels = self._levels if self._tells else b""
        else:
            known = self._record.known.get(member)
            levels = known.stated[1:] if known else b""
        bits = np.frombuffer(levels[: len(levels) // 2], np.uint8)
        return np.floor(0.75 * 2.0 ** bits.astype(float)) if bits.any() else None

    def at_risk(self, model: Provenance) -> list[str]:
        """Name those without whom this model has trained on, unless all their classes are kept.

        Members whose data were like the others' cannot be forgotten.
        """
        away = self._surely_away(self._record.away - self._protected)
        if (shared := self._shared.provenance) and shared.has_like_data:
            away = [one for one in away if one not in shared.contributors]
        missed = (one for one in away if model.has_drifted or one not in model.contributors)
        return sorted({self._record.known[one].name for one in missed})
