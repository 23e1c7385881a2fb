"""The learners of a simulated swarm on tables.

All nodes have one spec from the start; agreeing on it is not simulated. The common test set is
made of all sites' held-out rows.
"""

from __future__ import annotations

import shutil
import weakref
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import numpy as np

from p2pfl.config import TableConfig
from p2pfl.config.device import MEDIA_KEYS
from p2pfl.core.parameters import Vector
from p2pfl.errors import LearnerError
from p2pfl.learning.comparison.paired import Difference
from p2pfl.learning.private.private import Mechanism
from p2pfl.ports import Evaluation, Update
from p2pfl.products.tables.analytics.alone import STEPS_MIN, Alone
from p2pfl.products.tables.analytics.comparison import main_name, scores_text
from p2pfl.products.tables.model import scores
from p2pfl.products.tables.model.learner import TableLearner
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.scenarios.files import node_tables
from p2pfl.products.tables.spec.spec import ClassLabel, Spec
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.spec.scenario import SWARM

_TEST_ROWS = 4000
_ALONE_STEPS_MAX = 10_000
_POOLED = -1
"""The index of the learner that has all rows."""
_COMPARED = 16
"""Nodes whose own scores are noted."""


class TableLearners:
    """Reads each node's table, creates its learner, and evaluates models.

    Attributes:
        scenario: as given.
        steps: that each node has taken, by index.
        layout: of the model.
        dealer: has matched the tables to the nodes.

    Raises:
        ConfigError: a table cannot be used.
    """

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.gains: dict[int, list[Difference]] = {}
        is_private = scenario.node.privacy.is_on
        folder = mkdtemp()  # `pooled` needs its images and embeddings
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        tables = node_tables(scenario, Path(folder))
        spec = tables.spec()
        self._spec = spec.for_privacy() if is_private else spec
        self._sites = {
            index: Site(file, tables.config, pinned=self._spec, is_private=is_private)
            for index, file in tables.files.items()
        }
        if not spec.backbones:
            shutil.rmtree(folder, ignore_errors=True)
        media = tables.config.model_dump(include=set(MEDIA_KEYS) - {"image_folder"})
        self._pooled_config = TableConfig(holdout=0, **media)
        self.steps = Counter[int]()
        self._titles = tables.titles
        self.dealer = tables.dealer
        self._network = Network(self._spec)
        self.layout = self._network.layout
        self._examples = {at: site.examples(self._spec) for at, site in self._sites.items()}
        held_out = sum(len(one.held_out) for one in self._examples.values())
        self._stride = -(-held_out // _TEST_ROWS) or 1

    def create(self, index: int, seed: int, mechanism: Mechanism | None = None) -> TableLearner:
        """The learner of a node that has a table."""
        return _SimulatedLearner(self, index, self._sites[index], self._spec, seed, mechanism)

    def pooled(self, indices: Sequence[int], seed: int) -> TableLearner:
        """A learner with the training rows of all these nodes."""
        spec = self._spec
        if isinstance(spec.label, ClassLabel):  # the sites have applied `negative` already
            spec = spec.model_copy(update={"label": spec.label.model_copy(update={"negative": ()})})
        columns: dict[str, list[Any]] = {name: [] for name in (spec.label.name, *spec.kinds)}
        for index in indices:
            examples = self._examples[index]
            table = examples.table.take(examples.train)
            found = [table.label, *map(table.features.get, spec.features)]
            for cells, column in zip(columns.values(), found, strict=True):
                cells += [None] * table.rows if column is None else column.cells()
        site = Site(columns, self._pooled_config, pinned=spec)
        return _SimulatedLearner(self, _POOLED, site, spec, seed, None)

    def evaluate(self, weights: Vector) -> Evaluation:
        """Score (d,) weights on the common test set."""
        truth = []
        predicted = []
        every = slice(None, None, self._stride)
        with np.errstate(all="ignore"):
            for one in self._examples.values():
                truth.append(one.truth[every])
                predicted.append(self._network.predict(weights, one.encoder, one.held_out[every]))
            return scores.evaluate(np.concatenate(truth), np.concatenate(predicted))

    def notes(self, models: Mapping[int, Vector]) -> list[str]:
        """With `measure.alone`, the scores of these nodes' models beside their sites' own."""
        models = dict([one for one in models.items() if one[0] in self._sites][:_COMPARED])
        notes: list[str] = []
        if not any(len(one.held_out) for one in self._examples.values()):
            return notes
        if self.scenario.measure.alone:
            notes += [self._at_home(at, model) for at, model in models.items()]
        if self.scenario.node.privacy.is_on and self.scenario.task.table.spec is None:
            notes.append("the spec was fitted to the rows and taken as public; see task.table.spec")
        return notes

    def _at_home(self, index: int, model: Vector) -> str:
        alone = Alone(self.create(index, seed=0))
        try:
            alone.train(
                min(max(self.steps[index], STEPS_MIN), alone.steps_enough, _ALONE_STEPS_MAX)
            )
            found = alone.score(model)
        except LearnerError:
            found = None
        if found and found.alone and found.alone.main is not None and found.swarm.main is not None:
            pair = found.alone.main, found.swarm.main
            self.gains[index] = [Difference(main_name(found), *pair, found.margin)]
        text = "a model has diverged" if found is None else scores_text(found)
        return f"{self.scenario.names[index]} ({self._titles[index]}): {text}"


class _SimulatedLearner(TableLearner):
    """Is scored on the common test set, and never reads its file again."""

    def __init__(
        self,
        swarm: TableLearners,
        index: int,
        site: Site,
        spec: Spec,
        seed: int,
        mechanism: Mechanism | None,
    ) -> None:
        scenario = swarm.scenario
        super().__init__(
            site,
            spec,
            swarm=f"{SWARM} {scenario.seed}",
            seed=seed,
            mechanism=mechanism,
            learning_rate=scenario.task.learning_rate,
            batch_size=scenario.task.batch_size,
        )
        self.reload_every_s = None
        self._learners = swarm
        self._index = index

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        self._learners.steps[self._index] += steps
        return super().step(weights, steps, momentum)

    def evaluate(self, weights: Vector) -> Evaluation:
        return self._learners.evaluate(weights)
