"""Reads what each site has stated in its receipt."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from p2pfl.core.results.seal import TRAINED, Receipt, Seal, Why
from p2pfl.errors import WireError
from p2pfl.report.figures import Figures
from p2pfl.report.verification import Signature, signature_of

_ID_DIGITS = 8


@dataclass(frozen=True)
class Site:
    """One receipt.

    Attributes:
        name: unlike that of any other site.
        was_absent: it had signed this model earlier, and was away at the end.
        rows, test_rows: that it trained and scored on; 0 if it does not tell.
        figures: None if it gave none, or if `has_unreadable_figures`.
        has_trained: its steps are in the model, which it may also just have signed.
    """

    id: str
    name: str
    signature: Signature
    was_absent: bool
    rows: int
    test_rows: int
    loss: float | None
    scores: Mapping[str, float]
    facts: Mapping[str, str]
    figures: Figures | None
    has_unreadable_figures: bool
    has_trained: bool = True

    @property
    def is_private(self) -> bool:
        """Whether it trained with differential privacy."""
        return "epsilon" in self.facts

    @property
    def has_noise(self) -> bool:
        """Whether all its steps are known to have noise, from its budget or from Opacus."""
        return self.facts["noise"] == "Opacus" if "noise" in self.facts else self.is_private

    @property
    def shares_statistics(self) -> bool:
        """Whether it published statistics, with privacy noised ones."""
        return self.facts.get("statistics") == "shared"

    @property
    def has_public_test(self) -> bool:
        """Whether it scored on public data in place of its own."""
        return self.facts.get("test") == "public"


@dataclass(frozen=True)
class Missing:
    """A site that the seal names, and that has no receipt.

    Attributes:
        why: a `seal.Why`.
        has_trained: its steps are in the model.
        is_former: it is no longer one of the run's sites, so its signature is not needed.
        is_retired: an operator has said that it has gone for good.
    """

    id: str
    name: str
    why: str
    has_trained: bool = True
    is_former: bool = False
    is_retired: bool = False


def read_sites(seal: Seal) -> tuple[list[Site], list[Missing]]:
    """The sites with a receipt and those without, each by name."""
    candidate = seal.candidate
    asked = {site.node for site in candidate.sites}
    given = {one.node: one.name for one in candidate.unsigned}
    given |= {one.node: one.name for one in seal.receipts}
    uses = Counter(given.values())
    names = {
        node: name if name and uses[name] == 1 else f"{name} ({node[:_ID_DIGITS]})".strip()
        for node, name in given.items()
    }
    sites = [_site(one, names[one.node], was_absent=one.node not in asked) for one in seal.receipts]
    # Release 0.4 did not record who had trained, and named only sites that had taken part.
    trainers = seal.trainers if any(one.fact(TRAINED) for one in seal.receipts) else given
    sites = [replace(site, has_trained=site.id in trainers) for site in sites]
    signed = {site.id for site in sites}
    missing = [
        Missing(
            one.node,
            names[one.node],
            one.why.value,
            has_trained=one.node in trainers,
            is_former=one.why is not Why.UNABLE and one.node not in seal.sites,
            is_retired=one.name in seal.retired,
        )
        for one in candidate.unsigned
        if one.node not in signed
    ]
    sites.sort(key=lambda site: site.name.casefold())
    return sites, sorted(missing, key=lambda site: site.name.casefold())


def _site(receipt: Receipt, name: str, *, was_absent: bool) -> Site:
    try:
        figures = Figures.unpack(receipt.figures) if receipt.figures else None
    except WireError:
        figures = None
    return Site(
        id=receipt.node,
        name=name,
        signature=signature_of(receipt),
        was_absent=was_absent,
        rows=receipt.rows,
        test_rows=receipt.test_rows,
        loss=receipt.loss,
        scores={one.name: one.value for one in receipt.scores},
        facts={one.name: one.value for one in receipt.facts},
        figures=figures,
        has_unreadable_figures=bool(receipt.figures) and figures is None,
    )


def by_test_set(sites: Iterable[Site]) -> list[list[Site]]:
    """Group the sites that have scored on the same rows, as with copies of one folder `test/`.

    No digest of the rows is sent. But all have scored one model, so equal rows give equal figures.
    """
    groups: list[list[Site]] = []
    for site in sites:
        if group := next((one for one in groups if _score_alike(one[0], site)), None):
            group.append(site)
        else:
            groups.append([site])
    return groups


def _score_alike(one: Site, other: Site) -> bool:
    if not (one.loss and other.loss and one.test_rows == other.test_rows > 0):
        return False
    pairs = [(value, other.scores.get(name, math.nan)) for name, value in one.scores.items()]
    # two devices round float32 differently
    return all(math.isclose(*pair, rel_tol=1e-5) for pair in [(one.loss, other.loss), *pairs])
