"""Says which columns are left out, by which sites and why, from what the sites have published."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from p2pfl.products.tables.analytics.sites import KnownSite
from p2pfl.products.tables.columns.table import name_key
from p2pfl.products.tables.spec import reasons
from p2pfl.products.tables.spec.agreement import best_offer
from p2pfl.products.tables.spec.roles import used_columns
from p2pfl.support import shell
from p2pfl.support.units import list_text

_PHRASES = {
    reasons.IDENTIFIER: "taken for an identifier",
    reasons.REPEATING: "taken for an identifier, though its values repeat",
    reasons.FREE_TEXT: "taken for free text",
    reasons.FILE_NAMES: "taken for the names of files",
    reasons.UNREADABLE: "its cells cannot be used as they are",
    reasons.IGNORED: "by --ignore",
    reasons.GROUP: "by --group",
    reasons.UNLISTED: "not in the pinned spec",
    reasons.UNNAMED: "without a name",
}


@dataclass(frozen=True)
class LeftOut:
    """A column that at least one site leaves out.

    Attributes:
        reasons: by the name of each such site, its code of `spec.reasons`.
        users: the names of the sites that would learn from it.
        kind: as which they read it.
        is_in_model: the swarm learns from it, at those sites.
    """

    name: str
    reasons: dict[str, str]
    users: list[str]
    kind: str
    is_in_model: bool

    @property
    def doubters(self) -> list[str]:
        """The sites that leave it out by a guess which may well be wrong."""
        doubtful = {*reasons.GUESSES, reasons.UNTOLD} if self.users else {reasons.REPEATING}
        return [site for site, reason in self.reasons.items() if reason in doubtful]

    @property
    def fact(self) -> str:
        """Who leaves it out and why, and what follows; a sentence without its full stop."""
        sites: dict[str, list[str]] = {}
        for site, reason in self.reasons.items():
            sites.setdefault(_PHRASES.get(reason, "its release tells no reason"), []).append(site)
        where = " and ".join(f"at {list_text(names)} ({why})" for why, names in sites.items())
        text = f"'{self.name[:40]}' is left out {where}"
        if self.is_in_model and self.users:
            return f"{text}, so the model learns from it only at {list_text(self.users)}"
        if self.users:
            return f"{text}, so the model does without it, also at {list_text(self.users)}"
        return text

    @property
    def fix(self) -> str:
        """What the users of `doubters` can do."""
        keep = f"--kind {shell.quote(f'{self.name[:100]}={self.kind}')}"
        if reasons.UNREADABLE in self.reasons.values():
            keep = "the column in the form that the other sites have"
        return (
            f"To learn from it, give {list_text(self.doubters)} {keep}; if it names persons or "
            f"cases, give every site --ignore {shell.quote(self.name[:100])}."
        )


def left_out_columns(sites: Sequence[KnownSite]) -> list[LeftOut]:
    """Of the sites that train together; the columns that some of them would use come first."""
    summaries = {site.name: site.summary for site in sites if site.summary and not site.apart}
    names: dict[str, str] = {}
    by_key: dict[str, dict[str, str]] = {}
    for site, summary in summaries.items():
        for name, reason in summary.left_out_reasons.items():
            names.setdefault(name_key(name), name)
            by_key.setdefault(name_key(name), {})[site] = reason
    pin = best_offer(site.pin for site in sites if site.pin and not site.apart)
    used = set(pin.spec.features) if pin else used_columns(summaries.values())
    features = {site: summary.features for site, summary in summaries.items()}
    found = []
    for key, why in by_key.items():
        kinds = {site: own[key].kind for site, own in features.items() if key in own}
        kind = next(iter(kinds.values()), "category")
        found.append(LeftOut(names[key], why, list(kinds), kind, is_in_model=key in used))
    return sorted(found, key=lambda column: not (column.users or column.doubters))
