"""How sites agree on a spec with no coordinator; pure functions of what they have published.

Every site publishes its summary and offers the spec that it uses. It takes the best offer that fits
its table: a pinned one, or else that of the highest generation. If the summaries show something
that this spec lacks, it fits a new one to them, of the next generation. Sites that hold the same
summaries fit the same spec, so they need not take turns.

This ends, because a site that lacks some of a spec's summaries only ever adds to that spec: a site,
a class, an optional column, a wider range of the label, or a quarter more rows. So an
absence loses nothing, however long it lasts. Only a denial (`denials.py`) takes a site out, once.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Set
from typing import Annotated, Literal

from pydantic import Field

from p2pfl.products.tables.columns.table import level_key, name_key
from p2pfl.products.tables.kinds import KINDS
from p2pfl.products.tables.kinds.category import number_of
from p2pfl.products.tables.kinds.number import NumberSummary
from p2pfl.products.tables.kinds.protocol import ColumnSpec, ColumnSummary
from p2pfl.products.tables.spec.absent import fit_beside_absent
from p2pfl.products.tables.spec.denials import Told
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec import NumberLabel, Spec
from p2pfl.products.tables.spec.summary import LabelSummary, Summary
from p2pfl.support import shell
from p2pfl.support.records import Count, Record
from p2pfl.support.units import list_text

GROWTH = 1.25
UNKNOWN_SITE = "unknown"
"""Stands in an offer for sites that may have had a part in it; they are always absent."""
_SITES_MAX = 1024
_SHOWN = 4

_NodeId = Annotated[str, Field(max_length=64)]


class Offer(Record):
    """The spec that a site uses.

    Attributes:
        generation: how many specs came before it.
        sites: ids of the nodes whose summaries went into it or into those.
        is_pinned: the site was started with it and takes no other.
        names_all: `sites` is complete; an offer that 0.3 has stored may lack some.
        without: ids of denied sites that the spec leaves out, though `sites` may list them.
        denials: those that the site knows; None in an offer that was stored before 0.17.
    """

    version: Literal[1] = 1
    spec: Spec
    generation: Count = 0
    sites: Annotated[tuple[_NodeId, ...], Field(max_length=_SITES_MAX)] = ()
    is_pinned: bool = False
    names_all: bool = False
    without: Annotated[tuple[_NodeId, ...], Field(max_length=_SITES_MAX)] = ()
    denials: Annotated[Told, Field(max_length=_SITES_MAX)] | None = None

    def has_any_of(self, sites: Set[str]) -> bool:
        """Whether the statistics of one of these sites may be in the spec."""
        listed = sites if UNKNOWN_SITE in self.sites else self.sites
        return any(site in sites and site not in self.without for site in listed)

    def with_sites(self, more: Iterable[str]) -> Offer:
        """The same with further ids."""
        return self.model_copy(update={"sites": _listed_sites({*self.sites, *more})})


def best_offer(offers: Iterable[Offer]) -> Offer | None:
    """The offer that wins; None if there is none."""
    return max(offers, key=_rank, default=None)


def decide(
    me: str,
    summaries: Mapping[str, Summary],
    offers: Collection[Offer],
    denied: Set[str] = frozenset(),
) -> Offer:
    """What a site that is not pinned should use and offer.

    Args:
        me: its id.
        summaries: by id, its own included.
        offers: its own included.
        denied: the sites to leave out; their summaries and offers are not among these.

    Raises:
        TaskError: a new spec is needed and cannot be made.
    """
    own = summaries[me]
    known = summaries.values()
    sites = {node: site for node, site in summaries.items() if not conflict(own, site, known)}
    fitting = [_completed(offer, sites) for offer in offers if not misfit(own, offer.spec)]
    fitting.sort(key=_rank, reverse=True)
    if not fitting:
        spec = fit_spec(sites.values())
        return Offer(spec=spec, sites=_listed_sites(sites), names_all=True)
    best = fitting[0]
    if best.is_pinned:
        return best.model_copy(update={"is_pinned": False, "names_all": False})
    generation = min(best.generation + 1, 2**40)
    of_absent = [offer for offer in fitting if set(offer.sites) - sites.keys() - denied]
    absent = {site for offer in of_absent for site in offer.sites} - sites.keys() - denied
    if absent:
        earlier = [offer.spec for offer in of_absent]
        rescales = any(offer.has_any_of(denied) for offer in of_absent)
        fitted = fit_beside_absent(sites.values(), earlier, rescales=rescales)
    else:
        fitted = fit_spec(sites.values(), best.spec.label if best.spec.negative else None)
    may_change = not absent or not {*sites, *absent} <= set(best.sites) - set(best.without)
    is_outdated = _has_grown(best.spec, fitted) or (
        may_change and _differs(best.spec, fitted, sites.values())
    )
    if not (is_outdated or best.has_any_of(denied)):
        return best.with_sites(absent)
    # a relay takes no spec that overlooks a site, so the denied ones stay listed
    listed = _listed_sites({*sites, *absent, *(site for site in best.sites if site in denied)})
    without = _listed_sites(denied)
    return Offer(spec=fitted, generation=generation, sites=listed, names_all=True, without=without)


def conflict(own: Summary, other: Summary, known: Iterable[Summary] = ()) -> str:
    """Why two sites cannot train one model, and the fix; empty if they can.

    Args:
        known: further sites; one that has the columns of both shows that none was renamed.
    """
    if name_key(own.label.name) != name_key(other.label.name):
        return _other_label(other.label.name, own)
    has_quantity = "number" in (own.label.kind, other.label.kind)
    is_numeric = _is_numeric(own.label) and _is_numeric(other.label)
    if has_quantity and not is_numeric and not (own.negative or other.negative):
        return f"'{own.label.name}' is a quantity at one site and text at the other; code it alike"
    if why := _other_backbone(own, other.features):
        return why
    why = _other_columns(own, [column.name for column in other.columns], other.left_out)
    if not why:
        return ""
    both = {*own.features, *other.features}
    return "" if any(_has_columns(site, both) for site in known) else why


def misfit(own: Summary, spec: Spec) -> str:
    """Why a site cannot train under a spec; empty if it can."""
    label = spec.label
    if name_key(own.label.name) != name_key(label.name):
        return _other_label(label.name, own)
    if own.negative and not spec.negative:
        return "it was made without --negative"
    if label.kind == "number" and not _is_numeric(own.label):
        return f"it takes '{label.name}' for a quantity, and here that is text"
    if spec.classes and own.label.kind == "number" and not spec.negative:
        return f"it takes '{label.name}' for classes, and here that is a quantity"
    return (
        _other_backbone(own, spec.features)
        or _other_columns(own, spec.kinds, ())
        or _unasked(own, spec)
    )


def _completed(offer: Offer, sites: Mapping[str, Summary]) -> Offer:
    """An offer of release 0.3 with the sites that its rows must have come from."""
    if offer.names_all or offer.is_pinned:
        return offer
    named = set(offer.sites)
    for more in (sites.keys(), {UNKNOWN_SITE}):
        if named <= sites.keys() and sum(sites[site].rows for site in named) < offer.spec.rows:
            named |= more
    return offer.with_sites(named).model_copy(update={"names_all": True})


def _listed_sites(sites: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(sites)[:_SITES_MAX])


def _rank(offer: Offer) -> tuple[bool, int, int, str, tuple[str, ...], tuple[str, ...]]:
    spec, text = offer.spec, offer.spec.model_dump_json()
    return offer.is_pinned, offer.generation, spec.rows, text, offer.without, offer.sites


def _other_label(name: str, own: Summary) -> str:
    return f"its label is '{name}', not '{own.label.name}'; give both the same --label"


def _other_backbone(own: Summary, columns: Mapping[str, ColumnSummary | ColumnSpec]) -> str:
    for key, ours in own.features.items():
        theirs = columns.get(key)
        if theirs is None or theirs.backbone == ours.backbone:
            continue
        if not (ours.backbone and theirs.backbone and ours.kind == theirs.kind):
            kinds = f"{KINDS[theirs.kind].plural}, not {KINDS[ours.kind].plural}"
            return f"it takes '{ours.name}' for {kinds}; give both the same --kind"
        there, here = theirs.backbone.name, ours.backbone.name
        seen = f"another version of {here}" if there == here else f"'{there}', not '{here}'"
        return f"it embeds '{ours.name}' with {seen}; give both the same --{ours.kind}-model"
    return ""


def _unasked(own: Summary, spec: Spec) -> str:
    """A peer's spec makes no site embed a column, nor fetch a backbone for it."""
    for key, column in spec.features.items():
        if column.backbone and not column.optional and key not in own.features:
            option = shell.quote(f"{column.name[:100]}={column.kind}")
            return f"it learns from the {KINDS[column.kind].plural} too; give --kind {option}"
    return ""


