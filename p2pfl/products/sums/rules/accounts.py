"""What a site's rows have been summed for: with whom, over which rows, and for how much epsilon.

The difference of two exact totals is the data of the sites or rows that are in only one of them. So
rows are bound to one roster, and a person has to accept a question that sums a column over almost
the rows of an earlier one, or that this site drops out of, or comes into. All is saved before a
question's first answer leaves, and counts from then on, whether or not the question gets a result.
Only a question that stops after counting its rows is taken to have summed no column.

So et al., "Securing Secure Aggregation: Mitigating Multi-Round Privacy Leakage in Federated
Learning", arXiv:2106.03328.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from pydantic import BaseModel, ConfigDict

from p2pfl.core.privacy.budget import NO_HASHES, Budget, Hashes, SharedNoise
from p2pfl.core.privacy.privacy import epsilon, round_up
from p2pfl.errors import SumError
from p2pfl.products.sums.rules.question import Plan, Roster
from p2pfl.support.text import printable
from p2pfl.support.units import count_text, list_text

FEW_ROWS = 10
"""Totals that differ by the rows of fewer people need a warning."""
_ROUNDING = 1e-9


class Shown(NamedTuple):
    """Columns that an exact question has summed; `rows` has a bit for each of the ledger's."""

    question: int
    columns: tuple[str, ...]
    rows: bytes


class RosterLedger(BaseModel):
    """What one node has answered.

    Attributes:
        sites: the names in its roster, by id.
        accepted: the ids of other rosters that have summed its rows, as its owner knows.
        rows: hashes of all rows that it has answered from; new ones are appended.
        is_exact: it has given an answer without noise.
    """

    model_config = ConfigDict(frozen=True, strict=True)

    sites: dict[str, str]
    accepted: tuple[tuple[str, ...], ...] = ()
    rows: bytes = b""
    shown: tuple[Shown, ...] = ()
    is_exact: bool = False

    @property
    def hashes(self) -> Hashes:
        """`rows` as an array."""
        return np.frombuffer(self.rows, "<u8")


