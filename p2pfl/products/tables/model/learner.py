"""Trains a table's model by SGD, with settings that need no tuning.

The weight decay is a prior divided by the rows of all sites. It stops overfitting without a
schedule, and without any agreement on when to stop. For a quantity it grows with the error that
remains, as in Bayesian regression; a heavy tail would otherwise be learnt by heart. The ramps of
each column decay as a group, by a group lasso (Yuan and Lin, JRSS B 68(1), 2006): an effect bends
only where the data insist.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import TableConfig
from p2pfl.core.cycle.cues import Cues, cues_for, heeding
from p2pfl.core.parameters import Vector, chunks, squared
from p2pfl.core.privacy.budget import Budget
from p2pfl.errors import TaskError
from p2pfl.learning.data.batches import Batches, swarm_seed
from p2pfl.learning.numpy_learner import Floats, Views
from p2pfl.learning.private.private import Mechanism, Sum
from p2pfl.learning.validation import checked_update
from p2pfl.ports import MODEL, Evaluation, Learner, Reloaded, State, Teacher, Update, pack_json
from p2pfl.products.tables.cells.editions import Rule
from p2pfl.products.tables.columns.table import Numbers, Table
from p2pfl.products.tables.model import scores
from p2pfl.products.tables.model.encoding import Buckets, sparse_groups
from p2pfl.products.tables.model.examiner import TableExaminer
from p2pfl.products.tables.model.network import BUCKET_HEIGHT, BUCKETS, Network, Targets
from p2pfl.products.tables.model.site import Examples, Site
from p2pfl.products.tables.spec.spec import NumberLabel, Spec

log = logging.getLogger(__name__)

READING = "reading"
"""The JSON entry of a saved model that says how its site read the table."""
MEDIA = "media"
"""The JSON entry of a model of images or texts; without it, they are read as by release 0.4."""
SPELLING = "spelling"
"""The JSON entry that holds `Table.spelling`; it stands apart from what the site's user gave."""
UNITS = "units"
"""The JSON entry that holds `Table.units`."""
ADOPTED = "adopted"
"""The JSON entry of a checkpoint that holds `Site.adopted`."""

RATE = 0.06
BATCH_ROWS = 64
CLASS_PRIOR = 20.0
QUANTITY_PRIOR = 10.0
_PRIOR_PER_NOISE = 50.0
"""Times the mean squared error, in variances of the label; it replaces a smaller prior."""
_NOISE_DECAY_MAX = 0.02
"""A table of a few hundred rows has that much already, and loses by more."""
_NOISE_STEPS = 1000
_NOISE_MAX = 10.0
"""Of one cycle, so that a single absurd label does not decay the whole model."""
_NOISY, _NOISY_RATE = 0.8, RATE / 4
"""With more unexplained variance, the jitter of SGD at the full rate exceeds what a model explains.
Only a site alone lowers its rate; among others it would lose its weight in the model."""
_BUCKET_PRIOR_SHARE = 0.1
_GROUP_LASSO = 2.0
_GROUP_NORM_MIN = 0.02
_SHRINK_MAX = 0.05
_CLIP_NORM = 5.0
_DECAY_MAX = 0.2
_TINY = 1e-8
"""Decayed weights stop here; subnormal numbers would make every product slow."""
_PRIVATE_ROWS_PER_RATE = 4000
"""Of embeddings: a site's rows times its epsilon."""
_PRIVATE_RATE_MAX = 2.0
_FEW_ROWS = 10
"""Peers learn roughly the rows of each class, but this number for a class of fewer people."""
_RELOAD_S = 1.0
_ROWS_AT_ONCE = 1024


