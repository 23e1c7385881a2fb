"""The default model of a table: a linear part plus an MLP, in numpy.

The weights of a row's buckets are added to its outputs, as in Cheng et al., "Wide & Deep Learning
for Recommender Systems", 2016, arXiv:1606.07792.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Entry, Layout, Vector, chunks
from p2pfl.learning.numpy_learner import MLP, Floats, Views, cross_entropy, distil
from p2pfl.learning.private.private import Sum, clip_factors
from p2pfl.ports import Teacher
from p2pfl.products.tables.model.encoding import Buckets, Encoder, blocks
from p2pfl.products.tables.spec.spec import NumberLabel, Spec

Targets = NDArray[np.int64] | Floats
"""(n,) the numbers of classes, or a quantity in deviations from its mean."""

LINEAR = "linear"
BUCKETS = "buckets"
BUCKET_HEIGHT = 6.0
"""Multiplies a bucket's weight. Few rows of a batch reach it, so it needs longer steps."""
_OUTPUT_DEVIATION = 0.05
_FIRST_LAYER_GAIN = 0.3
"""Of He's weights; random bends in thousands of ramps would take long to decay."""
_INPUTS_AT_ONCE = 1 << 21
"""Bounds the memory of a prediction."""


class Network:
    """The model that a spec describes.

    Attributes:
        layout: its weights, with the spec among the facts.
        input_weights: the names of the arrays that multiply the inputs.
        output_weights: the names of the arrays whose last axis runs over the outputs; bias last.
    """

    def __init__(self, spec: Spec) -> None:
        self.spec = spec
        self.inputs = blocks(spec)[-1].stop
        outputs = spec.outputs
        self._mlp = MLP(self.inputs, *spec.hidden, outputs)
        entries = self._mlp.layout.entries
        linear = (Entry(LINEAR, (self.inputs, outputs)),) if spec.hidden else ()
        count = sum(column.bucket_count for column in spec.columns)
        buckets = (Entry(BUCKETS, (count, outputs)),) if count else ()
        self.layout = Layout(buckets + linear + entries, spec.facts())
        self.input_weights = [entry.name for entry in (*linear, entries[0])]
        self.output_weights = [entry.name for entry in (*buckets, *linear, *entries[-2:])]

    def initial(self, rng: np.random.Generator) -> Vector:
        """He weights for the hidden layers, and outputs near zero: (d,) float32.

        Layers are drawn from the last to the first, so all specs share all but the first.
        """
        vector = np.zeros(self.layout.size, np.float32)
        for name, view in reversed(self.layout.views(vector).items()):
            if view.ndim == 2 and self.spec.hidden and name not in (LINEAR, BUCKETS):
                is_output = name in self.output_weights
                deviation = _OUTPUT_DEVIATION if is_output else math.sqrt(2 / len(view))
                if name in self.input_weights:
                    deviation *= _FIRST_LAYER_GAIN
                view[:] = rng.normal(0, deviation, view.shape)
        return vector

    def predict(self, weights: Vector, encoder: Encoder, rows: NDArray[np.intp]) -> Sum:
        """For (n,) rows: (n, classes) probabilities, or (n,) the label in its own unit."""
        views = self.layout.views(weights)
        outputs = np.empty((len(rows), self._mlp.widths[-1]))
        for at in chunks(len(rows), max(_INPUTS_AT_ONCE // self.inputs, 1)):
            x = encoder.encode(rows[at])
            outputs[at] = self._activations(views, x, encoder.buckets[rows[at]])[-1]
        return self._predictions(outputs)

    def apply(self, weights: Vector, inputs: Floats, buckets: Buckets) -> Sum:
        """As `predict`, for rows that are encoded already: (n, inputs)."""
        outputs = self._activations(self.layout.views(weights), inputs, buckets)[-1]
        return self._predictions(outputs.astype(float))

    def _predictions(self, outputs: Sum) -> Sum:
        label = self.spec.label
        if isinstance(label, NumberLabel):
            return np.clip(outputs[:, 0] * label.deviation + label.mean, *label.bounds)
        if outputs.shape[1] == 1:
            outputs = np.c_[np.zeros(len(outputs)), outputs][:, : len(label.classes)]
        odds = np.exp(outputs - outputs.max(axis=1, keepdims=True))
        return np.asarray(odds / odds.sum(axis=1, keepdims=True))

    def gradient(
        self,
        weights: Views,
        x: Floats,
        buckets: Buckets,
        y: Targets,
        out: Views,
        teacher: Teacher | None = None,
    ) -> float:
        """Write the gradient of a batch's mean loss into all of `out`, and return that loss."""
        *values, error = self._activations(weights, x, buckets)
        loss = self._loss(error, y)
        if teacher is not None:
            scores = self._activations(self.layout.views(teacher.weights), x, buckets)[-1]
            if error.shape[1] == 1:  # a single logit stands for the second of two classes
                scores = np.c_[np.zeros_like(scores), scores]
            more = np.zeros_like(scores)
            distil(more, y.astype(np.int64), scores, teacher.classes)
            error += more[:, -error.shape[1] :]
        if buckets.size:
            out[BUCKETS].fill(0)
            np.add.at(out[BUCKETS], buckets, BUCKET_HEIGHT * error[:, None])
        if self.spec.hidden:
            np.matmul(x.T, error, out=out[LINEAR])
        self._mlp.backpropagate(weights, values, error, out)
        return loss

    def clipped_sum(self, weights: Views, x: Floats, y: Targets, clip: float) -> Sum:
        """As `MLP.clipped_sum`, of a model without hidden layers."""
        assert not self.spec.hidden
        outputs = self._mlp.activations(weights, x[:, None])[-1][:, 0]
        errors = self._errors(outputs, y).astype(float)
        inputs = np.c_[x, np.ones(len(x))]
        factors = clip_factors(np.sqrt((inputs**2).sum(1) * (errors**2).sum(1)), clip)
        errors[factors == 0] = 0
        return np.ravel(inputs.T @ (errors * factors[:, None]))

    def _activations(self, weights: Views, x: Floats, buckets: Buckets) -> list[Floats]:
        values = self._mlp.activations(weights, x)
        if self.spec.hidden:
            values[-1] += x @ weights[LINEAR]
        if buckets.size:
            values[-1] += BUCKET_HEIGHT * weights[BUCKETS][buckets].sum(axis=1)
        return values

    def _loss(self, outputs: Floats, y: Targets) -> float:
        """The mean loss; `outputs` (n, outputs) become its gradient."""
        if outputs.shape[1] > 1:
            return float(cross_entropy(outputs, y.astype(np.int64)))
        errors = self._errors(outputs, y)
        if self.spec.classes:
            losses = np.logaddexp(0, outputs[:, 0]) - y * outputs[:, 0]
        else:
            losses = np.square(errors) / 2
        np.divide(errors, len(y), out=outputs)
        return float(losses.sum()) / len(y)

    def _errors(self, outputs: Floats, y: Targets) -> Floats:
        """(n, outputs) the gradient of each row's own loss by its outputs."""
        if outputs.shape[1] > 1:
            errors = outputs.copy()
            cross_entropy(errors[:, None], y[:, None].astype(np.int64))
            return errors
        expected = 0.5 + 0.5 * np.tanh(outputs / 2) if self.spec.classes else outputs
        return np.asarray(expected - y[:, None], np.float32)
