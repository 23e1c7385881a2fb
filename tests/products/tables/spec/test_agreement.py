from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.replication.documents import Document
from p2pfl.products.tables.spec.agreement import Offer, conflict, decide
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.task.follower import SpecFollower
from tests.products.tables.made_up import patients, site


def summary(rows, **options):
    return site(rows, **options).summary


def alone(summaries):
    return {
        me: Offer(spec=fit_spec([own]), sites=(me,), names_all=True)
        for me, own in summaries.items()
    }


def settle(summaries, offers=None):
    """Let all sites decide in turn until none changes its offer."""
    offers = alone(summaries) | (offers or {})
    for _ in range(5):
        before = dict(offers)
        for me in summaries:
            offers[me] = decide(me, summaries, offers.values())
        if offers == before:
            return offers
    raise AssertionError("the sites never agree")


def one_spec(offers):
    (spec,) = {offer.spec for offer in offers.values()}
    return spec


def without(rows, name):
    return [{key: value for key, value in row.items() if key != name} for row in rows]


@pytest.mark.ci_cases("2")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_late_joiners_partitions_and_absences_end_in_one_spec_with_all_classes_and_levels(seed):
    rng = np.random.default_rng(seed)
    names = list("abcde")
    summaries = {
        name: summary(patients(rng.integers(40, 200), at, wards=[name], severe=at == 4))
        for at, name in enumerate(names)
    }
    offers = alone(summaries)
    heard = {name: {name} for name in names}
    born, side = rng.integers(12, size=5), rng.integers(2, size=5)
    for now in range(35):
        up = (born <= now) & (rng.random(5) > 0.3)
        for at in np.flatnonzero(up):
            me, peer = (
                names[at],
                names[rng.choice(np.flatnonzero(up & ((side == side[at]) | (now > 15))))],
            )
            heard[me] = heard[peer] = heard[me] | heard[peer]
            known = {name: summaries[name] for name in heard[me]}
            offers[me] = decide(me, known, [offers[me], offers[peer]])
    spec = one_spec(offers)
    assert spec.classes == ("ill", "severe", "well")
    assert spec.features["ward"].levels == tuple(names)


def test_a_small_latecomer_changes_the_spec_only_if_it_brings_something_new():
    summaries = {"a": summary(patients(500)), "b": summary(patients(500, 1))}
    offers = settle(summaries)
    usual = settle(summaries | {"c": summary(patients(60, 2))}, offers)
    assert one_spec(usual) == one_spec(offers)
    children = settle(summaries | {"c": summary(patients(60, 2, ages=(0, 40)))}, offers)
    assert one_spec(children).features["age"].knots[0] < 10


def test_a_class_goes_when_its_site_corrects_it_but_not_when_that_site_is_away():
    summaries = {"a": summary(patients(100)), "b": summary(patients(100, 1, severe=True))}
    offers = settle(summaries)
    away = settle({"a": summary(patients(400))}, {"a": offers["a"]})
    assert (one_spec(away).rows, len(one_spec(away).classes)) == (400, 3)
    corrected = settle(summaries | {"b": summary(patients(100, 1))}, offers)
    assert one_spec(corrected).classes == ("ill", "well")


def test_negative_given_at_one_site_holds_for_a_site_that_forgot_it():
    forgetful = site(patients(300, severe=True))
    spec = one_spec(settle({"a": summary(patients(50), negative="well"), "b": forgetful.summary}))
    assert spec.classes == ("negative", "positive")
    ill = [row["state"] != "well" for row in patients(300, severe=True)]
    assert forgetful.examples(spec).targets.tolist() == ill


def test_a_site_may_lack_a_column_or_have_it_empty():
    lacking = site(without(patients(100), "pulse"))
    empty = site([row | {"ward": ""} for row in patients(300)])
    spec = one_spec(settle({"a": lacking.summary, "b": empty.summary, "c": summary(patients(50))}))
    assert (spec.features["pulse"].optional, spec.features["ward"].kind) == (True, "category")
    for one in (lacking, empty):
        assert np.isfinite(one.examples(spec).encoder.encode(np.arange(5))).all()


def test_sites_with_a_renamed_column_or_another_label_stay_apart_and_are_told_why():
    ours = summary(patients(100))
    renamed = summary([row | {"heart rate": 70} for row in without(patients(100), "pulse")])
    other = summary(patients(100), label="cost")
    assert "'heart rate' where this table has 'pulse'" in conflict(ours, renamed)
    assert "same --label" in conflict(ours, other)
    summaries = {"a": ours, "b": renamed, "c": other}
    assert settle(summaries) == alone(summaries)


@pytest.mark.parametrize(("age", "hidden"), [(100, ()), (10_000, (64, 64))])
def test_only_a_young_model_is_given_up_for_that_of_a_private_newcomer(age, hidden):
    own = summary(patients(100))
    spec = fit_spec([own])
    offers = {"a": Offer(spec=spec), "b": Offer(spec=spec.for_privacy(), is_pinned=True)}
    documents = [Document(at, "spec", 1, 0, one.pack(), b"", 0) for at, one in offers.items()]
    follower = SpecFollower(SimpleNamespace(summary=own, on_summaries=list), spec)
    assert follower._decide("a", documents, age).spec.hidden == hidden


def test_a_pinned_spec_is_taken_and_kept():
    pinned = Offer(spec=fit_spec([summary(patients(30))]), is_pinned=True)
    offers = settle({"a": summary(patients(500)), "b": summary(patients(900))}, {"p": pinned})
    assert one_spec(offers) == pinned.spec


def test_sites_that_lack_different_columns_agree_while_the_site_with_both_is_away(caplog):
    summaries = {
        "whole": summary(patients(100)),
        "a": summary(without(patients(100, 1), "pulse")),
        "b": summary(without(patients(100, 2), "age")),
    }
    offers = alone(summaries)
    for _ in range(3):
        for me in "ab":
            offers[me] = decide(me, summaries, offers.values())
    assert offers["a"] == offers["b"]
    documents = [Document(at, "summary", 1, 0, one.pack(), b"", 0) for at, one in summaries.items()]
    participant = SimpleNamespace(summary=summaries["a"], on_summaries=list)
    SpecFollower(participant, offers["a"].spec)._decide("a", documents, 0)
    assert "trains apart" not in caplog.text


def test_an_offer_of_release_0_3_that_has_forgotten_a_site_keeps_its_class():
    summaries = {"a": summary(patients(100)), "b": summary(patients(100, 1, severe=True))}
    forgetful = Offer(spec=one_spec(settle(summaries)), sites=("a",))
    offers = settle({"a": summaries["a"]}, {"a": forgetful})
    grown = settle({"a": summary(patients(400))}, offers)
    assert one_spec(grown).classes == ("ill", "severe", "well")


def test_two_swarms_that_meet_keep_what_the_absent_sites_of_both_have_brought():
    summaries = {name: summary(patients(100, at, wards=[name])) for at, name in enumerate("abcd")}
    summaries["b"] = summary(patients(50, wards=["b"], severe=True))
    offers = {}
    for swarm in ("ab", "cd"):
        offers[swarm[0]] = settle({name: summaries[name] for name in swarm})[swarm[0]]
    spec = one_spec(settle({name: summaries[name] for name in "ac"}, offers))
    assert spec.classes == ("ill", "severe", "well")
    assert spec.features["ward"].levels == tuple("abcd")