class TableLearner(Learner):
    """The `Learner` of a site under one spec.

    Args:
        site: has the rows.
        spec: describes the model.
        swarm: its name seeds the initial weights.
        seed: of the order of rows.
        mechanism: makes the steps differentially private; the spec is then `Spec.for_privacy`.
        learning_rate, batch_size: replace the defaults.

    Attributes:
        examples: the rows that it trains on and holds out.
        swarm_rows: of all sites, for the weight decay; may be raised while it trains.

    Raises:
        TaskError: the site's table does not fit the spec.
    """

    is_plain_sgd = True
    _teacher: Teacher | None = None

    def __init__(
        self,
        site: Site,
        spec: Spec,
        *,
        swarm: str,
        seed: int,
        mechanism: Mechanism | None = None,
        learning_rate: float | None = None,
        batch_size: int | None = None,
    ) -> None:
        self.site = site
        self.spec = spec
        self.network = Network(spec)
        self.layout = self.network.layout
        self.swarm_rows = spec.rows
        self.budget = mechanism.budget if mechanism else None
        # with privacy, one unreadable new row must not decide whether the others are used
        self.reload_every_s = None if mechanism else _RELOAD_S
        self._ramps = sparse_groups(spec)
        self._swarm = swarm
        self._noise = 0.5
        self.mechanism = mechanism
        if mechanism is None:  # a private cycle is one step
            self.cues = Cues(self.layout.size, time.thread_time)
        self._rng = np.random.default_rng(seed)
        self._batch_rows = batch_size or BATCH_ROWS
        self._use(site.examples(spec))
        self._rate = learning_rate or (_private_rate(spec, mechanism.budget) if mechanism else RATE)
        self.base_rate, self._rate_factor = self._rate, 1.0
        self._adapts_rate = not (learning_rate or spec.classes)
        self.examiner: TableExaminer = TableExaminer(site, self.network, lambda: self.examples)

    def initial(self) -> Vector:
        """The weights all nodes of the swarm start from."""
        return self.network.initial(np.random.default_rng(swarm_seed(self._swarm)))

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Take local steps from `weights` and return the delta, as `Learner.step` says.

        Raises:
            LearnerError: loss or weights became non-finite.
        """
        z = weights.copy()
        with np.errstate(all="ignore"):
            if self.mechanism is None:
                losses = self._steps(z, steps, momentum, cues_for(self.cues, weights))
            else:
                losses = self._private_steps(z, steps, self.mechanism)
        z[np.abs(z) < _TINY] = _TINY
        return checked_update(z - weights, losses, self._rate)

    def keep_classes(self, teacher: Teacher | None) -> None:
        """Follow this teacher from the next step on."""
        self._teacher = teacher

    def scale_rate(self, factor: float) -> None:
        """Take further steps at so many times their usual rate."""
        self._rate, self._rate_factor = factor * self.base_rate, factor

    def predict_held_out(self, weights: Vector) -> Sum:
        """`Network.predict` for the rows whose labels are `examples.truth`."""
        with np.errstate(all="ignore"):
            return self.network.predict(weights, self.examples.encoder, self.examples.held_out)

    def evaluate(self, weights: Vector) -> Evaluation:
        """Score `weights` on the held-out rows."""
        return scores.evaluate(self.examples.truth, self.predict_held_out(weights))

    def state(self) -> State:
        """How the table was read, so that new rows are read the same way."""
        entries = {READING: reading_of(self.site.config), **media_entry(self.site, self.spec)}
        entries |= spelling_entry(self.site)
        state = {MODEL + name: pack_json(entry) for name, entry in entries.items()}
        if self.site.adopted:
            state[ADOPTED] = pack_json(self.site.adopted)
        return state

    def reload(self) -> str:
        """Train on the file's present rows, if it has changed.

        Raises:
            TaskError: they cannot be used; the previous ones stay.
        """
        try:
            change = self.site.refresh()
            if change:
                self._use(self.site.examples(self.spec))
        except TaskError as error:
            # it may quote a cell or a file's name, and faults are public
            log.warning("%s; the data are read again at their next change or at a restart", error)
            raise TaskError("the changed data cannot be used; this node's log says why") from None
        self.reloaded = Reloaded(has_new_test=bool(change))
        return change

    def train_on(self, rows: NDArray[np.intp]) -> None:
        """Take further steps on these rows only, as if no other site had any."""
        self._use(replace(self.examples, train=rows))
        self.swarm_rows = len(rows)

    def _use(self, examples: Examples) -> None:
        train = examples.train
        if self.mechanism is not None:
            self.mechanism.use((examples.hashes[train, None], examples.targets[train]))
        if self.site.pinned or not self.site.config.share_stats:  # else a new spec widens them
            _warn_of_bounds(self.spec, examples.table)
        self.examples = examples
        self.samples = len(train)
        if (classes := len(self.spec.classes)) > 1:
            labels = examples.targets[train].astype(np.intp)
            rows = np.bincount(labels, minlength=classes)
            is_told = examples.table.people.take(train).counts(labels, classes) >= _FEW_ROWS
            self.class_rows = np.where(is_told | (rows == 0), rows, _FEW_ROWS)
        self._batches = Batches(len(train), self._batch_rows, self._rng)

    def _steps(self, z: Vector, steps: int, momentum: Vector | None, cues: Cues | None) -> Sum:
        """Change `z` in place, and return the loss before each step."""
        examples = self.examples
        if self._adapts_rate:
            is_alone = momentum is None and self.swarm_rows <= len(examples.targets)
            usual = _NOISY_RATE if is_alone and self._noise > _NOISY else RATE
            self._rate = self._rate_factor * usual
        rows = examples.train[self._batches.next(steps)]
        gradient = np.empty_like(z)
        views = self.layout.views(z)
        gradient_views = self.layout.views(gradient)
        kept = self._kept_share(views)
        losses = np.empty(steps)
        goes_on = heeding(cues, z)
        for step, batch in enumerate(_batches(examples, rows)):
            if step and goes_on is not None and not goes_on():
                losses = losses[:step]
                break
            losses[step] = self.network.gradient(views, *batch, gradient_views, self._teacher)
            if (norm := math.sqrt(squared(gradient))) > _CLIP_NORM:
                gradient *= _CLIP_NORM / norm
            if momentum is not None:
                gradient += momentum
            gradient *= self._rate
            z *= kept
            z -= gradient
        noise = float(np.fmin(2 * losses.mean(), _NOISE_MAX))
        self._noise += (noise - self._noise) * min(len(losses) / _NOISE_STEPS, 1)
        return losses

    def _private_steps(self, z: Vector, steps: int, mechanism: Mechanism) -> Sum:
        for _ in range(steps):
            z -= self._rate * mechanism.gradient(partial(self._clipped_sum, self.layout.views(z)))
        return np.zeros(steps)

    def _clipped_sum(self, weights: Views, records: NDArray[np.intp], clip: float) -> Sum:
        examples = self.examples
        total = np.zeros(self.layout.size)
        for at in chunks(len(records), _ROWS_AT_ONCE):
            rows = examples.train[records[at]]
            x = examples.inputs(rows)
            total += self.network.clipped_sum(weights, x, examples.targets[rows], clip)
        return total

    def _decay(self) -> float:
        if self.spec.classes:
            return min(CLASS_PRIOR / self.swarm_rows, _DECAY_MAX)
        for_noise = min(_PRIOR_PER_NOISE * self._noise / self.swarm_rows, _NOISE_DECAY_MAX)
        return min(max(QUANTITY_PRIOR / self.swarm_rows, for_noise), _DECAY_MAX)

    def _kept_share(self, weights: Views) -> Vector:
        """(d,) what the decay leaves of each weight in one step; all of the output's bias."""
        decay = self._decay()
        kept = np.full(self.layout.size, 1 - self._rate * decay, np.float32)
        views = self.layout.views(kept)
        views[self.network.output_weights[-1]][:] = 1
        if BUCKETS in views:
            shrink = self._rate * decay * _BUCKET_PRIOR_SHARE * BUCKET_HEIGHT**2
            views[BUCKETS][:] = 1 - min(shrink, _SHRINK_MAX)
        names = self.network.input_weights
        for ramps in self._ramps:
            norm = math.sqrt(sum(squared(weights[name][ramps]) for name in names))
            shrink = self._rate * decay * _GROUP_LASSO / (norm + _GROUP_NORM_MIN)
            for name in names:
                views[name][ramps] = 1 - min(shrink, _SHRINK_MAX)
        return kept


