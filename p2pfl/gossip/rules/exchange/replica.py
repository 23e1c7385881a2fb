"""All that gossip does to a node's weights but a flow: its updates, snapshots and catching up.

It returns whole-vector arithmetic to the caller, as `exchange.py` describes.

`Replica._on_replaced` follows each replacement of the weights (`core/weights.py`).
It always discards what was computed from the old ones: the flows and the update under way, the
momentum, the drift correction, and the teacher of absent members' classes. The node's own counts,
its optimizer and what it knows of the members always stay. `KEPT` says what depends on the cause.
A stale model's own weights keep a small share in the new ones (`staleness.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import GossipConfig, LimitsConfig, RobustConfig
from p2pfl.core.codecs import (
    NEAR,
    Encoded,
    Snapshot,
    Snapshots,
    near,
)
from p2pfl.core.cycle.cues import Cues
from p2pfl.core.exchange.mixing import (
    Mixing,
)
from p2pfl.core.generations import NEGLIGIBLE_AGE, age_of, generation_of, is_behind, steps_of
from p2pfl.core.limits import smoothed
from p2pfl.core.parameters import Vector, chunks, squared
from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.core.parameters.halves import Estimate
from p2pfl.core.parameters.parts import Part, size_of, values_of
from p2pfl.core.update.base import Delta
from p2pfl.core.weights import Cause, Weights
from p2pfl.core.wire.messages import (
    AGE_MAX,
    Model,
    Pull,
)
from p2pfl.gossip.rules.exchange.byzantine import ByzantineFilter, DistanceFilter
from p2pfl.gossip.rules.exchange.catch_up import CatchUpState
from p2pfl.gossip.rules.exchange.filters import CrashFilter
from p2pfl.gossip.rules.exchange.staleness import Staleness, caught_up
from p2pfl.gossip.rules.exchange.swarm_mean import SwarmMean
from p2pfl.gossip.rules.low_rank.directions import Directions
from p2pfl.gossip.rules.update.rule import UpdateRule


class Kept(NamedTuple):
    """What a replacement leaves in place.

    Attributes:
        mean: the estimate of the swarm's mean, if it has most of the new model's training. Without
            it the node serves one peer's weights, which lean to that peer's data.
        scores: the latest scores, and the finding that the swarm learns nothing more.
        offsets: by which BatchNorm is corrected. They are the data's, so they fit any model of the
            same training. The distance to the new model is never added to them.
    """

    mean: bool
    scores: bool
    offsets: bool


KEPT = {
    Cause.NEWCOMER: Kept(mean=False, scores=True, offsets=False),
    Cause.CATCH_UP: Kept(mean=True, scores=True, offsets=True),
    Cause.ROLLBACK: Kept(mean=False, scores=True, offsets=False),
    Cause.RESTORE: Kept(mean=False, scores=False, offsets=False),
    Cause.PEERS_RESTORE: Kept(mean=False, scores=False, offsets=False),
    Cause.COMMON_MODEL: Kept(mean=False, scores=True, offsets=False),
}


class Replica:
    """The part of a `GossipState` that knows of no open exchange; `End` has the arguments.

    Attributes:
        weights: the owner of x and u.
        own_steps: h.
        new_data_age: the age at which a member last got new training data; 0 if none has. Every
            packet passes it on. Since it is an age, no clocks are compared.
        cycle_steps, cycle_s: K of the latest cycle, and the mean time between cycles.
        mixes, updates: how many exchanges, and how many own updates, have changed the weights.
        cues: tell the learner of those changes, if it has some.
        is_stranger: returns whether the peer's model of this age is of another training.
        is_giving_way: the weights are to be replaced by a peer's, so their age stays 0.
        updates_at: some places in x, and an array to which the own updates there are added.
        mean: estimates the mean of the swarm's models.
        directions: follow the updates, while the node makes low-rank exchanges.
        rule: what happens to a training update.
        catching_up: whether the node is behind, or fetching a model.
        staleness: how much a model counts that has slept.
        distances: distance statistics, kept in every mode.
        filter: judges received models, by the fault model.
        robust: that filter in robust mode; None under the crash fault model.
        may_use_device: whether the settings let its vectors leave the host.
    """

    def __init__(
        self,
        weights: Vector,
        config: GossipConfig,
        limits: LimitsConfig,
        rule: UpdateRule,
        rng: np.random.Generator,
        *,
        robust: RobustConfig | None,
        age: int,
        own_steps: int,
    ) -> None:
        self.weights = Weights(weights, age)
        self.weights.after_replacement.append(self._on_replaced)
        self.own_steps = own_steps
        self.cycle_steps = 1
        self.new_data_age = 0
        self.cycle_s = 0.0
        self.mixes = self.updates = 0
        self.cues: Cues | None = None
        self.is_stranger: Callable[[int], bool] = lambda _: False
        self.is_giving_way = False
        self.updates_at: tuple[NDArray[np.intp], Vector] | None = None
        self.mean = SwarmMean()
        self.directions: Directions | None = None
        self.rule = rule
        self.staleness = Staleness(config, limits.max_peers, trusts_one_peer=robust is None)
        self.catching_up = CatchUpState(self.staleness.catch_up_ratio)
        self.snapshots = Snapshots(rng)
        self.distances = DistanceFilter(robust or RobustConfig(), limits.max_peers)
        self.robust = None if robust is None else ByzantineFilter(robust, self.distances)
        self.may_use_device = config.on_device and robust is None
        self.filter: ByzantineFilter | CrashFilter = self.robust or CrashFilter(
            self.distances, weights.size
        )
        if self.filter.has_scale:
            self.distances.record_norm(math.sqrt(squared(weights)))
        self._rng = rng
        self._flows_under_way = 0

    @property
    def arrays(self) -> Arrays:
        """Where x lies, and all that is computed from it."""
        return self.weights.arrays

    def place_on(self, arrays: Arrays) -> None:
        """Move all vectors, right after an update; nothing moves while a flow is changing them."""
        if self._flows_under_way:
            return
        self.weights.place_on(arrays)
        self.rule.place_on(arrays)
        self.mean.place_on(arrays)
        if self.directions is not None:
            self.directions = Directions(self.directions.shapes, self._rng, arrays)

    @property
    def x(self) -> Array:
        """The weights as gossip changes them in place; all other code reads `weights`."""
        return self.weights.writable()

    @property
    def age(self) -> int:
        """That of `weights`."""
        return self.weights.age

    @property
    def lineage(self) -> int:
        """That of `weights`."""
        return self.weights.lineage

    @property
    def is_downloading(self) -> bool:
        """Whether a large model is being fetched; meanwhile the node mixes nothing."""
        return self.catching_up.is_downloading

    @property
    def has_mean(self) -> bool:
        """False for a node that has never mixed, or has learnt nearly all since it last did."""
        return self.mean.exists and not is_behind(self.mean.age, self.age, NEGLIGIBLE_AGE)

    def swarm_model(self) -> Vector:
        """Return the estimate of the swarm's mean, (d,) float32; copy it to keep it.

        Unless the node `has_mean`, it gives its own weights.
        """
        mean = self.mean.weights if self.has_mean else None
        return self.weights.read() if mean is None else mean

    def snapshot(self, codec: str, now: float) -> Snapshot:
        """Return the current weights, encoded with `codec`.

        The caller exhausts `snapshot.work` before reading, and releases it with a `with` block.
        """
        return self.snapshots.acquire(
            self._values(),
            codec,
            version=self.weights.version,
            age=self.age,
            own_steps=self.own_steps,
            now=now,
        )

    def part_snapshot(self, codec: str, part: bytes, now: float) -> Snapshot:
        """As `snapshot`, for a part of the weights or for the near codec."""
        if not part and codec != NEAR:
            return self.snapshot(codec, now)
        encoded = self.snapshots.blank(codec, size_of(self.weights.size, part), part)
        work = iter(self._encoding(encoded))
        return Snapshot(encoded, self.weights.version, self.age, self.own_steps, now, work, users=1)

    @cached_property
    def ranges(self) -> near.Ranges:
        """Of the near codec."""
        return near.Ranges(self.weights.read())

    def _values(self, part: bytes = b"") -> Any:
        """Return the `Values` of a part of x, for code that works on the host."""
        return self.weights.arrays.on_host(values_of(self.x, part) if part else self.x)

    def model(self, codec: str, part: bytes = b"") -> tuple[Model, Mixing | None]:
        """Reply to a `Pull` with the weights, or without a payload while the model is untrained."""
        if self.age == 0:
            return Model(0, None), None
        encoded = self.snapshots.blank(codec, size_of(self.weights.size, part), part)
        return Model(self.age, encoded), self._encoding(encoded)

    def earlier_model(self, weights: Vector, age: int, request: Pull) -> tuple[Model, Mixing]:
        """Reply to a `Pull` with these weights instead."""
        encoded = self.snapshots.blank(
            request.codec, size_of(weights.size, request.part), request.part
        )
        return Model(age, encoded), self._encoding(encoded, weights)

    def _encoding(self, encoded: Encoded, weights: Vector | None = None) -> Mixing:
        """Return the work of encoding these weights, or the current ones, into `encoded`."""
        whole, arrays = (self.x, self.weights.arrays) if weights is None else (weights, HOST)
        is_in_blocks = encoded.part or encoded.codec == NEAR
        x = arrays.on_host(Part(whole, encoded.part) if is_in_blocks else whole)

        def step(at: slice) -> bool:
            if encoded.codec == NEAR:
                ranges = self.ranges.of_blocks[x.blocks(at)]
                near.encode_request(x[at], ranges, self._rng, encoded.chunk(at).view(near.REQUEST))
            else:
                encoded.write(at, x[at], self._rng)
            return True

        return Mixing(encoded, step)

    # --- changes of the model -------------------------------------------------------------------

    def drift(self) -> Estimate | None:
        """Return what the next cycle's steps subtract; see `UpdateRule.push`."""
        if (norms := self.rule.batch_norm) is not None:
            norms.begin_cycle(self._values(), self.age)
        return self.rule.push(self.mixes)

    def apply(
        self,
        delta: Delta,
        steps: int,
        learning_rate: float,
        lineage: int,
        share: float = 1.0,
        *,
        is_sent: bool = True,
    ) -> Iterator[None]:
        """Add a training update: x += delta, u += K, h += K.

        Args:
            delta: (d,) float32, finite, where x lies.
            steps: K.
            learning_rate: eta.
            lineage: `self.lineage` when the cycle began; an update of replaced weights is dropped.
            share: by which `delta` has been scaled.
            is_sent: whether the node begins an exchange after it, and so needs its directions.
        """
        adding = self._apply(delta, steps, learning_rate, lineage, share, is_sent)
        return self.weights.arrays.stepwise(adding)

    def _apply(
        self,
        delta: Delta,
        steps: int,
        learning_rate: float,
        lineage: int,
        share: float,
        is_sent: bool,
    ) -> Generator[None]:
        if is_sent and self.directions is not None and lineage == self.lineage:
            directions = self.directions.for_next_update()
            yield from directions.follow(delta)
            self.directions = directions
        if lineage != self.lineage:
            return
        self.weights.on_written()
        rates = learning_rate * steps
        before = None if self.updates_at is None else self.weights.at(self.updates_at[0])
        update_norm = yield from self.rule.add(self.x, delta, rates, share, self.mixes)
        self.weights.on_written()
        if lineage != self.lineage:
            return
        if before is not None and self.updates_at is not None:
            places, total = self.updates_at
            total += self.weights.at(places) - before
        if not self.is_giving_way:
            self.weights.age = min(self.age + steps, AGE_MAX)
        self.own_steps += steps
        self.updates += 1
        self.staleness.has_learnt |= update_norm > 0
        self.cycle_steps = steps
        self.staleness.on_cycle(self.cycle_steps)
        if self.filter.has_scale:
            self.distances.update_norm = smoothed(self.distances.update_norm, update_norm)
            of_x = 0.0
            for at in chunks(self.weights.size, self.weights.arrays.batch):
                if at.start:
                    yield
                of_x += self.weights.arrays.squared(self.x[at])
            self.distances.record_norm(math.sqrt(of_x))

    def count_steps(self, steps: int, seconds: float) -> None:
        """Count a cycle whose update the caller adds to the weights itself."""
        self.own_steps += steps
        self.cycle_steps = steps
        self.cycle_s = seconds

    def end_training(self) -> None:
        """Free what updates need, since another mode trains the model from now on."""
        self.mean, self.cues, self.directions = SwarmMean(), None, None
        self.rule.end(self.mixes)

    def raise_generation(self, generation: int) -> None:
        """Go on with the same model, and the same estimate of the mean, in a higher generation."""
        if self.mean.exists and generation_of(self.mean.age) == generation_of(self.age):
            self.mean.age = age_of(generation, steps_of(self.mean.age))
        self.weights.age = age_of(generation, steps_of(self.age))
        self.weights.on_written()  # snapshots have the age

    def merge(self, moved: Vector, lineage: int) -> Iterator[None]:
        """Add an aggregation rule's delta, (d,) float32, unless the weights have been replaced."""
        if lineage == self.lineage:
            self.mixes += 1
            self.mean = SwarmMean()  # it follows only flows
            x = self.x
            self.weights.on_written()
            for at in chunks(x.size):
                x[at] += moved[at]
                yield
            self._on_mixed(b"")

    def _on_mixed(self, part: bytes) -> None:
        self.weights.on_written()
        if self.cues is not None:
            # A codec spreads its rounding over a block, and no gradient would take it out of these.
            for at in self.cues.zeros:
                with self.arrays.working():
                    self.x[at] = 0
                    if (mean := self.mean.values) is not None:
                        mean[at] = 0
            self.cues.on_flow(part)

    def roll_back(self, good: Vector) -> Mixing:
        """Restore earlier weights, (d,) float32, and start a new lineage."""
        encoded = Encoded("float32", good.size, good.view(np.uint8))
        return self._replace(encoded, self.age, cause=Cause.ROLLBACK)

    def take_over(self, weights: Vector, age: int) -> None:
        """Replace the model with a peer's, (d,) float32, which is owned from now on."""
        self.weights.replace(weights, age, self._cause_of(age))

    def _cause_of(self, peers_age: int) -> Cause:
        if generation_of(peers_age) > generation_of(self.age):
            return Cause.PEERS_RESTORE
        is_new = is_behind(self.age, peers_age, self.staleness.catch_up_ratio)
        # a revocation lowers the age of a model that may stem from the revoked node, and a robust
        # node takes its peers' models only if it has none, or if all refuse its own
        is_unsound = self.age < self.mean.age or self.robust is not None
        if is_new or is_unsound or self.is_stranger(peers_age):
            return Cause.NEWCOMER
        return Cause.CATCH_UP

    def _on_replaced(self, cause: Cause) -> None:
        if self.filter.has_scale and not self.distances.norm:
            # a node that began with zeros would judge distances by its first, tiny one
            self.distances.record_norm(math.sqrt(squared(self.weights.read())))
        if not (KEPT[cause].mean and self.mean.is_current(self.age)):
            self.mean = SwarmMean()
        self.catching_up.on_replaced()
        self.staleness.time.on_replaced()
        self.rule.reset(self.mixes)
        if (norms := self.rule.batch_norm) is not None:
            keeps = KEPT[cause].offsets
            norms.on_replaced(
                self._values(), keeps_offsets=keeps, is_peers_model=cause.is_peers_model
            )

    def kept_share(self, others_age: int, *, has_slept: bool = False) -> float:
        """Return the share of the own model that remains when it catches up with this age."""
        catching_up = self.catching_up
        is_stale = catching_up.is_stale if catching_up.is_behind else has_slept
        return self.staleness.weight(self.age, others_age) if is_stale else 0.0

    def _replace(
        self, model: Encoded, age: int, kept: float = 0.0, *, cause: Cause | None = None
    ) -> Mixing:
        """Replace the weights atomically once `model` is fully decoded, but for the share `kept`.

        Work in progress finishes on the old array. Of two concurrent replacements, the first to
        complete wins. Without a cause, the model is a peer's.
        """
        lineage, fresh = self.lineage, HOST.empty(self.weights.size)

        def copy(at: slice) -> bool:
            fresh[at] = caught_up(self.weights.at(at), model.values(at), kept)
            return True

        def finalize(is_whole: bool) -> None:
            if is_whole and lineage == self.lineage:
                self.weights.replace(fresh, age, cause or self._cause_of(age))

        return Mixing(model, copy, finalize)

    def catch_up_with_median(self, models: Sequence[Model]) -> Iterator[None]:
        """Take over the coordinate-wise median of several models, to bootstrap or resync.

        Ages are self-reported, so their median is used too.
        """
        usable = [model for model in models if model.payload is not None]
        if usable:
            ages = sorted(model.age for model in usable)
            stack = np.stack([model.payload.values() for model in usable if model.payload])
            yield
            median = HOST.empty(self.weights.size)
            for at in chunks(median.size):
                median[at] = np.median(stack[:, at], axis=0)
                yield
            self.distances.forget_verdicts()
            encoded = Encoded("float32", median.size, median.view(np.uint8))
            yield from self._replace(encoded, ages[len(ages) // 2])

    def should_catch_up(self, others_age: int) -> bool:
        """Whether a peer's model has far more steps; any more suffice while this node is behind."""
        return others_age > self.age and self.catching_up.is_due(self.age, others_age)

    def _raise_age(self, age: int) -> None:
        """Raise the age to that of a mixed-in model, as far as that is plausible."""
        self.catching_up.on_current()
        if not self.is_giving_way:
            self.weights.age = min(max(self.age, self.filter.plausible_age(age)), AGE_MAX)
