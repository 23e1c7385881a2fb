"""A Python task with `swarm_scaling = True`: its sites agree on a spec, and use its scaling."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from p2pfl.config import DeviceConfig
from p2pfl.core.replication.documents import Document
from p2pfl.errors import ConfigError, TaskError
from p2pfl.learning.data.data import Data, Schema, digest_of
from p2pfl.learning.data.scaling import SCALING, Scaling, columns_of
from p2pfl.learning.partition import Shard
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.task.factory import build_learner
from p2pfl.learning.task.loading import own_part, read_data
from p2pfl.learning.task_type import Task
from p2pfl.ports import Checkpoint, Learner, StoredModel
from p2pfl.products.tables.columns.limits import COLUMNS_MAX
from p2pfl.products.tables.columns.table import Numbers, name_key
from p2pfl.products.tables.kinds.number import NumberSpec, NumberSummary
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.published import OFFER, TASK_LABEL, reader_of
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.spec.summary import Summary, summarize_columns
from p2pfl.products.tables.task.follower import SpecFollower
from p2pfl.support.records import CELL_ROWS


class ScaledTask:
    """Summarizes a task's training data once, at the start; see `follower.Participant`.

    Args:
        task, shard: what this node trains.
        config, seed, found: as those of `TableTask`.
        documents: that the node held at its last stop.

    Raises:
        ConfigError: the data are no table, or the node cannot take part in an agreement.
    """

    def __init__(
        self,
        task: Task,
        shard: Shard | None,
        config: DeviceConfig,
        seed: int,
        found: StoredModel | None,
        documents: Sequence[Document],
    ) -> None:
        if config.privacy.is_on or config.fault_model == "byzantine":
            raise ConfigError(
                f"{task.name}: swarm_scaling publishes statistics and trusts those of others, so "
                "it goes with neither --epsilon nor byzantine; scale by public constants instead"
            )
        self._task = task
        self._shard = shard
        self._config = config
        self._seed = seed
        train, schema = read_data(task, "train_data")
        train = own_part(task, train, shard)
        self.summary = _summarize(task, train, schema, config.name)
        self.data_digest = digest_of(train)
        resumed = self._resumed_spec(found, documents)
        spec = resumed or fit_spec([self.summary])
        self.follower = SpecFollower(self, spec, is_resumed=resumed is not None)

    def first_learner(self, mechanism: Mechanism | None) -> Learner:
        """The learner with which the node starts."""
        return self.learner(self.follower.spec)

    def learner(self, spec: Spec) -> Learner:
        """The task's learner with the scaling of a spec.

        Raises:
            TaskError: the spec is of other columns, or the task cannot be used.
        """
        scaling = self._scaling(spec)
        if scaling is None:
            raise TaskError(f"{self._task.name}: x has other columns at other sites")
        task = replace(self._task, scaling_in_use=scaling)
        config = self._config
        learner = build_learner(
            task, swarm=config.swarm, seed=self._seed, shard=self._shard, threads=config.threads
        )
        scaled = f"inputs scaled by the mean and deviation of {spec.rows:,} rows"
        learner.summary = f"{learner.summary}; {scaled}" if learner.summary else scaled
        return learner

    def convert(self, found: StoredModel, learner: Learner) -> Checkpoint | None:
        """Keep the weights if nothing but the scaling differs; training soon adapts them."""
        facts = {**learner.layout.facts, SCALING: found.about.get(SCALING, "")}
        is_same = replace(learner.layout, facts=facts).digest == found.about["layout"]
        return found.saved if is_same else None

    def on_summaries(self, summaries: Sequence[Summary]) -> None:
        """A task's own settings do not depend on the other sites."""

    def banner_lines(self, readers: str, *, verbose: bool = False) -> dict[str, str]:
        """What is published, by the name of its line in the node's banner."""
        return {
            "shares:": f"with {readers}, for swarm_scaling: the names of columns, and counts and "
            f"means of groups of {CELL_ROWS} rows or more, which is no privacy guarantee"
        }

    def _scaling(self, spec: Spec) -> Scaling | None:
        """In the order of the task's columns; None if the spec lacks one."""
        features = spec.features
        found = [features.get(key) for key in self.summary.features]
        columns = [column for column in found if isinstance(column, NumberSpec)]
        if len(columns) < len(found):
            return None
        return Scaling(tuple(c.mean for c in columns), tuple(c.deviation for c in columns))

    def _resumed_spec(
        self, found: StoredModel | None, documents: Sequence[Document]
    ) -> Spec | None:
        """The saved spec that gives the scaling of the checkpoint."""
        saved = Scaling.of_model(found.about) if found else None
        if saved is None:
            return None
        offers = reader_of(OFFER).read(documents).values()
        return next((offer.spec for offer in offers if self._scaling(offer.spec) == saved), None)


def _summarize(task: Task, train: Data, schema: Schema, site: str) -> Summary:
    x = columns_of(train, f"{task.name}: train_data()")
    if x.shape[1] > COLUMNS_MAX:
        raise TaskError(f"{task.name}: swarm_scaling takes at most {COLUMNS_MAX:,} columns")
    names: Sequence[str] = schema.columns
    if len(set(map(name_key, names))) != x.shape[1]:
        names = [f"x{place}" for place in range(x.shape[1])]
    values = x.T.astype(np.float64)
    columns = summarize_columns([Numbers(*column) for column in zip(names, values, strict=True)])
    label = NumberSummary(kind="number", name=TASK_LABEL)
    return Summary(site=site, rows=len(x), label=label, columns=columns)
