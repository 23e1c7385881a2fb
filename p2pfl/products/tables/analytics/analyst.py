"""Runs beside the node of a table: scores the swarm at home, watches the data, and publishes.

What leaves the site is decided in `Analyst.published`; a receipt, if the site shares statistics,
also gets `gain` and `warnings`. The rest stays in the terminal and in the state directory. Scoring
slows down from every few seconds to twice a minute.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from threading import Lock

from p2pfl.config import DeviceConfig
from p2pfl.config.device import MEDIA_KEYS
from p2pfl.core.replication.documents import Document
from p2pfl.errors import LearnerError, TaskError
from p2pfl.learning.comparison.paired import Verdict
from p2pfl.node import Node
from p2pfl.products.tables.analytics.alone import STEPS_MIN, Alone
from p2pfl.products.tables.analytics.checks import find_warnings
from p2pfl.products.tables.analytics.classes import differing_classes
from p2pfl.products.tables.analytics.comparison import Predictions, compare, verdict, verdict_text
from p2pfl.products.tables.analytics.contradictions import Contradictions
from p2pfl.products.tables.analytics.drift import DriftWatch
from p2pfl.products.tables.analytics.findings import Findings, Noised, Profile
from p2pfl.products.tables.analytics.label_profile import label_profile
from p2pfl.products.tables.analytics.noised import release_once
from p2pfl.products.tables.analytics.own_findings import Saved, load_own, save_own, with_own
from p2pfl.products.tables.analytics.report import left_out_sentences
from p2pfl.products.tables.analytics.sites import SiteReader
from p2pfl.products.tables.model.learner import TableLearner
from p2pfl.products.tables.model.site import Examples
from p2pfl.products.tables.spec.published import FINDINGS
from p2pfl.products.tables.spec.summary import Summary, summarize
from p2pfl.products.tables.task.task import TableTask
from p2pfl.report.figures import Gain
from p2pfl.storage.budget_file import BudgetFile

log = logging.getLogger(__name__)

_POLL_S = 1.0
_PAUSE_MAX_S = 25.0
_PAUSE_PER_UPTIME = 0.2
_PAUSE_PER_REVIEW = 20.0
"""Checking many wide tables takes a twentieth of a core at most."""
_NODE_STEPS_PER_STEP = 5
"""After `STEPS_MIN`, the model alone takes a step for so many of the node, until it has enough."""
_BLOCK_STEPS = 250
_WARNINGS_MAX = 20


class Analyst:
    """The analytics of one site; it outlives the nodes that a new spec replaces.

    Args:
        task: the site's table.
        config: of its node.
    """

    def __init__(self, task: TableTask, config: DeviceConfig) -> None:
        self._task = task
        self._config = config
        self._own = Findings(site=config.name)
        self._noised: Noised | None = None
        self._alone: Alone | None = None
        self._training_alone = Lock()  # the examiner's thread may need that model first
        self._compared: tuple[Examples, Predictions | None] | None = None
        self.warnings: Sequence[str] | None = None
        self.left_out: Sequence[str] = ()
        self._examined: Summary | None = None
        self._reader = SiteReader()
        self._contradictions = Contradictions()
        self._warned: set[tuple[str, str]] = set()
        self._news: dict[str, str] = {}
        self._told: dict[str, str] = {}
        self._verdict: Verdict | None = None

    def release(self, budget: BudgetFile) -> None:
        """Pay for a private site's statistics, unless that is done; before the node runs."""
        learner = self._task.latest
        if learner.mechanism is not None and self._config.table.share_stats:
            self._noised = release_once(budget, learner.mechanism, learner.spec, learner.examples)

    def published(self) -> Findings:
        """What the other members get to see."""
        config = self._config
        if not config.table.share_stats:
            return Findings(site=config.name)
        if not config.privacy.is_on:
            return self._own
        scores = self._own.scores if config.privacy.test == "public" else None
        if scores is not None:  # the model alone has learnt the training rows without noise
            scores = scores.model_copy(update=dict.fromkeys(("alone", "gain", "margin")))
        return Findings(site=config.name, scores=scores, noised=self._noised)

    def news(self) -> list[str]:
        """Lines for the site's own terminal that have changed since the last call."""
        news = dict(self._news)
        lines = [line for topic, line in news.items() if self._told.get(topic) != line]
        self._told = news
        return lines

    def gain(self, examples: Examples, predicted: Predictions) -> Gain | None:
        """See `examiner.Analytics`; blocks until the model alone can be compared."""
        learner = self._task.latest
        # a change of a few rows that the examiner does not follow must not show in the model alone
        if examples is learner.examples or not (self._compared and self._compared[0] is examples):
            self._compared = examples, None
            with suppress(TaskError, LearnerError):
                self._compared = examples, self._train_alone(learner, STEPS_MIN).predict(examples)
        alone = self._compared[1]
        if alone is None or alone.shape != predicted.shape:
            return None
        scores = compare(examples.truth, predicted, alone, learner.spec.classes, examples.tested)
        if scores.alone is None or scores.margin is None:
            return None
        return Gain(together=scores.swarm.main, alone=scores.alone.main, margin=scores.margin)

    def guard(self, node: Node) -> None:
        """Keep a node from mixing with sites whose label contradicts; before it runs."""
        if self._config.fault_model == "crash":  # else a liar could cut an honest site off
            node.rpc.settings.objection = self._contradictions.objection(node.id, node.clock)

    async def run(self, node: Node, state_dir: Path) -> None:
        """Work for one node until cancelled."""
        learner = self._task.latest
        learner.examiner.analytics = self
        saved = load_own(state_dir)
        if saved is not None and saved.layout == learner.layout.digest:
            self._update(scores=saved.findings.scores)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_publishing(node, learner, state_dir), name="findings")
            tasks.create_task(self._keep_scoring(node, learner), name="scores")
            tasks.create_task(self._keep_reviewing(node), name="review")

    async def _keep_publishing(self, node: Node, learner: TableLearner, state_dir: Path) -> None:
        drift = DriftWatch(state_dir)
        self._examined = None
        examples = None
        saved = None
        while True:
            if learner.examples is not examples:  # first, since peers wait for the profile
                examples = learner.examples
                self._update(profile=await asyncio.to_thread(self._examine, learner, drift))
            node.documents.store.publish(FINDINGS, self.published().pack(), node.clock())
            self._update(drifts=drift.drifts(time.time()))
            if self._own != saved:
                saved = self._own
                await asyncio.to_thread(self._save, state_dir, node)
            else:
                await asyncio.sleep(_POLL_S)

    async def _keep_scoring(self, node: Node, learner: TableLearner) -> None:
        began = node.clock()
        mixes = 0
        while True:
            await asyncio.sleep(_POLL_S)
            if node.state.mixes == mixes:
                continue  # without exchanges the node's model is not the swarm's
            mixes = node.state.mixes
            await self._score(node, learner)
            await asyncio.sleep(min(_PAUSE_PER_UPTIME * (node.clock() - began), _PAUSE_MAX_S))

    async def _keep_reviewing(self, node: Node) -> None:
        store = node.documents.store
        reviewed = None
        while True:
            await asyncio.sleep(_POLL_S)
            synced = node.documents.synced
            if reviewed != (store.changes, self._own, synced):
                reviewed = store.changes, self._own, synced
                documents = node.documents_of_run()
                took_s = await asyncio.to_thread(self._review, node.id, documents, synced)
                await asyncio.sleep(_PAUSE_PER_REVIEW * took_s)

    def _update(self, **findings: object) -> None:
        self._own = self._own.model_copy(update=findings)

    def _save(self, state_dir: Path, node: Node) -> None:
        saved = Saved(
            node=node.id,
            layout=node.layout.digest,
            findings=self._own,
            is_published=self.published() == self._own,
        )
        save_own(state_dir, saved)

    def _examine(self, learner: TableLearner, drift: DriftWatch) -> Profile:
        """Test for drift, and return the label's profile.

        Both follow the summary, so that two publications never differ by only a few rows.
        """
        site = learner.site
        if site.summary is self._examined:
            return self._own.profile
        self._examined = site.summary
        examples = learner.examples
        reading = site.config.model_dump_json(
            exclude={"share_stats", "holdout", "group", "not_missing", "subgroup", *MEDIA_KEYS}
            | {"layout"}
        )
        reading += "".join(site.config.not_missing)
        reading += learner.spec.label.model_dump_json(include={"kind", "negative"})
        # the swarm's spec may see other kinds or classes in the file than the site does
        summary = site.summary if examples.table is site.table else summarize(examples.table)
        drift.update(examples.table, examples.hashes, summary, reading, time.time())
        return label_profile(examples, learner.spec.classes)

    async def _score(self, node: Node, learner: TableLearner) -> None:
        try:
            alone = await asyncio.to_thread(self._train_alone, learner, 0)
            wanted = max(node.state.own_steps // _NODE_STEPS_PER_STEP, STEPS_MIN)
            missing = min(wanted, alone.steps_enough) - alone.steps
            for _ in range(math.ceil(min(missing, STEPS_MIN) / _BLOCK_STEPS)):
                steps = alone.steps + _BLOCK_STEPS
                alone = await asyncio.to_thread(self._train_alone, learner, steps)
            weights = node.result(sealed=False).weights.copy()
            scores = await asyncio.to_thread(alone.score, weights, is_interim=True)
        except (TaskError, LearnerError) as error:
            self._warn("alone", "", f"the swarm cannot be compared with training alone: {error}")
            return
        if scores is not None:
            self._update(scores=scores)
            if verdict(scores) != self._verdict:  # its figures waver, and `p2pfl stats` has them
                self._verdict = verdict(scores)
                self._news["home"] = f"together or alone, so far: {verdict_text(scores)}"

    def _train_alone(self, learner: TableLearner, steps: int) -> Alone:
        """The model of the learner's present rows, after so many steps or enough; blocks."""
        with self._training_alone:
            if self._alone is None or self._alone.examples is not learner.examples:
                self._alone = Alone(learner, self._alone)
            while self._alone.steps < min(steps, self._alone.steps_enough):
                self._alone.train(_BLOCK_STEPS)
            return self._alone

    def _review(self, me: str, documents: list[Document], synced: set[str]) -> float:
        """Warn of the mistakes that concern this site and rank all; return the CPU seconds."""
        began = time.thread_time()
        published = self._reader.read(documents)
        sites = with_own(published, me, self._own)
        # peers see with whom a site mixes, so with privacy its own rows must not decide that
        if self._config.fault_model == "crash":
            self._contradictions.review(published if self._config.privacy.is_on else sites, synced)
        name = next((site.name for site in sites if site.node == me), "")
        warnings = find_warnings(sites)
        self.warnings = [warning.text for warning in warnings if warning.site == name]
        for warning in warnings:
            # of two sites that differ, either may be the wrong one
            may_be_ours = len(sites) == 2 and warning.kind in ("units", "coding", "label-coding")
            concerns_all = warning.kind in ("label-inverted", "left-out")
            is_relevant = warning.site == name or may_be_ours or concerns_all
            if is_relevant and warning.kind != "apart":  # the agreement on a spec tells that
                self._warn(warning.kind, f"{warning.site} {warning.column}", str(warning))
        self.left_out = left_out_sentences(sites)
        if line := differing_classes(site for site in sites if not site.apart):
            self._news["classes"] = line
        return time.thread_time() - began

    def _warn(self, kind: str, subject: str, text: str) -> None:
        if (kind, subject) in self._warned:
            return
        self._warned.add((kind, subject))
        count = sum(known == kind for known, _ in self._warned)
        if count <= _WARNINGS_MAX:
            more = " (`p2pfl stats` lists further ones)" if count == _WARNINGS_MAX else ""
            log.warning("%s%s", text, more)
