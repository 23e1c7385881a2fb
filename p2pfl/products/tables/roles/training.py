"""The roles of devices whose model follows a spec that the sites agree on."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from blake3 import blake3

from p2pfl.build.next_run import DataMark
from p2pfl.build.role import Job, Role
from p2pfl.config import DeviceConfig
from p2pfl.learning.partition import Shard
from p2pfl.learning.task import Task
from p2pfl.node import Node
from p2pfl.ports import Learner
from p2pfl.products.tables.analytics.analyst import Analyst
from p2pfl.products.tables.columns.table import Table
from p2pfl.products.tables.model.holdout import row_hashes
from p2pfl.products.tables.task import resuming
from p2pfl.products.tables.task.scaled_task import ScaledTask
from p2pfl.products.tables.task.task import TableTask
from p2pfl.storage.budget_file import BudgetFile
from p2pfl.storage.documents_file import load_documents

log = logging.getLogger(__name__)


class TableRole(Role):
    """A device that trains on a table or a folder, and scores and checks it beside its node.

    Args:
        seed: of the order of rows.
        path: the state directory, which has the options and the split of the last start.

    Raises:
        ConfigError: the table or an option cannot be used.
    """

    def __init__(self, config: DeviceConfig, seed: int, path: Path) -> None:
        found = resuming.last_checkpoint(path)
        options = resuming.with_earlier_options(config.table, path, config.task)
        split = resuming.earlier_split(path)
        memory = resuming.earlier_memory(path)
        cached = resuming.with_cache(options, path)
        self.table = table = TableTask(
            config.model_copy(update={"table": cached}), seed, found, split, memory
        )
        recipe = resuming.recipe(options, table.site, config.task)
        label = table.site.table.source
        super().__init__(table.config, table.first_learner, recipe, label, table.follower)
        self._analyst = Analyst(table, table.config)
        _warn_of_told_rows(config, "a table or a folder tells it, even with --no-share-stats")

    def spend(self, budget: BudgetFile) -> None:
        """Pay for the noised histograms of the columns."""
        self._analyst.release(budget)

    def services(self, node: Node, path: Path) -> dict[str, Job]:
        """Return the job that scores the model and compares this site with the others."""
        self.table.site.remember_in(path)  # only now is it certain that the node will train
        self._analyst.guard(node)
        return {"analytics": partial(self._analyst.run, node, path)}

    def data_mark(self, learner: Learner) -> DataMark:
        """Return the mark of the table as it was read last."""
        return mark_of(self.table.site.table)

    def headline(self, status: Mapping[str, Any]) -> str:
        """Return nothing, since the size of the model changes as sites join."""
        return ""

    def banner_lines(self, readers: str, *, verbose: bool) -> dict[str, str]:
        """Return the lines that say what was read and what is published."""
        return self.table.banner_lines(readers, verbose=verbose)

    def news(self) -> list[str]:
        """Return the new comparisons with the other sites."""
        return self._analyst.news()


class ScaledRole(Role):
    """A device whose task has `swarm_scaling`, and so publishes statistics of its inputs."""

    def __init__(
        self, config: DeviceConfig, task: Task, shard: Shard | None, seed: int, path: Path
    ) -> None:
        found = resuming.last_checkpoint(path)
        self._task = scaled = ScaledTask(task, shard, config, seed, found, load_documents(path))
        super().__init__(config, scaled.first_learner, follower=scaled.follower)
        _warn_of_told_rows(config, "swarm_scaling tells it, so scale by constants to withhold it")

    def data_mark(self, learner: Learner) -> DataMark:
        """Return the mark of the unscaled data at the start; the scaling follows other sites."""
        return DataMark(self._task.summary.rows, self._task.data_digest)

    def banner_lines(self, readers: str, *, verbose: bool) -> dict[str, str]:
        """Return the line that says what is published."""
        return self._task.banner_lines(readers, verbose=verbose)


def mark_of(table: Table) -> DataMark:
    """Return the mark of a table's used columns and its label, whatever the order of rows."""
    hashes = np.sort(row_hashes(table, with_label=True))
    return DataMark(table.rows, blake3(hashes.astype("<u8").tobytes()).hexdigest())


def _warn_of_told_rows(config: DeviceConfig, why: str) -> None:
    """Equal weighting withholds the rows of other tasks. A study's screen has said what leaves."""
    if config.train.weighting == "equal" and not (config.privacy.is_on or config.study):
        log.warning(
            'members learn the number of rows here in spite of train.weighting = "equal": %s', why
        )
