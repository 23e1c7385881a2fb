"""The one score that the command line prints beside a model, named by whose rows it is."""

from __future__ import annotations

from contextlib import suppress

from p2pfl.core.results.provenance import Provenance, decode_seal
from p2pfl.core.results.seal import Seal
from p2pfl.errors import WireError
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

_NAMES_MAX = 5


def score_text(provenance: Provenance) -> str:
    """The score of all sites, as the report has it, or else this node's own; empty without one."""
    if provenance.sealed is not None:
        with suppress(WireError):
            if text := _of_all_sites(decode_seal(provenance.sealed.record)):
                return text
    return "" if provenance.score is None else f"{provenance.score} on this node's own test data"


def _of_all_sites(seal: Seal) -> str:
    for name, label in (("accuracy", "accuracy"), ("rmse", "RMSE")):
        stated = {
            receipt: measure.value
            for receipt in seal.receipts
            for measure in receipt.scores
            if measure.name == name and receipt.test_rows
            if not any((fact.name, fact.value) == ("test", "public") for fact in receipt.facts)
        }
        if not stated:
            continue
        rows = sum(receipt.test_rows for receipt in stated)
        if name == "rmse":
            squares = sum(value**2 * receipt.test_rows for receipt, value in stated.items())
            figure = f"{(squares / rows) ** 0.5:.3g}"
        else:
            figure = f"{sum(value * one.test_rows for one, value in stated.items()) / rows:.3f}"
        names = one_line(list_text(sorted(receipt.name for receipt in stated), _NAMES_MAX))
        return f"{label} {figure} on the test data of {names}"
    return ""
