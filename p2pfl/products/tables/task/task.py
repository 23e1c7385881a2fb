"""A table as the task of a node: which spec it starts with, and its learner under each spec."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
from threadpoolctl import threadpool_limits

from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError
from p2pfl.learning.private.private import Mechanism
from p2pfl.ports import Checkpoint, Learner, StoredModel
from p2pfl.product_loader import is_folder
from p2pfl.products.tables.cells.identifiers import names_subject
from p2pfl.products.tables.columns.table import Dates, Numbers, Table, name_key
from p2pfl.products.tables.model.carry_over import carry_over
from p2pfl.products.tables.model.figures.subgroups import check_subgroups
from p2pfl.products.tables.model.learner import TableLearner
from p2pfl.products.tables.model.memory import RowMemory
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.model.split import Split
from p2pfl.products.tables.reading.description import describe, outline
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.spec.spec_file import read_spec, spec_of_model
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.products.tables.task.follower import SpecFollower
from p2pfl.products.tables.task.resuming import earlier_spec, stored_adoptions, stored_classes
from p2pfl.products.tables.task.second_look import SecondLook
from p2pfl.support import shell
from p2pfl.support.records import CELL_ROWS
from p2pfl.support.text import printable
from p2pfl.support.units import count_text

log = logging.getLogger(__name__)

_USELESS_BELOW = 50
"""A private site's images or texts of a class, times epsilon."""
_DOUBTFUL_BELOW = 3000
"""The same of all classes together."""


