"""Which training a model belongs to, and which of two models a restore has put first.

A generation (`core/generations.py`) cannot tell either: it may be from a training that was given
up, and two restores that did not know of each other have the same. So a model has an *origin*, a
version vector. Its keys are the *founders*, the nodes that began from the initial weights and whose
models were averaged into it. A node that copies a model copies its origin, and founds nothing.
A restore gives all entries a new version, and so binds just the models that share a founder.

The versions decide, and the generation only carries that out; see `generation_beside`.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from p2pfl.core.generations import GENERATION_MAX, generation_of, next_generation, steps_of
from p2pfl.errors import WireError

FOUNDERS_MAX = 8
"""The lowest keys are kept, so that all models of a large swarm keep the same ones."""
_KEY_DIGITS = 8
_VERSION_MAX = 2**62
_NODE_BITS = 16
"""A version is a count of milliseconds, followed by so many bits of a hash of the node's id."""
_HEAD = struct.Struct("<IQ?")
"""The generation, `anew_version` and `is_dated`."""
_FOUNDER = struct.Struct("<4sQ")


@dataclass(frozen=True, slots=True)
class Origin:
    """The training of a model.

    Attributes:
        founders: by the beginning of its id, the version of the last restore; 0 if there was none.
            Empty if nothing is known.
        anew_version: that of the last restore which began from the initial weights.
        is_dated: False after a restore by p2pfl up to 0.15, which gives no version.
    """

    founders: Mapping[str, int] = field(default_factory=dict)
    anew_version: int = 0
    is_dated: bool = True

    @classmethod
    def of_trainers(cls, nodes: Iterable[str], age: int) -> Origin:
        """Stand in for the origin of a model that has none, by all who may have founded it."""
        keys = sorted(node[:_KEY_DIGITS] for node in nodes)
        return cls(dict.fromkeys(keys, 0), is_dated=generation_of(age) == 0)

    @property
    def version(self) -> int:
        """That of the last restore."""
        return max(self.founders.values(), default=0)

    def bounded(self) -> Origin:
        """Return it with no more founders than a packet has room for."""
        return replace(self, founders=dict(sorted(self.founders.items())[:FOUNDERS_MAX]))

    def restored(self, node: str, now: float, *, is_anew: bool = False) -> Origin:
        """Return the origin after a restore at this node, at these Unix seconds.

        It beats every restore that the node knows of. The clock only orders it among the others.
        """
        milliseconds = max(int(1000 * now), (self.version >> _NODE_BITS) + 1)
        # two nodes whose clocks are behind the last restore choose the same time, whenever they do
        tie_breaker = zlib.crc32(node.encode()) % (1 << _NODE_BITS)
        version = min(milliseconds << _NODE_BITS | tie_breaker, _VERSION_MAX)
        founders = dict.fromkeys(self.founders or [node[:_KEY_DIGITS]], version)
        return Origin(founders, version if is_anew else self.anew_version)

    def merged(self, other: Origin) -> Origin:
        """Return the origin of the average of two models of one generation."""
        founders = self._dated_by(other)
        for key, version in other._dated_by(self).items():
            founders[key] = max(version, founders.get(key, 0))
        is_dated = any(one.is_dated for one in (self, other) if one.founders)
        return Origin(founders, max(self.anew_version, other.anew_version), is_dated).bounded()

    def _dated_by(self, other: Origin) -> dict[str, int]:
        """An undated model is taken to be from the same restore as another of its generation."""
        if self.is_dated or not other.is_dated:
            return dict(self.founders)
        return dict.fromkeys(self.founders, max(self.version, other.version))


class Relation(Enum):
    """How a peer's model stands to the own one."""

    STRANGER = auto()
    """It is of another training."""
    SAME = auto()
    """It is of the same training, and the same restore."""
    EARLIER = auto()
    LATER = auto()
    UNKNOWN = auto()
    """It may be of the same training, and only the generations tell which restore is later."""


def relation(ours: Origin, theirs: Origin) -> Relation:
    """Compare two origins by the founders that they share."""
    if not (ours.founders and theirs.founders):
        return Relation.UNKNOWN
    shared = ours.founders.keys() & theirs.founders.keys()
    if not shared:
        return Relation.STRANGER
    if not (ours.is_dated and theirs.is_dated):
        return Relation.UNKNOWN
    own_version = max(ours.founders[key] for key in shared)
    their_version = max(theirs.founders[key] for key in shared)
    if their_version == own_version:
        return Relation.SAME
    return Relation.LATER if their_version > own_version else Relation.EARLIER


def generation_beside(age: int, theirs: int, found: Relation) -> int:
    """Return the generation that a model of this age needs beside a peer's of generation `theirs`.

    A model that no restore has put behind takes the peer's generation, so that their steps decide
    as if there had been no restore. One that a restore has put ahead goes above it. The ages alone
    then tell which model wins.
    """
    own = generation_of(age)
    if not steps_of(age):  # it has nothing to lose, and an age of 0 marks it as untrained
        return own
    if theirs > GENERATION_MAX:  # no step could be counted there
        return own
    if found is Relation.EARLIER and theirs >= own:
        return next_generation(theirs)
    if found in (Relation.STRANGER, Relation.SAME):
        return max(own, theirs)
    return own


def pack_origin(origin: Origin, generation: int) -> bytes:
    """Serialise the origin of a model of this generation."""
    head = _HEAD.pack(generation, origin.anew_version, origin.is_dated)
    founders = (_FOUNDER.pack(bytes.fromhex(key), at) for key, at in origin.founders.items())
    return head + b"".join(founders)


def unpack_origin(data: bytes) -> tuple[Origin, int]:
    """Parse untrusted bytes of `pack_origin`.

    Raises:
        WireError: they are malformed.
    """
    count, rest = divmod(len(data) - _HEAD.size, _FOUNDER.size)
    if rest or not 0 <= count <= FOUNDERS_MAX:
        raise WireError(f"an origin has {len(data)} bytes, expected up to {FOUNDERS_MAX} founders")
    generation, anew_version, is_dated = _HEAD.unpack_from(data)
    founders = {key.hex(): version for key, version in _FOUNDER.iter_unpack(data[_HEAD.size :])}
    origin = Origin(founders, anew_version, is_dated)
    if max(origin.version, anew_version) > _VERSION_MAX:
        raise WireError(f"an origin has a version above {_VERSION_MAX}")
    return origin, generation
