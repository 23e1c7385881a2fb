"""Adds a kind of column, the length of a text, and takes it through everything that kinds do.

A program of its own, since summaries and specs learn the kinds when they are first imported.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from p2pfl.products.tables.kinds import KINDS
from p2pfl.products.tables.kinds.protocol import ColumnKind, ColumnSpec, ColumnSummary


@dataclass(frozen=True, eq=False)
class Lengths:
    kind: ClassVar = "length"
    name: str
    letters: np.ndarray

    @property
    def is_missing(self):
        return self.letters == 0

    def take(self, rows):
        return Lengths(self.name, self.letters[rows])

    def bits(self):
        return self.letters.astype(np.uint64)

    def describe(self):
        return self.name

    def fill(self, out, rows):
        out[:, 0] = self.letters[rows] / 5 - 2


class LengthSummary(ColumnSummary):
    kind: Literal["length"] = "length"
    texts: int = 0

    @classmethod
    def of(cls, column, columns=1, people=None):
        return cls(name=column.name, texts=np.count_nonzero(column.letters))

    @property
    def rows(self):
        return self.texts


class LengthSpec(ColumnSpec):
    kind: Literal["length"] = "length"
    optional: bool = False
    size: ClassVar = 0
    width: ClassVar = 1
    bins: ClassVar = 2

    @classmethod
    def fit(cls, summaries, fitting):
        return cls(name=summaries[0].name)

    def encoder(self, column):
        return column

    def empty(self, rows):
        return Lengths(self.name, np.zeros(rows, int))

    def input_map(self, old):
        return np.eye(2, 1)

    def serves_better(self, old, summary):
        return False

    def binned(self, column):
        return column.is_missing.astype(int)

    def summary_of(self, counts):
        return LengthSummary(name=self.name, texts=counts[0], missing=counts[1])


def convert(column, converter):
    return Lengths(column.name, np.array([*map(len, column.cells)]))


def main():
    KINDS["length"] = ColumnKind(
        plural="lengths", convert=convert, summary=LengthSummary, spec=LengthSpec
    )
    from p2pfl.products.tables.analytics.columns import column_report
    from p2pfl.products.tables.analytics.drift import find_drifts
    from p2pfl.products.tables.analytics.label_profile import label_profile
    from p2pfl.products.tables.analytics.noised import all_counts
    from p2pfl.products.tables.model.carry_over import carry_over
    from p2pfl.products.tables.model.predictor import Predictor
    from p2pfl.products.tables.reading.description import describe
    from p2pfl.products.tables.spec.agreement import Offer, decide
    from p2pfl.products.tables.spec.summary import Summary
    from tests.products.tables.made_up import learner, site, trained

    rows = [{"note": "x" * (1 + at % 20), "state": int(at % 20 >= 10)} for at in range(200)]
    here = site(rows, ignore=(), kind="note=length")
    assert "  lengths: note" in describe(here.table)
    summaries = {"a": Summary.unpack(here.summary.pack())}
    offer = Offer.unpack(decide("a", summaries, []).pack())
    assert decide("a", summaries, [offer]) == offer
    one = learner(here, offer.spec)
    weights = carry_over(one.network, trained(one), one.network, one.initial())
    assert list(Predictor(offer.spec, weights).predict([{"note": "x"}, {"note": "x" * 19}])) == [
        0,
        1,
    ]
    assert column_report({"a": here.summary.columns[0]}).overall.values == 200
    assert list(all_counts(offer.spec, one.examples, np.arange(200))[-2:]) == [200, 0]
    assert not find_drifts(here.summary, here.table)
    assert not label_profile(one.examples, offer.spec.classes)


if __name__ == "__main__":
    main()