class TableTask:
    """Reads the table that a configuration names as its task.

    Args:
        config: of the node.
        seed: of the order of rows.
        found: the checkpoint, which may have the spec to go on with.
        split, memory: how the last start held out rows, and what it knew of them.

    Attributes:
        config: as given.
        follower: agrees on the spec with other sites.
        latest: the learner that was built last.

    Raises:
        ConfigError: the table, the spec or an option cannot be used.
    """

    latest: TableLearner

    def __init__(
        self,
        config: DeviceConfig,
        seed: int,
        found: StoredModel | None,
        split: Split | None = None,
        memory: RowMemory | None = None,
    ) -> None:
        self.config = config
        self._seed = seed
        # as for torch, in the whole process: BLAS threads that wait for a busy core stall training
        threadpool_limits(config.threads, user_api="blas")
        self._shares = config.table.share_stats and not config.privacy.is_on
        pinned = pinned_spec(config)
        check_options(config, pinned)
        self.site = Site(
            Path(config.task).expanduser(),
            config.table,
            name=config.name,
            pinned=pinned,
            is_private=config.privacy.is_on,
            earlier=split,
            memory=memory,
            classes=stored_classes(found),
            adopted=stored_adoptions(found),
        )
        self._second_look = SecondLook(self.site)
        check_subgroups(self.site.table, config.table.subgroup)
        if config.table.subgroup and not self._shares:
            log.warning("--subgroup has no effect: this site publishes no scores by subgroup")
        for warning in self.site.table.warnings:
            log.warning("%s", warning)
        if self._shares and pinned is None and (why := why_unscaled(self.site.table)):
            raise ConfigError(
                f"{why}. Give every site a --spec with ranges, or give --no-share-stats here if "
                "another site has enough"
            )
        resumed = None if pinned else earlier_spec(found, self.summary)
        spec = pinned or resumed
        self.follower = SpecFollower(
            self,
            spec or fit_spec([self.summary if self._shares else self.summary.withheld()]),
            is_pinned=pinned is not None,
            is_resumed=resumed is not None,
            shares=self._shares,
            outline=None if pinned else self.site.outline,
        )

    @property
    def summary(self) -> Summary:
        """Of the table as it is now."""
        return self.site.summary

    def first_learner(self, mechanism: Mechanism | None) -> Learner:
        """The learner with which the node starts.

        Raises:
            TaskError: the table does not fit the spec.
        """
        learner = self.learner(self.follower.spec, mechanism)
        if mechanism is not None and self.latest.spec.backbones:
            _warn_of_few_rows(self.latest, mechanism.budget.config.epsilon or 0)
        return learner

    def learner(self, spec: Spec, mechanism: Mechanism | None = None) -> Learner:
        """The learner for a spec.

        Raises:
            TaskError: the table does not fit it.
        """
        config = self.config
        self._second_look.follow(spec)
        learner = TableLearner(
            self.site,
            spec,
            swarm=config.swarm,
            seed=self._seed,
            mechanism=mechanism,
            learning_rate=config.learning_rate,
            batch_size=config.batch_size,
        )
        learner.summary = _describe_model(learner)
        _warn_of_unused(self.summary, spec)
        self.latest = learner
        return learner

    def convert(self, found: StoredModel, learner: Learner) -> Checkpoint | None:
        """Continue a model of the same label under the learner's spec."""
        spec = spec_of_model(found.about, found.path)
        if spec is None or name_key(spec.label.name) != name_key(self.latest.spec.label.name):
            return None
        initial = learner.initial()
        weights = carry_over(Network(spec), found.saved.weights, self.latest.network, initial)
        if weights is not None:
            return replace(found.saved, weights=weights, learner=learner.state())
        log.warning(
            "the new spec has other classes, columns or layers, so training starts anew; "
            "`p2pfl models %s` lists the previous model",
            found.path.parent,
        )
        return Checkpoint(initial, None, None, 0, 0, 0, learner=learner.state())

    def on_summaries(self, summaries: Sequence[Summary]) -> None:
        """Revise guesses and the weight decay by all sites, unless their claims are not trusted."""
        if self.config.fault_model == "crash":
            self._second_look.take(summaries)
            rows = sum(site.rows for site in summaries)
            self.latest.swarm_rows = max(self.latest.spec.rows, rows)

    def banner_lines(self, readers: str, *, verbose: bool = False) -> dict[str, str]:
        """What was read and what is published, by the name of its line in the node's banner."""
        table = self.site.table
        lines = self._exposure(readers)
        if verbose:
            return lines | {"table: ": "\n".join(describe(table)), "shares:": self._shared(readers)}
        lines |= {"table: ": "\n".join(outline(table)), "model: ": _purpose(self.latest.spec)}
        if self.config.privacy.is_on:
            return lines | {"shares:": self._shared(readers)}
        what = "statistics of columns" if self._shares else "names of columns, the number of rows"
        if self._shares and self.site.is_embedded:
            what = f"the mean embedding, {what}"
        if self.latest.spec.classes:
            what = f"class names, {what}"
        return lines | {"shares:": f"{what} and scores, without noise; --verbose lists all"}

    def _exposure(self, readers: str) -> dict[str, str]:
        """What others can learn of images and texts; with privacy the guarantee stands there."""
        if self.config.privacy.is_on or not self.site.is_embedded:
            return {}
        sent = "the weights and the mean" if self._shares else "the weights"
        return {
            "data:  ": f"no file, text or file name is sent, but {sent} can reveal embeddings "
            f"and words to {readers}; --epsilon 3 protects"
        }

    def _shared(self, readers: str) -> str:
        if self.config.privacy.is_on:
            spec = "the spec, without noise: epsilon does not cover figures in it from your rows"
            if not self.config.table.share_stats:
                return f"with {readers}: {spec}; no statistics"
            return (
                f"with {readers}: {spec}; a noised histogram of each column, paid from the budget "
                "once; --no-share-stats refuses"
            )
        if self._shares:
            more, unit = "", "people" if self.site.table.people.ids else "rows"
            if self.site.is_embedded:
                more = "the mean embedding, counts of broken files and copies, "
            return (
                f"with {readers}: the names of columns and classes, the number of rows, {more}"
                f"counts and means of groups of {CELL_ROWS} {unit} or more, the label's bounds, a "
                "sketch of each category with many levels, each column's correlation with the "
                "label, drift, scores alone and in the swarm, and the figures of `p2pfl report`. "
                "That is no privacy guarantee; --no-share-stats refuses"
            )
        if self.site.pinned is not None:
            return (
                f"with {readers}: the spec, the number of rows and the model's score; no statistics"
            )
        return (
            f"with {readers}: the names of columns and classes, the number of rows and the model's "
            "score; the model needs the statistics of one other site, or --spec"
        )


