"""Data partitioning: splits one labelled data set into N IID or non-IID shards.

Every node computes all shards and takes its own, so that N devices that have the same data set
split it without talking. A rule gives a table: how much of each class, or of all, every node gets.
Every sample goes to exactly one shard, and each is then raised to a stated minimum; only `drawn`
lets nodes have samples in common, so that a swarm can be larger than the data. The same labels,
partition and seed give the same shards (with the same major version of numpy).

    iid           equal sizes, every shard like the whole
    dirichlet:A   label skew: each node draws its mix of classes from Dirichlet(A); 0.1 is hard
                  (mostly two classes each), 100 is next to iid
    classes:K     label skew: each node holds K classes, each class split evenly among its holders
    quantity:A    sizes drawn from Dirichlet(A), every shard like the whole
    shift:S       feature skew: samples as in iid, but every node measures with an instrument of its
                  own: feature j is scaled by a lognormal(S/2) and moved by a N(0, S) number
    drawn:A       label skew as in dirichlet, but each node draws exactly the minimum of samples
                  from all there are, whoever else has them
    owners        the data's own split: the owners that a task names, such as writers, are dealt to
                  the nodes in sorted order, each with all its samples, however few

Hsu, Qi, Brown, arXiv:1909.06335 (Dirichlet mixes per node); McMahan et al., AISTATS 2017,
arXiv:1602.05629 (few classes per node); Li, Diao, Chen, He, ICDE 2022, arXiv:2102.02079 (the
taxonomy of skews); Li, Jiang, Zhang, Kamp, Dou: FedBN, ICLR 2021, arXiv:2102.07623 (feature shift:
sensors and scanners that differ by node). Unlike Hsu et al. every sample is used: a node's share of
a class is its weight for the class divided by all nodes' weights. A shift changes what a node
trains on, never what it is tested on.
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError, TaskError

type Indices = NDArray[np.intp]
type Labels = NDArray[Any]
type Shares = NDArray[np.float64]
"""(count, groups): each node's weight for each group of samples; only relations count."""

OWNERS = "owners"
MINIMUM = 10
"""Samples every shard has at least, unless a partition says otherwise: fewer are not a batch."""
_SHIFT_STREAM = 1
"""Sets the generators of shifts apart from that of the split, which has the bare seed."""


def equal(groups: int, count: int, _: float, rng: np.random.Generator) -> Shares:
    """Equal shares of every group for all nodes.

    Args:
        groups: of samples: the classes, or one of all samples.
        count: nodes, >= 1.
        rng: the only source of chance.
    """
    return np.ones((count, groups))


def dirichlet(groups: int, count: int, alpha: float, rng: np.random.Generator) -> Shares:
    """Each node draws its mix of classes from Dirichlet(alpha), alpha > 0."""
    return rng.dirichlet(np.full(groups, alpha), size=count)


def few_classes(groups: int, count: int, k: float, rng: np.random.Generator) -> Shares:
    """Each node in turn takes the k classes that the fewest nodes hold so far.

    Raises:
        TaskError: count x k classes do not cover all.
    """
    k = min(int(k), groups)
    if count * k < groups:
        raise TaskError(
            f"{count} nodes with {k} classes each cannot hold all {groups} classes; "
            f"use at least 'classes:{-(-groups // count)}'"
        )
    held = np.zeros((count, groups))
    for node in range(count):
        fewest = np.lexsort((rng.random(groups), held.sum(axis=0)))
        held[node, fewest[:k]] = 1
    return held


def sizes(groups: int, count: int, alpha: float, rng: np.random.Generator) -> Shares:
    """Each node's size is drawn from Dirichlet(alpha), alpha > 0."""
    return np.tile(rng.dirichlet(np.full(count, alpha))[:, None], groups)


@dataclass(frozen=True, slots=True)
class Rule:
    """A partitioning rule.

    Attributes:
        shares: the table, of (groups, count, parameter, rng).
        default: the parameter where none is given; None if the rule takes none.
        by_class: a group of samples is a class, not all of them.
        whole: the parameter must be a whole number.
    """

    shares: Callable[[int, int, float, np.random.Generator], Shares]
    default: float | None
    by_class: bool = False
    whole: bool = False


RULES: dict[str, Rule] = {
    "iid": Rule(equal, None),
    "dirichlet": Rule(dirichlet, 0.1, by_class=True),
    "classes": Rule(few_classes, 2, by_class=True, whole=True),
    "quantity": Rule(sizes, 0.5),
    "shift": Rule(equal, 0.5),
    "drawn": Rule(dirichlet, 0.1, by_class=True),
    OWNERS: Rule(equal, None),
}


