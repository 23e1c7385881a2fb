"""The table of a site with `--roster`, under its pinned spec."""

from __future__ import annotations

import logging
from pathlib import Path

from threadpoolctl import threadpool_limits

from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError
from p2pfl.learning.data.data import fingerprints
from p2pfl.products.sums.rules.question import Plan, Question, Roster
from p2pfl.products.tables.model import holdout
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.reading.description import describe, outline
from p2pfl.products.tables.spec.spec_file import read_spec
from p2pfl.products.tables.sums.cautions import outside_sentences
from p2pfl.products.tables.sums.planner import plan
from p2pfl.products.tables.task import resuming
from p2pfl.products.tables.task.task import check_options
from p2pfl.storage.budget_file import BudgetFile
from p2pfl.support.text import one_line

log = logging.getLogger(__name__)

_WARNINGS_MAX = 20


class RosterRows:
    """Reads the table that a configuration names as its task.

    Args:
        state_dir: has the options of the last start.

    Attributes:
        options: of the table, with those.
        recipe: what the next start takes over.
        label: of their privacy budget, unless the user gives one.
        spec, spec_json: all sites need the same.
        hashes: of the rows as they were read last.

    Raises:
        ConfigError: the table, the spec or an option cannot be used.
    """

    def __init__(self, config: DeviceConfig, state_dir: Path) -> None:
        self.options = resuming.with_earlier_options(config.table, state_dir)
        if self.options.spec is None:
            raise ConfigError(
                "--roster needs a pinned spec, or the sites would agree on one from their "
                "statistics; write one with `p2pfl spec`, and give every site --spec FILE"
            )
        spec = read_spec(Path(self.options.spec).expanduser())
        check_options(config.model_copy(update={"table": self.options}), spec)
        threadpool_limits(config.threads, user_api="blas")
        self._site = Site(
            Path(config.task).expanduser(),
            resuming.with_cache(self.options, state_dir),
            name=config.name,
            pinned=spec,
            is_private=config.privacy.is_on,
            earlier=resuming.earlier_split(state_dir),
        )
        examples = self._site.examples(spec)  # so that no question is the first to find a misfit
        self._prints = fingerprints((examples.hashes[:, None], examples.targets))
        if config.privacy.is_on and config.privacy.delta * self._site.table.rows >= 1:
            raise ConfigError(
                f"privacy.delta is {config.privacy.delta:g}, must be below 1 / "
                f"{self._site.table.rows:,} rows: it would allow a row to be published whole"
            )
        for warning in self._site.table.warnings:
            log.warning("%s", warning)
        self.spec = spec
        self._told: set[str] = set()
        self._warn_of_ranges()
        self.recipe = resuming.recipe(self.options, self._site, config.task)
        self.label = self._site.table.source
        self.spec_json = spec.model_dump_json()
        self.hashes = holdout.row_hashes(self._site.table, with_label=True)

    def plan(self, question: Question, roster: Roster, study: str = "") -> Plan:
        """The `Planner` of these rows; `study` is the digest that the result is to name."""
        return plan(question, self._site, roster, study)

    def refresh(self) -> bool:
        """Read the file again if it has changed; False if it has not.

        Raises:
            TaskError: it cannot be used; the previous rows stay.
        """
        if not (news := self._site.refresh()):
            return False
        log.info("%s", news)
        self._warn_of_ranges()
        self.hashes = holdout.row_hashes(self._site.table, with_label=True)
        return True

    def recognise(self, budget: BudgetFile) -> None:
        """Keep the rows from a second budget under another name; see `BudgetFile.recognise`."""
        budget.recognise(self._prints, None)

    def describe(self, *, verbose: bool) -> list[str]:
        """How the table was read."""
        return (describe if verbose else outline)(self._site.table)

    def _warn_of_ranges(self) -> None:
        table = self._site.table
        sentences = [text for _, text in outside_sentences(table, self.spec)]
        for text in [one for one in sentences if one not in self._told][:_WARNINGS_MAX]:
            log.warning("%s", one_line(f"{table.source}: {text}"))
        self._told = set(sentences)
