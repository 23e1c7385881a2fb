"""Tells sites that have other classes from sites that write the same classes in another way.

The first is a reason to train together, and the second a mistake. Only the names are known, so a
difference counts as a mistake only where they show a sign of it; any other gets a note.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from difflib import get_close_matches

from p2pfl.products.tables.analytics.sites import KnownSite
from p2pfl.products.tables.columns.table import level_key
from p2pfl.products.tables.kinds.category import CategorySummary, number_of

_SIMILAR = 0.8
_COMPARED_MAX = 50
"""The spellings of more classes are not compared, since every pair would have to be."""
_YES_OR_NO = ({"0", "1"}, {"no", "yes"}, {"n", "y"}, {"false", "true"})


def classes_by_site(sites: Iterable[KnownSite]) -> dict[str, frozenset[str]]:
    """The `level_key` of each class, for the sites whose label has classes."""
    return {
        site.name: frozenset(map(level_key, site.summary.label.levels))
        for site in sites
        if site.summary and isinstance(site.summary.label, CategorySummary)
    }


def is_other_coding(
    own: frozenset[str], usual: frozenset[str], all_sites: Sequence[frozenset[str]]
) -> bool:
    """Whether a site's classes look like the usual ones, written in another way."""
    if own == usual:
        return False
    if own == {"positive"}:  # --negative names none of its values
        return True
    smaller, larger = sorted([own, usual], key=len)
    if smaller < larger:  # as 0 and 1, against the grades 0 to 4
        return len(smaller) == 2 and _are_numbers(larger)
    if _are_numbers(own) != _are_numbers(usual) or _has_other_spelling(own, usual):
        return True
    if len(own) != len(usual) or len(own) == 1 or len(set(all_sites)) > 2:
        return False
    return len(own) == 2 or len(all_sites) > 2 or _is_shifted(own, usual)


def is_same_question(own: frozenset[str], usual: frozenset[str]) -> bool:
    """Whether two pairs of classes must be two spellings of one, as 0, 1 and no, yes are."""
    if not (len(own) == len(usual) == 2 and own.isdisjoint(usual)) or _are_numbers(own | usual):
        return False
    return own in _YES_OR_NO or usual in _YES_OR_NO


def differing_classes(sites: Iterable[KnownSite]) -> str:
    """A sentence that says so if some site lacks a class; else empty."""
    classes = classes_by_site(sites).values()
    if len(set(classes)) < 2:
        return ""
    return (
        f"The sites differ in their classes, and the model learns all "
        f"{len(frozenset[str]().union(*classes)):,}. If two names mean one class, write them alike."
    )


def _are_numbers(classes: Collection[str]) -> bool:
    return math.inf not in map(number_of, classes)


def _is_shifted(own: Collection[str], usual: Collection[str]) -> bool:
    """Whether one site counts from 0 and the other from 1."""
    if not _are_numbers(own):
        return False
    pairs = zip(sorted(map(number_of, own)), sorted(map(number_of, usual)), strict=True)
    return {ours - theirs for ours, theirs in pairs} in ({1}, {-1})


def _has_other_spelling(own: frozenset[str], usual: frozenset[str]) -> bool:
    """Names such as `type a` and `type b` are alike at one site too, and then show nothing."""
    if _are_numbers(own) or max(len(own), len(usual)) > _COMPARED_MAX:
        return False
    return any(
        _resembles(name, usual - own) and not _resembles(name, own - {name}) for name in own - usual
    )


def _resembles(name: str, others: Collection[str]) -> bool:
    is_abridged = any(name.startswith(other) or other.startswith(name) for other in others)
    shortened = [other[:40] for other in others]
    return is_abridged or bool(get_close_matches(name[:40], shortened, n=1, cutoff=_SIMILAR))