@dataclass(frozen=True, slots=True)
class Partition:
    """A rule with its parameter, and the least number of samples per shard.

    Raises:
        ConfigError: unknown rule, or a parameter or minimum out of bounds.
    """

    rule: str = "iid"
    parameter: float | None = None
    minimum: int = MINIMUM

    def __post_init__(self) -> None:
        if self.rule not in RULES:
            near = difflib.get_close_matches(self.rule, RULES, n=1)
            hint = f"did you mean '{near[0]}'?" if near else f"known: {', '.join(RULES)}"
            raise ConfigError(f"unknown partition '{self.rule}'; {hint}")
        rule, value = RULES[self.rule], self.parameter
        if rule.default is None:
            if value is not None:
                raise ConfigError(f"partition '{self.rule}' takes no parameter, got {value:g}")
        elif value is None:
            object.__setattr__(self, "parameter", rule.default)
        elif not (math.isfinite(value) and value > 0):
            raise ConfigError(f"partition '{self.rule}:{value:g}' needs a number > 0")
        elif rule.whole and value != math.floor(value):
            raise ConfigError(f"partition '{self.rule}:{value:g}' needs a whole number")
        if self.rule == OWNERS and self.minimum != MINIMUM:
            raise ConfigError(f"partition '{OWNERS}' takes no minimum: no sample leaves its owner")
        if self.minimum < 1:
            raise ConfigError(f"partition minimum is {self.minimum}, must be >= 1")

    def __str__(self) -> str:
        text = self.rule if self.parameter is None else f"{self.rule}:{self.parameter:g}"
        return text if self.minimum == MINIMUM else f"{text}:min={self.minimum}"


def parse_partition(text: str) -> Partition:
    """Read `RULE` or `RULE:PARAMETER`, either with `:min=SAMPLES`, as in `dirichlet:0.1:min=5`.

    Raises:
        ConfigError: it cannot be read, or a value is out of bounds.
    """
    rule, *rest = text.strip().split(":")
    minimum, parameter = MINIMUM, None
    try:
        if rest and rest[-1].startswith("min="):
            minimum = int(rest.pop().removeprefix("min="))
        if rest:
            parameter = float(rest.pop(0))
    except ValueError:
        raise ConfigError(f"partition '{text}' is not RULE, RULE:NUMBER or ...:min=N") from None
    if rest:
        raise ConfigError(f"partition '{text}' has too many parts, as in 'dirichlet:0.1:min=5'")
    return Partition(rule, parameter, minimum)


@dataclass(frozen=True, slots=True)
class Shard:
    """Part `index` (from 0) of `count`; people write it `index + 1/count`: 1/20 .. 20/20.

    Attributes:
        deal: maps the samples' owners to the indices of their shards. Without it, or if it gives
            None, they are dealt in sorted order.

    Raises:
        ConfigError: the index is not in 0 .. count - 1, or the seed is negative.
    """

    index: int
    count: int
    partition: Partition = Partition()
    seed: int = 0
    deal: Callable[[Labels], Labels | None] | None = None

    def __post_init__(self) -> None:
        if self.count < 1:
            raise ConfigError(f"shard is {self}, there must be at least one")
        if not 0 <= self.index < self.count:
            raise ConfigError(
                f"shard is {self}, must be 1/{self.count} .. {self.count}/{self.count}"
            )
        if self.seed < 0:
            raise ConfigError(f"seed of shard {self} is {self.seed}, must be >= 0")

    def __str__(self) -> str:
        return f"{self.index + 1}/{self.count}"


_SHARD = re.compile(r"([0-9]{1,9})/([0-9]{1,9})")


def parse_shard(text: str, partition: str = "iid", seed: int = 0) -> Shard:
    """Read the `3/20` of the command line: part 3 of 20, counted from 1.

    Args:
        text: what was written.
        partition: the rule, as `parse_partition` reads it.
        seed: of the split, the same at every node.

    Raises:
        ConfigError: text or partition cannot be read, or a value is out of bounds.
    """
    found = _SHARD.fullmatch(text.strip())
    if found is None:
        raise ConfigError(f"shard '{text}' is not of the form 3/20")
    return Shard(int(found[1]) - 1, int(found[2]), parse_partition(partition), seed)


def shards(
    y: Labels, count: int, partition: Partition, seed: int, owners: Labels | None = None
) -> list[Indices]:
    """All shards, each sorted: disjoint, together all of `range(n)`, none below the minimum.

    Those of `drawn` have samples in common instead, and exactly the minimum of them.

    Args:
        y: (n, ...) labels or targets, n >= count x partition.minimum.
        count: number of shards, >= 1.
        partition: the rule.
        seed: of the split; the same at every node.
        owners: (n,) names or numbers, for the rule of that name.

    Raises:
        TaskError: too few samples, or labels that the rule cannot use.
    """
    if partition.rule == OWNERS:
        return _by_owner(owners, len(y), count)
    rule, least, is_drawn = RULES[partition.rule], partition.minimum, partition.rule == "drawn"
    if len(y) < count * least and not is_drawn:
        raise TaskError(
            f"{len(y)} samples cannot give {count} nodes at least {least} each; take at most "
            f"{len(y) // least} shards" + (" or lower ':min='" if least > 1 else "")
        )
    groups = _classes(y, partition.rule) if rule.by_class else [np.arange(len(y))]
    rng = np.random.default_rng(seed)
    shares = rule.shares(len(groups), count, partition.parameter or 0.0, rng)
    if is_drawn:
        return [np.sort(_draw(groups, mix, least, rng)) for mix in shares]
    return [np.sort(part) for part in _top_up(_distribute(groups, shares, rng), least)]


