"""How much each column matters: the growth of the loss when its values are shuffled among rows.

Breiman, "Random Forests", Machine Learning 45(1), 2001, section 10.
"""

from __future__ import annotations

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.learning.numpy_learner import Floats
from p2pfl.products.tables.model import scores
from p2pfl.products.tables.model.encoding import Buckets, blocks, bucket_blocks
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.model.site import Examples
from p2pfl.products.tables.spec.spec import NumberLabel
from p2pfl.report.figures import COLUMNS_MAX

_ROWS = 500
"""Of more, a sample is taken; fewer are shuffled several times."""
_INPUTS_MAX = 1 << 18
"""A wide table gets fewer rows."""


def importance(network: Network, weights: Vector, examples: Examples) -> dict[int, float]:
    """See `Figures.importance`; there are at least `CELL_ROWS` held-out people."""
    rng = np.random.default_rng(0)
    held_out = examples.held_out
    wanted = min(_ROWS, _INPUTS_MAX // network.inputs)
    order = np.argsort(examples.hashes[held_out])
    wanted = max(wanted, len(examples.tested.first_enough(order)))
    by_hash = order[:wanted]
    sample = np.tile(by_hash, wanted // len(by_hash))
    inputs = examples.encoder.encode(held_out[sample])
    buckets = examples.encoder.buckets[held_out[sample]]
    truth = examples.truth[sample]
    label = network.spec.label
    unit = label.deviation**2 if isinstance(label, NumberLabel) else 1.0

    def loss(buckets: Buckets) -> float:
        return scores.loss(truth, network.apply(weights, inputs, buckets)) / unit

    keys = list(network.spec.features)
    before = loss(buckets)
    growth = {}
    for place, block in _candidates(network, weights, inputs):
        kept = inputs[:, block].copy()
        order = rng.permutation(len(kept))
        inputs[:, block] = kept[order]
        is_own = [key == keys[place] for key in bucket_blocks(network.spec)]
        growth[place] = loss(np.where(is_own, buckets[order], buckets)) - before
        inputs[:, block] = kept
    return growth


def _candidates(network: Network, weights: Vector, inputs: Floats) -> list[tuple[int, slice]]:
    """The columns that have buckets or move the first layer most, with their places."""
    columns = list(enumerate(blocks(network.spec)))
    if len(columns) > COLUMNS_MAX:
        views = network.layout.views(weights)
        first = np.hstack([views[name] for name in network.input_weights])
        columns.sort(key=lambda one: -(inputs[:, one[1]] @ first[one[1]]).var(axis=0).sum())
        columns.sort(key=lambda one: not network.spec.columns[one[0]].bucket_count)
    return columns[:COLUMNS_MAX]
