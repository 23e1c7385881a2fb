"""The program of `p2pfl train`: an additive model from summed gradients, and its pooled score.

Columns of every kind go through their encoders. With noise, training and held-out rows each get
the whole epsilon: a row's own hash puts it on one side (parallel composition).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.privacy.privacy import epsilon, round_up
from p2pfl.core.results.seal import model_digest
from p2pfl.errors import SumError
from p2pfl.product_loader import SUMS_FACT
from p2pfl.products.sums.rules.question import SITES_MIN, Roster, Summing
from p2pfl.products.tables.columns.table import Table
from p2pfl.products.tables.model import holdout, split
from p2pfl.products.tables.model.encoding import Encoder
from p2pfl.products.tables.model.network import Network, Targets
from p2pfl.products.tables.model.site import Examples, Site, targets_of
from p2pfl.products.tables.spec.spec import NumberLabel, Spec, lowest_version
from p2pfl.products.tables.sums.descent import Descent, descend
from p2pfl.products.tables.sums.private_descent import Noise, descend_privately
from p2pfl.products.tables.sums.scoring import exact_scores, noised_score
from p2pfl.products.tables.sums.totals import Scale, require_room, require_sites, summed, too_large
from p2pfl.products.tables.sums.trained import ID_DIGITS, Privacy, Training
from p2pfl.storage import privacy_mark
from p2pfl.storage.provenance_text import MODEL_ID

EXACT_STEPS = 100
PRIVATE_STEPS = 30


@dataclass(frozen=True, eq=False)
class Trained:
    """A model, and what is known of it."""

    network: Network
    weights: Vector
    training: Training

    def contents(self) -> Mapping[str, Any]:
        """The arrays and the metadata of its file, as JSON has them."""
        privacy = self.training.privacy
        mark = privacy_mark.NONE
        if privacy is not None:
            mark = privacy_mark.private(privacy.epsilon, privacy.delta)
        about = self.network.spec.facts() | {
            MODEL_ID: self.training.model_id,
            privacy_mark.KEY: mark,
            SUMS_FACT: self.training.model_dump_json(),
        }
        arrays = self.network.layout.arrays(self.weights)
        return {"about": about, "arrays": {name: one.tolist() for name, one in arrays.items()}}


def network_of(spec: Spec, *, is_private: bool) -> Network:
    """The additive model of a spec, without buckets.

    Raises:
        SumError: its gradient does not fit in a sum.
    """
    columns = tuple(
        column.for_privacy() if is_private or column.bucket_count else column
        for column in spec.columns
    )
    update = {"version": lowest_version(spec.label, columns), "hidden": (), "columns": columns}
    network = Network(spec.model_copy(update=update))
    what = f"a gradient of {network.inputs:,} inputs and {spec.outputs:,} outputs has"
    require_room(network.layout.size + 1, what, "take columns, knots or levels out of the spec")
    return network


def examples_of(site: Site, spec: Spec, *, is_private: bool) -> Examples:
    """As `Site.examples`, but it never fails for the site's rows, since all would see that."""
    table = site.table
    chosen = site.split
    if is_private and not chosen.is_private:
        chosen = split.choose_split(table, site.config.group, None, site.pinned)
    hashes = holdout.row_hashes(table)
    if chosen.is_private:
        hashes = holdout.row_hashes(table, with_label=True, spec=site.pinned)
    is_held_out = chosen.is_held_out(table, hashes, site.config.holdout)
    targets = _targets(table, spec)
    is_known = targets < len(spec.classes) if spec.classes else np.ones(table.rows, bool)
    train = np.flatnonzero(is_known & ~is_held_out)
    held_out = np.flatnonzero(is_known & is_held_out)
    return Examples(table, Encoder(spec, table), targets, train, held_out, hashes)


def train(network: Network, examples: Examples, roster: Roster, steps: int) -> Summing[Trained]:
    """Without noise.

    Raises:
        SumError: too few sites have enough rows, or the label is too large.
    """
    spec = network.spec
    own = np.array([len(examples.train), len(examples.held_out)])
    is_far = not spec.classes and Scale(0, 1).is_too_small_for(examples.targets.astype(float))
    is_enough = [*map(examples.table.people.are_enough, (examples.train, examples.held_out))]
    sites, far = yield from summed(is_enough, is_far)
    require_sites(sites[0], "training rows", "add rows, or start the nodes with a lower --holdout")
    if far:
        raise SumError(too_large(spec.label.name))
    is_scored = sites[1] >= SITES_MIN
    ((rows, held_out),) = yield from summed(own * [1, is_scored])
    descent = yield from descend(network, examples, round(rows), steps)
    scores = None
    if is_scored:
        tested = _tested(network, descent, examples)
        scores = yield from exact_scores(spec, *tested, round(held_out), examples.tested)
    return _trained(network, descent, roster, scores=scores)


def train_privately(
    network: Network, examples: Examples, roster: Roster, noise: Noise
) -> Summing[Trained]:
    """With the sums of `noise.releases`, and one of `noise.whole` over the held-out rows."""
    descent = yield from descend_privately(network, examples, noise)
    excess = math.sqrt(len(roster.names) / roster.honest)
    tested = _tested(network, descent, examples)
    score = yield from noised_score(network.spec, *tested, noise.whole, excess)
    # the others' shares of the noise are known to them, and this site's own is left
    alone = epsilon({(1.0, noise.whole): roster.honest}, noise.delta)
    privacy = Privacy(
        epsilon=noise.epsilon,
        epsilon_alone=round_up(alone),
        delta=noise.delta,
        colluding=roster.colluding,
        rows_noise=noise.on_rows * excess,
    )
    return _trained(network, descent, roster, privacy=privacy, noised_score=score)


def _targets(table: Table, spec: Spec) -> Targets:
    """A class that the spec lacks is beyond its classes."""
    if isinstance(spec.label, NumberLabel):
        return targets_of(table, spec)
    assert table.label is not None
    return spec.label.as_column().binned(table.label).astype(np.int64)


def _tested(network: Network, descent: Descent, examples: Examples) -> tuple[Targets, Any]:
    """The targets of the held-out rows, and the predictions."""
    weights = descent.weights.astype(np.float32)
    rows = examples.held_out
    return examples.targets[rows], network.predict(weights, examples.encoder, rows)


def _trained(network: Network, descent: Descent, roster: Roster, **more: Any) -> Trained:
    weights = descent.weights.astype(np.float32)
    if not np.isfinite(weights).all():
        raise FloatingPointError
    digest = model_digest(network.layout.digest, weights).hex()
    training = Training(
        model_id=digest[:ID_DIGITS],
        digest=digest,
        label=network.spec.label.name,
        sites=dict(roster.names),
        rows=descent.rows,
        steps=descent.steps,
        has_converged=descent.has_converged,
        **more,
    )
    return Trained(network, weights, training.with_covering_id())
