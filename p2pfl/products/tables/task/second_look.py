"""Revises a site's guess that a column names its rows, by what other sites have published."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress

from p2pfl.errors import TaskError
from p2pfl.products.tables.columns.table import name_key
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.reading.persons import stands_for_people
from p2pfl.products.tables.spec import reasons
from p2pfl.products.tables.spec.roles import has_same_values
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.spec.summary import Summary

log = logging.getLogger(__name__)


class SecondLook:
    """Lets a site learn from a column that it has left out, if another has the same values."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._compared: set[tuple[str, str, int, int]] = set()

    def take(self, summaries: Sequence[Summary]) -> None:
        """Compare with the sites that train with this one; blocks while the file is read again."""
        own = self._site.summary
        for name in self._revisable():
            users = [other for other in summaries if name_key(name) in other.features]
            for other in users:
                comparison = name, other.site, other.rows, own.rows
                if comparison not in self._compared and self._adopt(name, other):
                    break
                self._compared.add(comparison)

    def follow(self, spec: Spec) -> None:
        """Adopt the columns that a spec requires of every site, as one that a user has pinned does.

        Raises:
            TaskError: the cells of one are not of its kind.
        """
        for name in self._revisable():
            column = spec.features.get(name_key(name))
            if column is not None and not (column.optional or column.backbone):
                self._site.adopt(name, column.kind)

    def _revisable(self) -> list[str]:
        """The summary leaves out neither what is adopted, nor anything in a study."""
        left_out = self._site.summary.left_out
        return [name for name in reasons.revisable(self._site.table) if name in left_out]

    def _adopt(self, name: str, other: Summary) -> bool:
        kind = other.features[name_key(name)].kind
        if kind not in ("category", "number"):  # a peer makes no site embed a column
            return False
        with suppress(TaskError):  # its cells are not of that kind
            column, people = self._site.read_column(name, kind)
            if stands_for_people(column, people.without(reasons.revisable(self._site.table))):
                return False  # the model would get a weight for each of them
            if has_same_values(column, other):
                self._site.adopt(name, kind)
                log.warning(
                    "'%s' is learnt from after all, since %s has the same values in it; --ignore "
                    "leaves it out",
                    name,
                    other.site[:64],
                )
                return True
        return False
