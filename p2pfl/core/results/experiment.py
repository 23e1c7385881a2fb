"""Which experiment a model belongs to, and whether two nodes mean the same one.

The folds of a cross-validation and the trials of a search share a swarm's name and a layout, but
must not share weights. No count can name them, since devices differ in what they have run before.
So each loop that starts from its own weights draws a key, and nodes that meet merge their keys.
A node that begins the next experiment remembers those of the last one as *left*, and so knows every
peer that still has that model.

A new process may remember no key. So the model also has *sources*: the name that a loop has given
its run, and for a task which rows of which table are held out.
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
SOURCES_MAX = 32
"""The lowest are kept."""
SPLIT_SAMPLE = 32
RUN = 0
"""The subject of the source that names a loop's run; it is the lowest, and so always kept."""
_PROVISIONAL = 0
"""With this value, a loop of release 0.19 marks the sources that it may yet take back."""
_COUNT_MAX = 2**15 - 1
_HEAD = struct.Struct("<QhhB")
"""The model's age, `place`, `loaded` or -1, and the number of keys."""
_KEY = struct.Struct("<I")
_MARK = struct.Struct("<Q")
_SOURCE = struct.Struct("<II")


@dataclass(frozen=True, slots=True)
class Split:
    """Which of its rows a task holds out.

    Attributes:
        table: a digest of its training and test rows together.
        held_out: the lowest hashes of the test rows, at most `SPLIT_SAMPLE`.
        ranked: the same by the ranks of the values, which stay if each fold is scaled by itself.
    """

    table: str
    held_out: tuple[int, ...]
    ranked: Split | None = None

    @property
    def sources(self) -> tuple[tuple[int, int], ...]:
        """As those of an `Experiment`; their subject is the table."""
        own = name_key(self.table), name_key(f"{self.table} {self.held_out}")
        return own, *(self.ranked.sources if self.ranked else ())

    def tests_on_training_of(self, earlier: Split) -> bool:
        """Whether it holds out rows of the same table that the earlier one has trained on."""
        if self.table != earlier.table and self.ranked and earlier.ranked:
            return self.ranked.tests_on_training_of(earlier.ranked)
        is_whole = len(earlier.held_out) < SPLIT_SAMPLE
        compared = {one for one in self.held_out if is_whole or one <= earlier.held_out[-1]}
        return self.table == earlier.table and not compared <= set(earlier.held_out)


@dataclass(frozen=True, slots=True)
class Experiment:
    """What a node knows of the experiment that its model is in.

    Attributes:
        keys: name it; empty until a loop has taken part.
        left: the keys of earlier experiments, which a member has put behind it.
        place: its number among those of one process, from 1; 0 if it may be any. That tells two
            folds apart whose members have never met.
        loaded, loaded_mark, mark: of its first weights; see `Beginning`. If `loaded` is None, only
            its age counts.
        sources: hashes of a subject and of its value; see `named` and `Split.sources`. Models that
            have no value of a subject in common must not mix.
        split: of this node's task; it is never sent.
    """

    keys: tuple[int, ...] = ()
    left: tuple[int, ...] = ()
    place: int = 0
    loaded: int | None = None
    loaded_mark: int = 0
    mark: int = 0
    sources: tuple[tuple[int, int], ...] = ()
    split: Split | None = None

    def named(self, run: str) -> Experiment:
        """Return it as the run of a loop with this name, which may be empty."""
        return replace(self, sources=((RUN, name_key(run)),))

    def may_be_named(self, run: str) -> bool:
        """Whether it has this name, or none is known, as of a task or of an earlier release."""
        return not self.with_other_sources(Experiment().named(run))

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

    def with_other_sources(self, other: Experiment) -> set[int]:
        """Return the subjects that have no value in common in the two."""
        ours, theirs = set(self.sources), set(other.sources)
        names = [{name for name, _ in one} for one in (ours, theirs, ours & theirs)]
        cut = {max(one)[0] for one in (ours, theirs) if len(one) >= SOURCES_MAX}  # may lack some
        return (names[0] & names[1]) - names[2] - cut

    def begun_as(self, other: Experiment) -> Experiment:
        """Return it as it is once the other one's model has replaced its own."""
        return replace(self, loaded=other.loaded, loaded_mark=other.loaded_mark)

    def merged(self, other: Experiment) -> Experiment:
        """Return it as it is once the members of both have met."""
        keys = tuple(sorted({*self.keys, *other.keys})[:KEYS_MAX])
        left = tuple(dict.fromkeys((*self.left, *other.left)))[:LEFT_MAX]
        sources = tuple(sorted({*self.sources, *other.sources})[:SOURCES_MAX])
        return replace(self, keys=keys, left=left, sources=sources)

    def successor(self) -> Experiment:
        """Return the next experiment of the same node, which has no key yet."""
        return Experiment(left=(*self.keys, *self.left)[:LEFT_MAX])


def new_key(node: str, incarnation: int) -> int:
    """Return the key of the experiment that begins with this start of a node."""
    return name_key(f"{node} {incarnation}")


def name_key(name: str) -> int:
    """Return the hash that stands for a name."""
    return int.from_bytes(blake2b(name.encode(), digest_size=_KEY.size).digest())


def pack_experiment(experiment: Experiment, age: int) -> bytes:
    """Serialise the experiment of a model of this age."""
    loaded = -1 if experiment.loaded is None else min(experiment.loaded, _COUNT_MAX)
    head = _HEAD.pack(age, min(experiment.place, _COUNT_MAX), loaded, len(experiment.keys))
    return head + b"".join(map(_KEY.pack, (*experiment.keys, *experiment.left)))


def pack_sources(experiment: Experiment) -> bytes:
    """Serialise what a model was loaded from and trained on; empty if nothing is known of that."""
    if not (experiment.loaded_mark or experiment.sources):
        return b""
    sources = (_SOURCE.pack(*one) for one in experiment.sources)
    return _MARK.pack(experiment.loaded_mark) + b"".join(sources)


def _with_packed_sources(experiment: Experiment, data: bytes) -> Experiment:
    count, rest = divmod(len(data) - _MARK.size, _SOURCE.size)
    if rest or not 0 <= count <= SOURCES_MAX + 2:
        raise WireError(f"sources have {len(data)} bytes, expected up to {SOURCES_MAX + 2} of them")
    stated = list(_SOURCE.iter_unpack(data[_MARK.size :]))
    sources = tuple(one for one in stated if (one[0], _PROVISIONAL) not in stated)
    return replace(experiment, loaded_mark=_MARK.unpack_from(data)[0], sources=sources)


def unpack_experiment(data: bytes, sources: bytes = b"") -> tuple[Experiment, int]:
    """Parse untrusted bytes of `pack_experiment` and of `pack_sources`.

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
    found = Experiment(keys[:own], keys[own:], max(place, 0), None if loaded < 0 else loaded)
    return _with_packed_sources(found, sources) if sources else found, age
