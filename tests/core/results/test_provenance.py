"""When a seal gives way to a later model."""

from dataclasses import replace

import pytest

from p2pfl.core.results.provenance import SEALED, Provenance, choose


@pytest.mark.parametrize(
    ("members", "age", "stays"),
    [
        ("ab", 1100, True),
        ("a", 1100, True),
        ("abc", 1100, False),
        ("ac", 1100, False),
        ("ab", 2100, False),
    ],
)
def test_a_seal_gives_way_to_a_new_member_or_to_twice_the_training(members, age, stays):
    sealed = Provenance(100.0, 1000, {"a": "a", "b": "b"})
    later = Provenance(200.0, age, {name: name for name in members})
    assert (choose(later, later, None, sealed).name == SEALED) == stays


def test_a_seal_that_arrives_late_does_not_hide_a_newcomer():
    sealed = Provenance(300.0, 1000, {"a": "a", "b": "b"})
    shared = Provenance(200.0, 1100, {"a": "a", "c": "c"})
    assert (
        choose(replace(shared, at=400.0, age=1110, steps_apart=10), shared, None, sealed).name
        != SEALED
    )


BEST = Provenance(50.0, 600, {"a": "a", "b": "b"})


@pytest.mark.parametrize(
    ("of_latest", "of_shared", "name"),
    [
        ({}, {}, SEALED),
        ({"keeps_absent": True}, {}, "mean"),
        ({"beaten_by": BEST.at}, {"beaten_by": BEST.at}, "best"),
        ({"beaten_by": BEST.at, "keeps_absent": True}, {}, "best"),
        ({"beaten_by": BEST.at - 1, "keeps_absent": True}, {}, "mean"),
    ],
)
def test_a_seal_from_before_an_absence_gives_way_to_a_better_model(of_latest, of_shared, name):
    sealed = replace(BEST, at=90.0, age=1000)
    shared = replace(BEST, at=100.0, age=1100, **of_shared)
    latest = replace(BEST, at=200.0, age=1500, steps_apart=400, has_mean=True, **of_latest)
    assert choose(latest, shared, BEST, sealed).name == name


def test_a_fall_that_an_absence_has_caused_leads_back_to_the_shared_model():
    shared = replace(BEST, at=100.0, age=1100)
    latest = replace(BEST, at=200.0, age=1500, steps_apart=400, beaten_by=BEST.at)
    assert choose(latest, shared, BEST, None).name == "shared"
