"""Joins the documents of each site, and gives every site a name of its own."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from p2pfl.core.replication.documents import Document
from p2pfl.core.replication.kinds import DocumentKind
from p2pfl.products.tables.analytics.findings import Findings
from p2pfl.products.tables.columns.table import level_key, name_key
from p2pfl.products.tables.kinds.category import CategorySummary
from p2pfl.products.tables.kinds.protocol import ColumnSummary
from p2pfl.products.tables.spec.agreement import Offer, conflict
from p2pfl.products.tables.spec.published import FINDINGS, OFFER, SUMMARY, reader_of
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.support.text import printable

_NAME_MAX = 40
_WHOLE_FINDINGS = DocumentKind(FINDINGS.name, Findings.unpack, FINDINGS.tells_of_data)


@dataclass(frozen=True)
class KnownSite:
    """What one site has published.

    Attributes:
        name: printable, and unlike that of any other site.
        summary: exact, noised, or with names only; None if it has published none.
        apart: why it cannot train with most other sites; empty if it can.
        pin: its offer, if it has pinned its spec.
    """

    node: str
    name: str
    summary: Summary | None
    findings: Findings
    apart: str = ""
    pin: Offer | None = None

    @property
    def rows(self) -> int:
        """0 if they are not known."""
        return self.summary.rows if self.summary else 0

    @property
    def has_figures(self) -> bool:
        """Whether its summary has more than names."""
        return self.summary is not None and not self.summary.is_withheld

    @property
    def is_exact(self) -> bool:
        """Whether it has figures without noise."""
        return self.has_figures and self.findings.noised is None

    @cached_property
    def columns(self) -> dict[str, ColumnSummary]:
        """The label and then the other columns, by `name_key`; none without figures."""
        if self.summary is None or not self.has_figures:
            return {}
        return {name_key(self.summary.label.name): self.summary.label} | self.summary.features


class SiteReader:
    """Reads the sites out of a node's documents; a document that is not valid is skipped."""

    def __init__(self) -> None:
        self._summaries = reader_of(SUMMARY)
        self._findings = reader_of(_WHOLE_FINDINGS)
        self._offers = reader_of(OFFER)

    def read(self, documents: Collection[Document]) -> list[KnownSite]:
        """The sites, by name."""
        summaries = self._summaries.read(documents)
        findings = self._findings.read(documents)
        pins = {node: one for node, one in self._offers.read(documents).items() if one.is_pinned}
        sites = []
        for node in sorted({*summaries, *findings}):
            found = findings.get(node, Findings())
            summary = found.noised.summary if found.noised else summaries.get(node)
            name = found.site or (summary.site if summary else "") or node[:8]
            shown = printable(name[:_NAME_MAX])
            sites.append(KnownSite(node, shown, summary, found, pin=pins.get(node)))
        sites = _with_distinct_names(_with_conflicts(_with_shared_negative(sites)))
        return sorted(sites, key=lambda site: site.name.casefold())


def _with_distinct_names(sites: Sequence[KnownSite]) -> list[KnownSite]:
    for digits in (4, 64):
        uses = Counter(site.name for site in sites)
        sites = [
            replace(site, name=f"{site.name} ({site.node[:digits]})")
            if uses[site.name] > 1
            else site
            for site in sites
        ]
    return list(sites)


def _with_conflicts(sites: Sequence[KnownSite]) -> list[KnownSite]:
    """Measure all sites against the one that most others can train with."""
    summaries = [site.summary for site in sites if site.summary is not None]
    if not summaries:
        return list(sites)
    # sites with equal columns and kind of label stand for each other
    forms = {_form(one): one for one in summaries}
    usual = max(
        forms.values(),
        key=lambda one: (sum(not conflict(one, other) for other in summaries), one.rows),
    )
    return [
        replace(site, apart=conflict(usual, site.summary)) if site.summary else site
        for site in sites
    ]


def _form(summary: Summary) -> object:
    columns = frozenset((key, one.backbone) for key, one in summary.features.items())
    return summary.label.kind, summary.label.name, columns


def _with_shared_negative(sites: Sequence[KnownSite]) -> list[KnownSite]:
    """One site's `--negative` holds for all, so count the others' classes the same way."""
    summaries = [site.summary for site in sites if site.summary is not None]
    negative = {level_key(value) for summary in summaries for value in summary.negative}
    recoded = []
    for site in sites:
        summary = site.summary
        if negative and summary and not summary.negative:
            label = _two_classes(summary.label, negative)
            summary = summary.model_copy(update={"label": label})
        recoded.append(replace(site, summary=summary))
    return recoded


def _two_classes(label: ColumnSummary, negative: Collection[str]) -> ColumnSummary:
    if not isinstance(label, CategorySummary):
        return label
    levels = Counter[str]()
    for level, rows in label.levels.items():
        levels["negative" if level_key(level) in negative else "positive"] += rows
    return label.model_copy(update={"levels": dict(levels)})