class Accounts:
    """Checks questions against what was answered before, and charges them.

    Args:
        roster: of this node.
        ledger: of this node; None before its first answer.
        save: stores it durably, or raises `OSError`.
        others: the ledgers of this user's other nodes; raises `StateError` for a damaged one.
        rows: hashes of the site's rows as they are now.
        budget: of a site with epsilon.

    Attributes:
        rows: as given.
        changes: grows with every charge.
    """

    def __init__(
        self,
        roster: Roster,
        ledger: RosterLedger | None,
        save: Callable[[RosterLedger], None],
        *,
        others: Callable[[], Sequence[RosterLedger]] = tuple,
        rows: Callable[[], Hashes] = lambda: NO_HASHES,
        budget: Budget | None = None,
    ) -> None:
        self.roster = roster
        self.ledger = ledger
        self.budget = budget
        self.changes = 0
        self._save = save
        self._others = others
        self.rows = rows
        self._refundable: dict[bytes, list[Shown]] = {}

    def other_rosters(self) -> list[Mapping[str, str]]:
        """The sites of each other roster to which some of the rows are bound."""
        known = {self.roster.ids, *(self.ledger.accepted if self.ledger else ())}
        sharing = self._sharing()
        # The owner accepts a pair of rosters once, at the node of either.
        known |= {tuple(sorted(one.sites)) for one in sharing if self.roster.ids in one.accepted}
        found = [one.sites for one in sharing if tuple(sorted(one.sites)) not in known]
        if self.ledger and self.ledger.sites.keys() != self.roster.names.keys():
            found.insert(0, self.ledger.sites)
        return list(found)

    def has_exact_answers(self) -> bool:
        """Whether some of the rows were ever summed without noise."""
        return any(one.is_exact for one in (self.ledger, *self._sharing()) if one)

    def accept_other_rosters(self, further: Sequence[Mapping[str, str]] = ()) -> None:
        """Bind the rows to this roster, whichever they had, and accept any `further` ones.

        Raises:
            OSError: the ledger cannot be saved.
        """
        ledger = self._own()
        others = (*self.other_rosters(), *further)
        accepted = {*ledger.accepted, *(tuple(sorted(sites)) for sites in others)}
        update = {"sites": dict(self.roster.names), "accepted": tuple(sorted(accepted))}
        self._commit(ledger.model_copy(update=update))

    def warnings(self, plan: Plan, key: bytes = b"") -> tuple[str, ...]:
        """What a person has to accept before a question is answered.

        Args:
            key: this site's public key in the question, which may have been charged already.

        Raises:
            SumError: it must not be answered.
            StateError: a ledger is damaged.
        """
        if self.other_rosters():
            raise SumError("rows of this site were summed under another roster; restart its node")
        if self.budget is not None:
            self._check_budget(self.budget, plan, key)
        return () if plan.releases else tuple(self._differences(plan))

    def charge(self, plan: Plan, number: int, key: bytes) -> None:
        """Count a question as answered; a repetition with the same key changes nothing.

        Raises:
            SumError: the privacy budget does not pay for it.
            OSError: a ledger cannot be saved.
        """
        if self.budget is not None:
            self._check_budget(self.budget, plan, key)
            self.budget.take_shared(self._noise(plan, key))
        ledger = self._own()
        present = np.concatenate([self.rows(), *(rows for _, rows in _row_sets(plan.rows))])
        hashes = np.concatenate([ledger.hashes, np.setdiff1d(present, ledger.hashes)])
        added = self._not_in(ledger.shown, number, {} if plan.releases else plan.rows, hashes, key)
        update = {
            "rows": hashes.astype("<u8").tobytes(),
            "shown": (*ledger.shown, *added),
            "is_exact": ledger.is_exact or not plan.releases,
        }
        self._commit(ledger.model_copy(update=update))
        self._refundable.setdefault(key, []).extend(added)

    def keep(self, key: bytes) -> None:
        """Note that a question has got past its first sum, so that its charge is final."""
        self._refundable.pop(key, None)

    def refund(self, plan: Plan, number: int, key: bytes) -> None:
        """Charge a question that has stopped after its first sum only for what that has counted.

        After a restart in between, the whole charge stays.

        Raises:
            OSError: the ledger cannot be saved.
        """
        added = self._refundable.pop(key, [])
        if plan.counted is None or not added:
            return
        ledger = self._own()
        shown = list(ledger.shown)
        for one in added:
            shown.remove(one)
        counted = {name: plan.rows[name] for name in plan.counted}
        shown += self._not_in(shown, number, counted, ledger.hashes, key)
        self._commit(ledger.model_copy(update={"shown": tuple(shown)}))

    def _not_in(
        self,
        shown: Sequence[Shown],
        number: int,
        summed: Mapping[str, Hashes],
        hashes: Hashes,
        key: bytes,
    ) -> list[Shown]:
        """The entries that a question needs, unless equal ones stand in the ledger to stay."""
        standing = Counter((one.columns, one.rows) for one in shown)
        for other, entries in self._refundable.items():
            if other != key:
                standing.subtract((one.columns, one.rows) for one in entries)
        needed = (
            Shown(number, columns, np.packbits(np.isin(hashes, rows)).tobytes())
            for columns, rows in _row_sets(summed)
        )
        return [one for one in needed if not standing[one.columns, one.rows]]

    def _check_budget(self, budget: Budget, plan: Plan, key: bytes) -> None:
        if not plan.releases:
            raise SumError("this site has --epsilon, and so answers no question without noise")
        charged, apart = (
            epsilon(one, budget.config.delta) for one in (plan.releases, plan.releases_apart)
        )
        if apart > charged * (1 + _ROUNDING):
            raise SumError("its held-out rows would spend more epsilon than is charged")
        if not budget.can_share(self._noise(plan, key)):
            raise SumError(
                f"the privacy budget of this site does not pay for it: epsilon "
                f"{round_up(budget.spent):g} of {budget.config.epsilon:g} is spent, and the "
                "question needs more than is left"
            )

    def _noise(self, plan: Plan, key: bytes) -> SharedNoise:
        return SharedNoise(key, dict(plan.releases), self.roster.honest, self.roster.colluding)

    def _differences(self, plan: Plan) -> Iterator[str]:
        """A warning for the earlier question whose rows are closest, and for one of this site."""
        of_rows, of_site = [], []
        for ledger in filter(None, (self.ledger, *self._sharing())):
            for columns, rows in _row_sets(plan.rows):
                for shown in ledger.shown:
                    if not (common := sorted({*columns} & {*shown.columns})):
                        continue
                    name = f"question {shown.question}"
                    if ledger is not self.ledger:
                        name = "a question to another node here"
                    summed = f"{name} has summed {list_text(common)} over"
                    before = _rows_of(shown, ledger)
                    changes = _changes(before, rows)
                    if 0 < (people := max(map(plan.people, changes))) < FEW_ROWS:
                        of_rows.append((max(map(len, changes)), people, summed))
                    elif (plan.people(before) < FEW_ROWS) != (plan.people(rows) < FEW_ROWS):
                        of_site.append((len(before), len(rows), summed))
        if of_rows:
            changed, people, summed = min(of_rows)
            whose = "rows" if people == changed else "people"
            yield (
                f"{summed} the same rows of this site but for {changed}: the difference of the "
                f"totals can show the values of single {whose}"
            )
        if of_site:
            earlier, now, summed = min(of_site)
            yield (
                f"{summed} {count_text(earlier, 'row')} of this site, and this one takes {now:,}: "
                "the difference of the totals can show this site's own figures"
            )

    def _sharing(self) -> list[RosterLedger]:
        """The ledgers of other rosters' nodes that have some of this site's rows.

        Another node of this roster is another site, whose rows can only look alike.
        """
        rows = self.rows()
        others = (one for one in self._others() if one.sites.keys() != self.roster.names.keys())
        return [one for one in others if np.isin(rows, one.hashes).any()]

    def _own(self) -> RosterLedger:
        return self.ledger or RosterLedger(sites=dict(self.roster.names))

    def _commit(self, ledger: RosterLedger) -> None:
        if ledger != self.ledger:
            self._save(ledger)
            self.ledger = ledger
        self.changes += 1


def _row_sets(summed: Mapping[str, Hashes]) -> list[tuple[tuple[str, ...], Hashes]]:
    """Each distinct set of rows, with the columns that are summed over it."""
    columns: dict[bytes, list[str]] = {}
    for column, rows in sorted(summed.items()):
        columns.setdefault(np.unique(rows).tobytes(), []).append(printable(column))
    return [(tuple(names), np.frombuffer(rows, np.uint64)) for rows, names in columns.items()]


def _rows_of(shown: Shown, ledger: RosterLedger) -> Hashes:
    was_used = np.unpackbits(np.frombuffer(shown.rows, np.uint8), count=len(ledger.hashes))
    return np.compress(was_used.astype(bool), ledger.hashes)


def _changes(before: Hashes, rows: Hashes) -> tuple[Hashes, Hashes]:
    """The rows that have gone from a set, and those that have come; an edited one is in both."""
    gone, added = (
        np.setdiff1d(one, other, assume_unique=True)
        for one, other in ((before, rows), (rows, before))
    )
    if len(gone) == len(before) and (common := min(len(rows), len(before))) >= FEW_ROWS:
        return gone[common:], added[common:]  # another spec gives rows other hashes
    return gone, added