def pinned_spec(config: DeviceConfig) -> Spec | None:
    """The spec of `--spec`, as this node uses it.

    Raises:
        ConfigError: it cannot be read, or is needed and not given.
    """
    if config.table.spec is not None:
        spec = read_spec(Path(config.table.spec).expanduser())
        return spec.for_privacy() if config.privacy.is_on else spec
    fix = "write one with `p2pfl spec`, and give every site --spec FILE"
    if config.privacy.is_on:
        raise ConfigError(f"--epsilon needs a pinned spec, or statistics would reveal rows; {fix}")
    if config.fault_model == "byzantine":
        raise ConfigError(
            f"--fault-model byzantine needs a pinned spec, or a member could change it; {fix}"
        )
    return None


def check_options(config: DeviceConfig, pinned: Spec | None) -> None:
    """Raise `ConfigError` for options that a table, or its pinned spec, contradicts."""
    table = config.table
    if config.shard is not None:
        raise ConfigError("--shard does not split a table; give each node a file of its own")
    if pinned is None:
        if table.label is None and not is_folder(config.task):
            raise ConfigError(f"{config.task}: name the column to predict with --label COLUMN")
        return
    label = pinned.label
    if table.label is not None and name_key(table.label) != name_key(label.name):
        raise ConfigError(f"--label is '{table.label}', but {table.spec} predicts '{label.name}'")
    if table.negative and not pinned.negative:
        raise ConfigError(f"{table.spec} was written without --negative; write it again with that")


def _purpose(spec: Spec) -> str:
    classes = ", ".join(spec.classes) if len(spec.classes) <= 8 else f"{len(spec.classes)} classes"
    sources = [f"{one.name} (by {one.backbone.name})" for one in spec.columns if one.backbone]
    if others := len(spec.columns) - len(sources):
        sources.append(count_text(others, "other column" if sources else "column"))
    return f"predicts {spec.label.name} ({classes or 'a number'}) from {', '.join(sources)}"


def _warn_of_unused(own: Summary, spec: Spec) -> None:
    for key, column in own.features.items():
        if column.backbone and key not in spec.features:
            log.warning(
                "the swarm's model does not learn from '%s'; give the other sites --kind %s too",
                column.name,
                shell.quote(f"{column.name}={column.kind}"),
            )


def why_unscaled(table: Table) -> str:
    """Say that a table has too few people for the means that scale its numbers; else empty."""
    rows = np.arange(table.rows)
    has_numbers = any(
        isinstance(one, Numbers | Dates) for one in (table.label, *table.features.values())
    )
    if not (table.people.ids and has_numbers) or table.people.are_enough(rows):
        return ""
    grouping = {one.name for one in table.groups}
    guessed = (name for name in table.people.names if name not in grouping)
    option = next((f"{name}=category" for name in guessed if not names_subject(name)), "")
    unless = option and f"; if those are no people, give --kind {shell.quote(option)}"
    return printable(
        f"{table.source} has only {table.people.told(rows)}, and the statistics that scale its "
        f"numbers must cover {CELL_ROWS}{unless}"
    )


def _warn_of_few_rows(learner: TableLearner, epsilon: float) -> None:
    """For the terminal only, since it tells the count."""
    rows = learner.samples
    needed = math.ceil(_USELESS_BELOW * len(learner.spec.classes) / epsilon)
    if rows < needed:
        log.warning(
            "privacy: %s rows are too few to gain anything at epsilon %g: expect a worse model "
            "than this site's alone without noise; bring well over %s, or raise epsilon",
            *(f"{rows:,}", epsilon, f"{needed:,}"),
        )
    elif rows * epsilon < _DOUBTFUL_BELOW:
        log.warning(
            "privacy: %s rows may be too few to gain anything at epsilon %g: noise can take all "
            "that the other sites add; `p2pfl stats` on this node compares with training alone",
            *(f"{rows:,}", epsilon),
        )


def _describe_model(learner: TableLearner) -> str:
    spec = learner.spec
    model = f"linear plus MLP {'-'.join(map(str, spec.hidden))}" if spec.hidden else "additive"
    origin = "pinned" if learner.site.pinned else f"made from {spec.rows:,} rows"
    return (
        f"{_purpose(spec)}; {model}; spec {learner.layout.digest[:6]}, {origin}; "
        f"scored on {len(learner.examples.held_out):,} held-out rows"
    )
