"""What a model has inherited from nodes and records that are no longer in its swarm."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from p2pfl.core.results.ancestry import ancestry_of, has_begun_anew, short_id
from p2pfl.core.results.seal import BEGAN, TRAINED_BEFORE, Seal
from p2pfl.report.notation import names, quoted
from p2pfl.report.sites import Site, read_sites


@dataclass(frozen=True)
class Descent:
    """All sites are given by name.

    Attributes:
        earlier_sites: those of the earlier runs that have not trained in this one.
        is_complete: there were no others.
        gone: their nodes have trained the model in any run, and no node of that name signs it.
        replaced: signers under whose name another node has trained it, on rows that they cannot
            tell from their test rows.
        absent_classes: the model's classes of which no site that counts its classes has a row.
        uncounted: the trainers of this run that do not count theirs.
        has_begun_anew: all sites began the run from the weights in their programs.
        continuing: the loops that began it from a model which the swarm had trained before.
    """

    earlier_sites: tuple[str, ...] = ()
    is_complete: bool = True
    gone: tuple[str, ...] = ()
    replaced: tuple[str, ...] = ()
    absent_classes: tuple[str, ...] = ()
    uncounted: tuple[str, ...] = ()
    has_begun_anew: bool = False
    continuing: tuple[str, ...] = ()

    @property
    def start(self) -> str:
        """Say what the run began from; empty if its sites do not state that."""
        if self.continuing:
            return f"a model that this swarm had trained before, at {names(self.continuing)}"
        return "the weights in the sites' programs" if self.has_begun_anew else ""

    @property
    def is_all_by_signers(self) -> bool:
        """Whether each node that has trained the model is there to say on which rows."""
        return self.is_complete and not (self.gone or self.replaced)

    @property
    def class_warning(self) -> str:
        """Say which classes the model cannot find; empty unless that is certain."""
        if self.uncounted or not self.absent_classes:
            return ""
        return (
            f"No site has a record of {names([*map(quoted, self.absent_classes)])}. "
            "Expect the model to miss such records, even if an earlier one found them. No score "
            "shows that."
        )


def descent_of(seal: Seal, classes: Sequence[str]) -> Descent:
    """Read it from the seal of a model with these classes."""
    ancestry = ancestry_of(seal)
    sites, missing = read_sites(seal)
    trainers = {**ancestry.sites, **{short_id(node): name for node, name in seal.trainers.items()}}
    signers = set(map(short_id, seal.signers))
    others = {name for node, name in trainers.items() if node not in signers}
    counted = {site.name: own for site in sites if (own := _classes_at(site))}
    present = set[int]().union(*counted.values())
    uncounted = [site.name for site in sites if site.name not in counted]
    uncounted += [site.name for site in missing if site.has_trained and not site.is_former]
    return Descent(
        earlier_sites=tuple(sorted({*ancestry.sites.values()} - {*seal.trainers.values()})),
        is_complete=ancestry.is_complete,
        gone=tuple(sorted(others - {*seal.signers.values()})),
        replaced=tuple(site.name for site in sites if seal.signers[site.id] in others),
        absent_classes=tuple(c for at, c in enumerate(classes) if counted and at not in present),
        uncounted=tuple(uncounted) if classes else (),
        has_begun_anew=has_begun_anew(seal),
        continuing=tuple(site.name for site in sites if site.facts.get(BEGAN) == TRAINED_BEFORE),
    )


def _classes_at(site: Site) -> set[int]:
    """Their places in the spec; none unless the site's counts cover all its rows."""
    described = site.figures.description if site.figures else None
    if described is None or sum(described.classes.values()) < described.rows:
        return set()
    return set(described.classes)
