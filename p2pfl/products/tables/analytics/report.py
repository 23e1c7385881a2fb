"""The one report that `p2pfl stats`, its JSON and the page's Data view show."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from typing import Literal

from p2pfl.core.replication.documents import Document
from p2pfl.learning.comparison.paired import Verdict
from p2pfl.products.tables.analytics.checks import DataWarning, columns_by_key, find_warnings
from p2pfl.products.tables.analytics.classes import differing_classes
from p2pfl.products.tables.analytics.columns import ColumnReport, column_report
from p2pfl.products.tables.analytics.comparison import verdict, verdict_text
from p2pfl.products.tables.analytics.findings import Scores
from p2pfl.products.tables.analytics.left_out import left_out_columns
from p2pfl.products.tables.analytics.sites import KnownSite, SiteReader
from p2pfl.products.tables.spec.published import TASK_LABEL
from p2pfl.report.figures import LEFT_OUT_MAX
from p2pfl.support.records import CELL_ROWS, Record

FIGURES_MAX = 20_000
"""Columns times sites; further columns are checked, but not listed."""
WARNINGS_MAX = 200


class SiteReport(Record):
    """One site.

    Attributes:
        rows: None if it does not tell; with noise, only its training rows.
        epsilon, noise: of noised statistics; see `findings.Noised`.
        is_live: whether it is a live member now; None in a report from a state directory.
    """

    name: str
    node: str
    rows: int | None
    statistics: Literal["exact", "noised", "withheld"]
    epsilon: float | None = None
    noise: float | None = None
    is_live: bool | None = None


class ScoreReport(Scores):
    """One site's scores, and what they mean."""

    site: str
    verdict: Verdict
    text: str


class Report(Record):
    """What a node knows of all sites' tables.

    Attributes:
        rows: of the sites that tell them and train together.
        scores: the swarm's worst site first; sites with too few rows last.
        label: None if no site has published figures of it.
        notes: what a reader must know to read the figures.
    """

    format: Literal[1] = 1
    swarm: str
    rows: int
    sites: tuple[SiteReport, ...]
    warnings: tuple[DataWarning, ...]
    scores: tuple[ScoreReport, ...]
    label: ColumnReport | None
    columns: tuple[ColumnReport, ...]
    notes: tuple[str, ...]


def reporter(swarm: str) -> Callable[[Collection[Document], Collection[str]], bytes]:
    """Return a function from documents and live members to JSON; it parses a document once."""
    read = SiteReader().read
    return lambda held, live: make_report(swarm, read(held), live).model_dump_json().encode()


def make_report(
    swarm: str, sites: Sequence[KnownSite], live: Collection[str] | None = None
) -> Report:
    """Merge and check what the sites have published; `live` has the ids of the live members."""
    together = [site for site in sites if not site.apart]
    summaries = list(columns_by_key(together).values())
    listed = FIGURES_MAX // max(len(together), 1)
    columns = [column_report(column) for column in summaries[:listed]]
    warnings = find_warnings(sites)
    notes = [*left_out_sentences(together), *filter(None, [differing_classes(together)])]
    notes += _notes(sites)
    if len(summaries) > listed:
        notes.append(f"{len(summaries) - listed:,} more columns are checked, but not listed.")
    if len(warnings) > WARNINGS_MAX:
        notes.append(f"{len(warnings) - WARNINGS_MAX:,} more warnings are not listed.")
    return Report(
        swarm=swarm,
        rows=sum(site.rows for site in together),
        sites=tuple(_site_report(site, live) for site in sites),
        warnings=tuple(warnings[:WARNINGS_MAX]),
        scores=worst_first(together),
        label=columns[0] if columns and columns[0].name != TASK_LABEL else None,
        columns=tuple(columns[1:]),
        notes=tuple(notes),
    )


def left_out_sentences(sites: Sequence[KnownSite]) -> list[str]:
    """At most 20 sentences that say which columns are left out, by which sites and why."""
    sentences = [f"{column.fact}." for column in left_out_columns(sites)]
    if len(sentences) > LEFT_OUT_MAX:
        rest = len(sentences) - LEFT_OUT_MAX + 1
        sentences[-rest:] = [f"{rest:,} more columns are left out."]
    return sentences


def worst_first(sites: Sequence[KnownSite]) -> tuple[ScoreReport, ...]:
    """The scores of the sites that have published some."""
    found = [
        ScoreReport(
            **dict(scores), site=site.name, verdict=verdict(scores), text=verdict_text(scores)
        )
        for site in sites
        if (scores := site.findings.scores) is not None
    ]
    return tuple(sorted(found, key=lambda s: math.inf if s.swarm.main is None else s.swarm.main))


def _site_report(site: KnownSite, live: Collection[str] | None) -> SiteReport:
    noised = site.findings.noised
    return SiteReport(
        name=site.name,
        node=site.node,
        rows=site.rows or None,
        statistics="noised" if noised else "exact" if site.is_exact else "withheld",
        epsilon=noised.epsilon if noised else None,
        noise=noised.noise if noised else None,
        is_live=None if live is None else site.node in live,
    )


def _notes(sites: Sequence[KnownSite]) -> list[str]:
    notes = [
        "Each site reports its own figures, unverified. Quantiles and histograms are estimates."
    ]
    if any(site.is_exact for site in sites):
        notes.append(
            f"Exact statistics leave out groups of fewer than {CELL_ROWS} rows. That is no privacy "
            "guarantee; --epsilon gives one."
        )
    if any(site.findings.noised for site in sites):
        notes.append(
            "Noised statistics cover a site's training rows at its first start, within the spec's "
            "ranges. They count overall, and are not checked for mistakes."
        )
    return notes
