"""How the members' scores are pooled and compared."""

import pytest

from p2pfl.core.results.score import Score
from p2pfl.core.wire import pack_values, unpack_values
from p2pfl.models.held_out import HeldOut, lead, pooled_lead


def stated(rows, accuracy, best=0.8, test_set=1):
    return HeldOut(rows, test_set, accuracy, 0.5, best, 0.5)


def test_a_small_test_set_does_not_outvote_a_large_one():
    assert pooled_lead({"a": stated(10, 0.3), "b": stated(1000, 0.83)}, {}).overall > 1


def test_a_member_is_compared_with_its_own_best_once_its_rows_have_changed():
    before = {"a": stated(500, 0.95)}
    assert pooled_lead({"a": stated(500, 0.85)}, before).overall < -2
    assert pooled_lead({"a": stated(500, 0.85, test_set=2)}, before).overall > 2


@pytest.mark.parametrize(
    ("accuracy", "loss", "sign"),
    [(0.85, 0.9, 1), (0.805, 0.9, -1), (0.75, 0.3, -1), (None, 0.3, 1)],
)
def test_the_accuracy_decides_beyond_its_noise_and_otherwise_the_loss(accuracy, loss, sign):
    assert sign * lead(Score(accuracy, loss, 1000), Score(0.8, 0.5, 1000)).overall > 1


def test_more_text_of_the_same_kind_is_no_drift():
    """The figures are those of one next-word model, before and after its test text has grown."""
    before, now = Score(0.138, 5.26, 472), Score(0.120, 5.47, 832)
    assert min(lead(now, before, on_same_rows=False)) > -2 > min(lead(now, before))
    assert min(lead(Score(0.120, 6.3, 832), before, on_same_rows=False)) < -2


def test_a_statement_survives_the_wire_and_further_fields():
    own = HeldOut(120, 7, 0.5, None, 0.75, 2.0, has_all_classes=True)
    assert HeldOut.parse(unpack_values(pack_values({"it": [*own, "later"]}))["it"]) == own


@pytest.mark.parametrize(
    "value",
    [None, "text", [], [0, *stated(1, 0.5)[1:]], [*stated(9, "high")], [*stated(10**12, 0.5)]],
)
def test_a_malformed_statement_counts_as_none(value):
    assert HeldOut.parse(value) is None