def reading_of(config: TableConfig) -> dict[str, Any]:
    """The value of `READING`."""
    reading = config.model_dump(mode="json", include={"missing", "decimal", "dates"})
    if config.not_missing:  # release 0.3 refuses a key that it does not know
        reading["not_missing"] = list(config.not_missing)
    return reading


def media_entry(site: Site, spec: Spec) -> dict[str, Any]:
    """`MEDIA` and its value, if the model of this site has that entry."""
    is_as_shown = site.options.follows(Rule.IMAGES_AS_SHOWN)
    return {MEDIA: {"version": 2}} if spec.backbones and is_as_shown else {}


def spelling_entry(site: Site) -> dict[str, Any]:
    """`SPELLING` and `UNITS` with their values; none with privacy, as one row could decide them."""
    entries = {SPELLING: site.table.spelling, UNITS: site.table.units}
    known = {name: dict(entry) for name, entry in entries.items() if entry}
    return {} if site.options.is_private else known


def _warn_of_bounds(spec: Spec, table: Table) -> None:
    if not (isinstance(spec.label, NumberLabel) and isinstance(table.label, Numbers)):
        return
    low, high = spec.label.bounds
    if beyond := np.count_nonzero((table.label.values < low) | (table.label.values > high)):
        log.warning(
            "%s: '%s' lies outside the spec's bounds, %g to %g, in %d rows, and no prediction "
            "will; give every site a --spec with a wider low and high",
            *(table.source, spec.label.name, low, high, beyond),
        )


def _private_rate(spec: Spec, budget: Budget) -> float:
    """The fewer the rows, the more of a private gradient is noise, and the shorter the steps.

    The rate shows in every update, so it depends on the spec or on the noisy count alone.
    """
    if not spec.backbones:
        return min(max(0.004 * math.sqrt(spec.rows), 0.1), 0.5)
    assert budget.config.epsilon is not None
    rows = max(budget.size, budget.fewest_records)
    return min(rows * budget.config.epsilon / _PRIVATE_ROWS_PER_RATE, _PRIVATE_RATE_MAX)


def _batches(
    examples: Examples, rows: NDArray[np.intp]
) -> Iterator[tuple[Floats, Buckets, Targets]]:
    """Inputs, buckets and targets for (steps, batch) rows; several batches are encoded together."""
    for at in chunks(len(rows), max(_ROWS_AT_ONCE // rows.shape[1], 1)):
        inputs = examples.inputs(rows[at].ravel()).reshape(*rows[at].shape, -1)
        buckets = examples.encoder.buckets[rows[at]]
        yield from zip(inputs, buckets, examples.targets[rows[at]], strict=True)