def shifted(x: NDArray[Any], shard: Shard) -> NDArray[np.float32]:
    """Apply a node's feature shift, x * scale + offset: (n, ...) floating, a new array.

    Scale and offset of a feature depend on the seed and the shard's index only, so that they stay
    when others join.

    Raises:
        TaskError: x is not floating.
    """
    if x.dtype.kind != "f":
        raise TaskError(f"partition 'shift' needs floating features, x has dtype {x.dtype}")
    sigma, shape = shard.partition.parameter or 0.0, x.shape[1:]
    rng = np.random.default_rng((shard.seed, shard.index, _SHIFT_STREAM))
    offset = rng.normal(0, sigma, shape).astype(np.float32)
    scale = rng.lognormal(0, sigma / 2, shape).astype(np.float32)
    shifted: NDArray[np.float32] = x * scale + offset
    return shifted


def _by_owner(owners: Labels | None, samples: int, count: int) -> list[Indices]:
    if owners is None:
        raise TaskError(
            f"partition '{OWNERS}' needs a task file whose owners() names the owner of each "
            "training sample; a scenario splits a table with task.split_by"
        )
    if owners.shape != (samples,):
        raise TaskError(
            f"owners() gives shape {owners.shape}, expected one for each of {samples} samples"
        )
    try:
        names, codes = np.unique(owners, return_inverse=True)
    except TypeError:
        raise TaskError("owners() must give only texts or only numbers, and none missing") from None
    if len(names) < count:
        raise TaskError(f"{len(names)} owners cannot give {count} nodes data; take fewer nodes")
    return _classes(codes % count, OWNERS)


def _distribute(groups: list[Indices], shares: Shares, rng: np.random.Generator) -> list[Indices]:
    """Assign every sample to one node, in proportion to the nodes' shares of its group."""
    total = shares.sum(axis=0)
    # a class in which nobody has any weight (tiny alpha underflows) is shared by all alike
    shares = np.where(total > 0, shares / np.where(total > 0, total, 1), 1 / len(shares))
    hands: list[list[Indices]] = [[] for _ in shares]
    for members, share in zip(groups, shares.T, strict=True):
        cuts = np.rint(np.cumsum(share)[:-1] * len(members)).astype(np.intp)
        for hand, part in zip(hands, np.split(rng.permutation(members), cuts), strict=True):
            hand.append(part)
    return [rng.permutation(np.concatenate(hand)) for hand in hands]


def _draw(groups: list[Indices], mix: Shares, size: int, rng: np.random.Generator) -> Indices:
    """`size` samples of a mix of classes, none twice unless a class has too few."""
    if not np.isfinite(mix).all():  # of a tiny alpha: all its weight is on one class
        mix = np.eye(len(groups))[rng.integers(len(groups))]
    wanted = zip(groups, rng.multinomial(size, mix), strict=True)
    return np.concatenate([rng.choice(own, n, replace=n > len(own)) for own, n in wanted if n])


def _top_up(parts: list[Indices], minimum: int) -> list[Indices]:
    """Give every part `minimum` samples, from the end of whichever part is largest at the time.

    Parts are in random order, so what is given away is a sample of the giver's own mix.
    """
    parts = list(parts)
    sizes = np.array([len(part) for part in parts])
    for poor in np.flatnonzero(sizes < minimum):
        while (need := minimum - sizes[poor]) > 0:
            rich = int(np.argmax(sizes))
            given = min(need, sizes[rich] - minimum)
            parts[poor] = np.concatenate([parts[poor], parts[rich][-given:]])
            parts[rich] = parts[rich][:-given]
            sizes[poor] += given
            sizes[rich] -= given
    return parts


def has_classes(y: Labels) -> bool:
    """Whether the targets are one class per sample, as the rules of label skew need."""
    return y.ndim == 1 and np.issubdtype(y.dtype, np.integer)


def _classes(y: Labels, rule: str) -> list[Indices]:
    """The indices of each class that occurs, by ascending class."""
    if not has_classes(y):
        raise TaskError(
            f"partition '{rule}' needs one integer class per sample, y has dtype {y.dtype} and "
            f"shape {y.shape}; use 'iid' or 'quantity'"
        )
    _, classes, sizes = np.unique(y, return_inverse=True, return_counts=True)
    return np.split(np.argsort(classes, kind="stable"), np.cumsum(sizes)[:-1])
