"""A model's weights as one flat float32 vector, and the layout that maps it to named arrays.

Only this module and the learners know names and shapes; all other code handles vectors of d
float32. Two nodes mix only if their layout digests are equal.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError

Vector = NDArray[np.float32]

JSON_SUFFIX = "_json"
_SEPARATOR = ", "

CHUNK = 1 << 17
"""Values processed without yielding to the event loop. Half a MiB of float32: two chunks fit in a
small CPU cache and take well under a millisecond. A multiple of every codec's block."""

LARGE_VALUES = 1 << 20
"""Beyond this, passes over a model cost more than everything else that a node does."""

OPAQUE = "weights of a member without data"
"""The name of the only entry in the layout of a model whose arrays are unknown."""

SQRT = ":sqrt"
"""Suffix of an entry that holds the square roots of its array, which so cannot become negative."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One named array of the model; its values are stored as float32 regardless of `dtype`."""

    name: str
    shape: tuple[int, ...]
    dtype: str = "float32"

    @property
    def size(self) -> int:
        """Number of values."""
        return math.prod(self.shape)


@dataclass(frozen=True)
class Layout:
    """What must be equal on all nodes of a swarm.

    Attributes:
        entries: the shared arrays, in flattening order.
        facts: in words, such as {"classes": "cat, dog"}.
    """

    entries: tuple[Entry, ...]
    facts: Mapping[str, str] = field(default_factory=dict, hash=False)

    @classmethod
    def of(cls, arrays: Mapping[str, NDArray[np.float32]]) -> Layout:
        """The layout of named arrays, in their order."""
        return cls(tuple(Entry(name, a.shape, a.dtype.name) for name, a in arrays.items()))

    @cached_property
    def size(self) -> int:
        """d, the number of values of the flat vector."""
        return sum(entry.size for entry in self.entries)

    @cached_property
    def trained_size(self) -> int:
        """The number of values before the running statistics, with which a layout ends."""
        size = self.size
        for entry in reversed(self.entries):
            if not entry.name.endswith(("running_mean", SQRT)):
                break
            size -= entry.size
        return size

    @cached_property
    def digest(self) -> str:
        """16 hex digits that are equal exactly when the entries, their order and the facts are."""
        text = "\n".join(
            f"{e.name!r} {','.join(map(str, e.shape))} {e.dtype}" for e in self.entries
        )
        text += "".join(f"\n{json.dumps(fact)}" for fact in sorted(self.facts.items()))
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    @property
    def is_opaque(self) -> bool:
        """Whether only the model's size is known, as at a member without data."""
        return [entry.name for entry in self.entries] == [OPAQUE]

    def flatten(
        self, arrays: Mapping[str, NDArray[np.float32]], out: Vector | None = None
    ) -> Vector:
        """Copy named arrays into `out` or one new vector, of shape (d,).

        Raises:
            ConfigError: a name is missing or has another shape.
        """
        vector = np.empty(self.size, np.float32) if out is None else out
        for name, view in self.views(vector).items():
            if name not in arrays:
                raise ConfigError(f"weights lack '{name}' of shape {view.shape}")
            if arrays[name].shape != view.shape:
                raise ConfigError(f"'{name}' has shape {arrays[name].shape}, expected {view.shape}")
            view[...] = arrays[name]
        return vector

    def views(self, vector: NDArray[np.float32]) -> dict[str, NDArray[np.float32]]:
        """Named views into `vector`, (d,) float32, or (n, d) of n models; nothing is copied.

        Raises:
            ConfigError: the vector has another length.
        """
        *models, size = vector.shape
        if size != self.size:
            raise ConfigError(f"vector has {size} values, expected {self.size}")
        views, start = {}, 0
        for entry in self.entries:
            part = vector[..., start : start + entry.size]
            views[entry.name] = part.reshape((*models, *entry.shape))
            start += entry.size
        return views

    def arrays(self, vector: Vector) -> dict[str, NDArray[np.float32]]:
        """The arrays as the model has them: `views`, with `SQRT` entries squared."""
        return {
            name.removesuffix(SQRT): np.square(view) if name.endswith(SQRT) else view
            for name, view in self.views(vector).items()
        }


def chunks(size: int, piece: int = CHUNK) -> Iterator[slice]:
    """Yield consecutive slices of at most `piece` values that cover `range(size)`."""
    if 0 < size <= piece:  # a small model is gone over a dozen times in a cycle
        return iter((slice(0, size),))
    return (slice(start, min(start + piece, size)) for start in range(0, size, piece))


def squared(values: Vector) -> float:
    """Return the squared l2 norm of (n,) float32; infinite on overflow."""
    # unlike dot, vdot does not warn of overflow; np.errstate would cost more than the product
    return float(np.vdot(values, values))


def is_finite(values: Vector) -> bool:
    """Whether all values of (n,) float32 are finite.

    A dot product is several times faster than `isfinite`. It can overflow for huge finite values,
    so a non-finite product falls back to the exact check.
    """
    return math.isfinite(squared(values)) or bool(np.isfinite(values).all())


def read_only(vector: Vector) -> Vector:
    """Return a read-only view of the vector."""
    view = vector.view()
    view.flags.writeable = False
    return view


class AmbiguousNames(str):
    """A fact of joined names that splitting would not give back; `names` has the list.

    The text enters the layout's digest, so it cannot change. A file therefore also states the list
    as JSON, under `<fact>_json`.
    """

    names: tuple[str, ...]


def joined(names: Sequence[str]) -> str:
    """The fact that lists these names."""
    text = _SEPARATOR.join(names)
    if all(name and "," not in name for name in names):
        return text
    fact = AmbiguousNames(text)
    fact.names = tuple(names)
    return fact


def as_metadata(facts: Mapping[str, str]) -> dict[str, str]:
    """The entries with which a file states a layout's facts."""
    about = {}
    for name, text in facts.items():
        key = name.replace(" ", "_")
        about[key] = str(text)
        if isinstance(text, AmbiguousNames):
            about[key + JSON_SUFFIX] = json.dumps(text.names)
    return about


def names_in(about: Mapping[str, str], key: str) -> tuple[str, ...]:
    """The names that a file's metadata list under a key; none if it is missing."""
    text = about.get(key, "")
    with suppress(KeyError, ValueError, TypeError, RecursionError):
        names = json.loads(about[key + JSON_SUFFIX])
        if isinstance(names, list) and _SEPARATOR.join(names) == text:
            return tuple(names)
    return tuple(filter(None, text.split(_SEPARATOR)))
