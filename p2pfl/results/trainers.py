"""Whose steps are in a node's weights: a set that travels with the weights.

A node adds itself when it takes a step, adds a peer's set when it mixes with that peer, and takes
the peer's set in place of its own when it copies the peer's model. So a seal can say who trained
its model, which need not be those who sign it. Each run begins with an empty set.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from p2pfl.core.generations import steps_of
from p2pfl.core.results.provenance import SETTLING_STEPS, Provenance
from p2pfl.core.results.seal import SITES_MAX

TRAINERS_EXTENSION = "trainers"
TRAINERS_MAX = 2 * SITES_MAX
"""A seal has no room to name more."""
_KEY_BYTES = 4
_KEY_DIGITS = 2 * _KEY_BYTES
PACKED_BYTES_MAX = TRAINERS_MAX * _KEY_BYTES


def key_of(node: str) -> str:
    """Return the beginning of an id, by which a trainer is known on the wire."""
    return node[:_KEY_DIGITS]


def pack_keys(keys: Iterable[str]) -> bytes:
    """Serialise keys, in four bytes each."""
    return bytes.fromhex("".join(sorted(keys)))


def unpack_keys(data: bytes) -> frozenset[str]:
    """Read the keys of `pack_keys` from any bytes; a broken last one is left out."""
    whole = min(len(data) - len(data) % _KEY_BYTES, PACKED_BYTES_MAX)
    return frozenset(data[:whole].hex(" ", _KEY_BYTES).split())


class Trainers:
    """The trainers of one node's weights.

    Args:
        me: this node's id.
        nodes: the ids of those who have trained the weights that the node starts from.
        own_steps, lineage: of the node's model at that time.

    Attributes:
        keys: see `key_of`; call `follow` before reading them.
    """

    def __init__(self, me: str, nodes: Iterable[str], own_steps: int, lineage: int) -> None:
        self.keys = frozenset(map(key_of, nodes))
        self._me = key_of(me)
        self._own_steps = own_steps
        self._lineage = lineage
        self._offered: frozenset[str] | None = None

    def follow(self, own_steps: int, lineage: int) -> None:
        """Take note of the node's steps, and of a replacement of its weights, since the last call.

        Weights that are replaced without an offer are rolled back to the node's own earlier ones.
        """
        if lineage != self._lineage and self._offered is not None:
            self.keys, self._offered = self._offered, None
        if own_steps != self._own_steps:
            self.add({self._me})
        self._own_steps = own_steps
        self._lineage = lineage

    def add(self, keys: Iterable[str]) -> None:
        """Add the trainers of a model that was mixed in."""
        if (room := TRAINERS_MAX - len(self.keys)) > 0 and (new := set(keys) - self.keys):
            self.keys |= frozenset(sorted(new)[:room])

    def offer(self, keys: frozenset[str]) -> None:
        """Note the trainers of a model that may be about to replace the node's."""
        self._offered = keys


class Company:
    """Whose data a node's model has had the time to learn.

    A model names a member as soon as they have mixed, and for long knows only what it learnt
    before. So a member counts once the model has trained with it for as many steps as it did
    without it, or for `SETTLING_STEPS`.

    Args:
        settled: the ids that count from the start.

    Attributes:
        settled, unsettled: the ids of the contributors that count, and of those that do not.
    """

    def __init__(self, settled: Iterable[str] = ()) -> None:
        self.settled: frozenset[str] = frozenset()
        self.unsettled: frozenset[str] = frozenset()
        self._counts_from = dict.fromkeys(settled, 0)  # by id, in the model's steps
        self._steps = 0

    def counts(self, node: str, age: int) -> bool:
        """Return whether the model of this age had had the time to learn a member's data."""
        return self._counts_from.get(node, math.inf) <= steps_of(age)

    def observe(self, present: Provenance) -> None:
        """Take the model as it is now."""
        steps = steps_of(present.age)
        if steps < self._steps:  # an earlier model was restored
            self._counts_from.clear()
        self._steps = steps
        for node in present.contributors:
            if present.has_drifted:
                self._counts_from[node] = steps + min(present.steps_apart, steps, SETTLING_STEPS)
            else:
                self._counts_from.setdefault(node, steps + min(steps, SETTLING_STEPS))
        contributors = frozenset(present.contributors)
        self.settled = frozenset(one for one in contributors if self._counts_from[one] <= steps)
        self.unsettled = contributors - self.settled