def _is_numeric(label: LabelSummary) -> bool:
    return isinstance(label, NumberSummary) or math.inf not in map(number_of, label.levels)


def _has_columns(site: Summary, keys: set[str]) -> bool:
    return keys <= {*site.features, *map(name_key, site.left_out)}


def _other_columns(own: Summary, names: Collection[str], left_out: Collection[str]) -> str:
    """One table may lack some columns of the other; if both lack some, one was renamed."""
    ours = {*own.features, *map(name_key, own.left_out)}
    theirs = {*map(name_key, names), *map(name_key, left_out)}
    only_there = [name for name in names if name_key(name) not in ours]
    only_here = [column.name for key, column in own.features.items() if key not in theirs]
    if not (only_there and only_here):
        return ""
    return (
        f"it has the columns {_listed(only_there)} where this table has {_listed(only_here)}; "
        "name them alike, or --ignore them"
    )


def _listed(names: list[str]) -> str:
    return list_text([f"'{name[:40]}'" for name in names], _SHOWN)


def _has_grown(spec: Spec, fitted: Spec) -> bool:
    has_new_class = not _class_keys(fitted) <= _class_keys(spec)
    optional = {key for key, column in fitted.features.items() if column.optional}
    has_new_gap = any(key in optional and not one.optional for key, one in spec.features.items())
    low, high = _bounds(spec)
    new_low, new_high = _bounds(fitted)
    is_wider = new_low < low or new_high > high
    return has_new_class or has_new_gap or is_wider or fitted.rows >= GROWTH * spec.rows


def _bounds(spec: Spec) -> tuple[float, float]:
    return spec.label.bounds if isinstance(spec.label, NumberLabel) else (-math.inf, math.inf)


def _class_keys(spec: Spec) -> set[str]:
    return set(map(level_key, spec.classes))


def _differs(spec: Spec, fitted: Spec, sites: Iterable[Summary]) -> bool:
    """Whether the fitted spec has another form, or serves some site clearly better."""
    old = spec.features
    new = fitted.features
    if _class_keys(spec) != _class_keys(fitted) or old.keys() != new.keys():
        return True
    if any((old[key].kind, old[key].optional) != (new[key].kind, new[key].optional) for key in old):
        return True
    if any(new[key].bucket_count and not old[key].bucket_count for key in old):
        return True
    if sum(map(math.isfinite, _bounds(fitted))) > sum(map(math.isfinite, _bounds(spec))):
        return True
    return any(
        new[key].serves_better(old[key], column)
        for site in sites
        for key, column in site.features.items()
        if key in old and old[key].is_like(column) and column.rows
    )
