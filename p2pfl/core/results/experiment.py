"""Which experiment a model belongs to, and whether two nodes mean the same one.

The folds of a cross-validation and the trials of a search share a swarm's name and a layout, but
must not share weights. No count can name them, since devices differ in what they have run before.
So each loop that starts from its own weights draws a key, and nodes that meet merge their keys.
A node that begins the next experiment remembers those of the last one as *left*, and so knows every
peer that still has that model.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, replace
from hashlib import blake2b

from p2pfl.errors import WireError

KEYS_MAX = 8
"""The lowest are kept, so that all members keep the same ones."""
LEFT_MAX = 24
"""The latest are kept."""
_COUNT_MAX = 2**15 - 1
_HEAD = struct.Struct("<QhhB")
"""The model's age, `place`, `loaded` or -1, and the number of keys."""
_KEY = struct.Struct("<I")


@dataclass(frozen=True, slots=True)
class Experiment:
    """What a node knows of the experiment that its model is in.

    Attributes:
        keys: name it; empty until a loop has taken part.
        left: the keys of earlier experiments, which a member has put behind it.
        place: its number among those of one process, from 1; 0 if it may be any. That tells two
            folds apart whose members have never met.
        loaded: how many arrays of its first weights looked trained; None if only its age counts.
    """

    keys: tuple[int, ...] = ()
    left: tuple[int, ...] = ()
    place: int = 0
    loaded: int | None = None

    def has_met(self, other: Experiment) -> bool:
        """Whether the members of the two have met."""
        return not set(self.keys).isdisjoint(other.keys)

    def has_left(self, other: Experiment) -> bool:
        """Whether the other one is an earlier experiment of these members."""
        return not set(self.left).isdisjoint(other.keys)

    def is_other(self, other: Experiment) -> bool:
        """Whether the two are known to be different experiments."""
        if self.has_left(other) or other.has_left(self):
            return True
        return 0 != self.place != other.place != 0 and not self.has_met(other)

    def merged(self, other: Experiment) -> Experiment:
        """Return it as it is once the members of both have met."""
        keys = tuple(sorted({*self.keys, *other.keys})[:KEYS_MAX])
        left = tuple(dict.fromkeys((*self.left, *other.left)))[:LEFT_MAX]
        return replace(self, keys=keys, left=left)

    def successor(self) -> Experiment:
        """Return the next experiment of the same node, which has no key yet."""
        return Experiment(left=(*self.keys, *self.left)[:LEFT_MAX])


def new_key(node: str, incarnation: int) -> int:
    """Return the key of the experiment that begins with this start of a node."""
    return int.from_bytes(blake2b(f"{node} {incarnation}".encode(), digest_size=_KEY.size).digest())


def pack_experiment(experiment: Experiment, age: int) -> bytes:
    """Serialise the experiment of a model of this age."""
    loaded = -1 if experiment.loaded is None else min(experiment.loaded, _COUNT_MAX)
    head = _HEAD.pack(age, min(experiment.place, _COUNT_MAX), loaded, len(experiment.keys))
    return head + b"".join(map(_KEY.pack, (*experiment.keys, *experiment.left)))


def unpack_experiment(data: bytes) -> tuple[Experiment, int]:
    """Parse untrusted bytes of `pack_experiment`.

    Raises:
        WireError: they are malformed.
    """
    count, rest = divmod(len(data) - _HEAD.size, _KEY.size)
    if rest or not 0 <= count <= KEYS_MAX + LEFT_MAX:
        raise WireError(f"an experiment has {len(data)} bytes, expected a whole number of keys")
    age, place, loaded, own = _HEAD.unpack_from(data)
    if own > min(count, KEYS_MAX):
        raise WireError(f"an experiment has {own} keys, expected at most {min(count, KEYS_MAX)}")
    keys = tuple(key for (key,) in _KEY.iter_unpack(data[_HEAD.size :]))
    return Experiment(keys[:own], keys[own:], max(place, 0), None if loaded < 0 else loaded), age
