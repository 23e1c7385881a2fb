"""A question from its arrival to its end, and all that can come between."""

from __future__ import annotations

from dataclasses import replace

import msgpack
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.config import PrivacyConfig
from p2pfl.core.privacy.budget import Budget
from p2pfl.errors import SumError
from p2pfl.products.sums.rules import messages
from p2pfl.products.sums.rules.accounts import Accounts
from p2pfl.products.sums.rules.archive import Archive
from p2pfl.products.sums.rules.messages import NOTICE, OPEN_MAX, Answer, Notice, Stance
from p2pfl.products.sums.rules.question import VALUES_MAX, Plan, Question, Result, Roster
from p2pfl.products.sums.rules.respondent import PATIENCE_S
from p2pfl.products.sums.rules.wording import standing
from tests.products.sums import in_memory
from tests.products.sums.rules.sites import MEAN, NAMES, Sites, plan_of, spread
from tests.products.sums.simulated import QuestionFiles
from tests.sim.backups import backup_of

NOISED = Question("noised")


def stands(sites, name, number=1):
    return standing(sites[name].records[number], sites[name].waiting.get(number))


def until_sum(sites, number):
    """Ask, and step until all sites have answered this sum, and none has read the others."""
    sites["north"].ask(MEAN, sites.now)
    for _ in range(3 + number):
        before, after = sites.published, {}
        for name in NAMES:
            sites.published = dict(before)
            sites.step(name)
            after |= {key: data for key, data in sites.published.items() if key[0] == name}
        sites.published = after
    assert {sites[name].records[1].answers[-1].number for name in NAMES} == {number}


def with_budget(sites, name, epsilon):
    budget = Budget(PrivacyConfig(epsilon=epsilon))
    sites.start(name, accounts=Accounts(sites.roster, None, lambda _: None, budget=budget))
    return budget


def test_all_sites_get_the_result_of_the_programs_in_memory_and_keep_no_secret():
    sites = Sites()
    assert sites.ask().has_result
    expected = in_memory.run([spread(rows) for rows in sites.rows.values()]).result.values
    for name in NAMES:
        assert sites.result(name) == expected
        assert sorted(sites.disks[name].questions) == ["1.question", "1.result", "ledger"]
        assert Archive(QuestionFiles(sites.disks[name])).record(1).secret == b""
        assert sites.answers_of(name) == [b"", b""]


def test_no_answer_leaves_until_every_site_has_approved():
    sites = Sites(approving=["south"])
    sites.ask()
    assert stands(sites, "north") == "waits for the approval of east and west"
    assert stands(sites, "east") == "waits for your approval, and for west"
    sites["east"].approve(1, 0)
    sites.settle()
    assert not any(any(sites.answers_of(name)) for name in NAMES)
    assert all(site.accounts.ledger is None for site in sites.running.values())
    sites["west"].approve(1, 0)
    sites.settle()
    assert stands(sites, "east") == "has its result"


def test_one_site_that_declines_ends_it_everywhere_for_good():
    sites = Sites(approving=["south", "east"])
    sites.ask()
    replayed = dict(sites.published)
    sites["west"].decline(1, 0)
    sites.settle()
    assert "declined or ended at west" in stands(sites, "north")
    sites.published = replayed
    sites.start("south")
    sites.settle("south")
    assert [record.end for record in sites["south"].records.values()] == ["followed"]
    with pytest.raises(SumError, match="question 1 has ended"):
        sites["west"].approve(1, 0)


def test_a_site_that_asks_what_is_open_approves_it():
    sites = Sites(approving=[])
    for name in NAMES:
        sites.ask(name=name)
    assert [one.has_result for one in sites["west"].records.values()] == [True]


def test_a_site_that_has_finished_keeps_its_answer_for_one_that_is_away():
    sites = Sites()
    until_sum(sites, 2)
    sites.settle("north", "east", "west")
    assert sites["north"].records[1].has_result
    sites.start("north")
    sites.published = {key: data for key, data in sites.published.items() if key[0] == "south"}
    sites.settle()
    assert sites.result("south") == sites.result("north")


def test_an_error_that_follows_from_totals_is_the_same_sentence_everywhere():
    sites = Sites()
    sites.ask(Question("mean", {"skip": 28}))
    assert {stands(sites, name) for name in NAMES} == {"has no result: too few rows"}
    assert not any(b"few" in data for data in sites.published.values())


@pytest.mark.parametrize("is_restarted", [False, True])
def test_changed_rows_end_a_question_before_another_answer_leaves(is_restarted):
    sites = Sites()
    until_sum(sites, 1)
    sites.rows["south"] = np.r_[sites.rows["south"][1:], 0.5]
    if is_restarted:
        sites.start("south")
    else:
        sites["south"].on_rows_changed()
    sites.settle()
    assert "the rows of this site have changed" in stands(sites, "south")
    assert "ended at south" in stands(sites, "north")
    assert sites["south"].records[1].sums == 1


def test_the_same_rows_in_another_order_go_on():
    sites = Sites()
    until_sum(sites, 1)
    sites.rows["south"] = sites.rows["south"][::-1].copy()
    sites["south"].on_rows_changed()
    sites.settle()
    assert sites["north"].records[1].has_result


@pytest.mark.parametrize(
    ("second", "is_warned"),
    [
        ({"skip": 1}, True),
        ({"skip": 9}, True),
        ({"skip": 10}, False),
        ({}, False),
        ({"skip": 1, "column": "y"}, False),
    ],
)
def test_a_column_over_almost_the_same_rows_waits_for_a_person_at_every_site(second, is_warned):
    sites = Sites()
    sites.ask()
    sites.start("south")
    record = sites.ask(Question("mean", second))
    assert record.has_result != is_warned
    if not is_warned:
        return
    assert (
        f"question 1 has summed x over the same rows of this site but for {second['skip']}"
        in (record.warnings[0])
    )
    with pytest.raises(SumError, match="has a warning"):
        sites["north"].approve(2, 0)
    for name in NAMES:
        assert not any(any(sites.answers_of(other)) for other in NAMES)
        sites[name].approve(2, 0, accepts=sites[name].records[2].warnings)
        sites.settle()
    assert sites["north"].records[2].has_result


@pytest.mark.parametrize(
    "edit", [lambda rows: np.r_[rows[9:], rows[:9] + 1], lambda rows: rows[9:] + 1]
)
def test_edited_rows_and_rows_with_other_hashes_get_the_warning_too(edit):
    sites = Sites()
    sites.ask()
    sites.rows["south"] = edit(sites.rows["south"])
    sites.ask()
    assert "but for 9" in sites["south"].records[2].warnings[0]
    assert stands(sites, "north", 2) == "waits for the approval of south"


@pytest.mark.parametrize(("listed", "is_warned"), [(NAMES, False), (NAMES[:3], True)])
def test_the_ledger_of_another_node_counts_unless_that_is_a_site_of_the_roster(listed, is_warned):
    earlier = Sites(names=listed)
    earlier.ask()
    rows = earlier.rows["north"]
    accounts = Accounts(
        Sites().roster,
        None,
        lambda _: None,
        others=lambda: [earlier["north"].accounts.ledger],
        rows=lambda: rows.view(np.uint64),
    )
    accounts.accept_other_rosters()
    warnings = accounts.warnings(plan_of(rows[1:], MEAN))
    assert any("a question to another node here" in text for text in warnings) == is_warned


@pytest.mark.parametrize("sizes", [(30, 0), (4, 30)])
def test_a_site_that_drops_out_of_a_column_or_comes_into_it_is_warned(sizes):
    sites = Sites()
    rows = sites.rows["south"]
    for size in sizes:
        sites.rows["south"] = rows[:size]
        sites.ask()
    (warning,) = sites["south"].records[2].warnings
    assert f"over {sizes[0]} rows of this site, and this one takes {sizes[1]}" in warning
    assert "this site's own figures" in warning
    assert stands(sites, "north", 2) == "waits for the approval of south"


def test_a_row_that_a_question_skips_ends_it_too_when_it_changes():
    sites = Sites(approving=["south"])
    table = np.arange(5, dtype=np.uint64)
    sites["south"].accounts.rows = lambda: table
    sites.ask()
    table = np.arange(6, dtype=np.uint64)
    sites["south"].on_rows_changed()
    sites.settle()
    assert "rows of this site have changed" in stands(sites, "south")


def test_rows_that_another_roster_has_summed_since_the_approval_are_not_answered():
    sites = Sites(approving=["south", "east"])
    others = []
    rows = sites.rows["south"].view(np.uint64)
    accounts = Accounts(sites.roster, None, id, others=lambda: others, rows=lambda: rows)
    sites.start("south", accounts=accounts)
    sites.ask()
    elsewhere = Sites(names=NAMES[:3])
    elsewhere.ask()
    others.append(elsewhere["south"].accounts.ledger)
    sites["west"].approve(1, 0)
    sites.settle()
    assert "summed under another roster" in stands(sites, "south")
    assert sites["south"].records[1].keys == {}


def test_a_backup_of_a_question_that_the_others_have_finished_ends_it():
    sites = Sites(approving=["south", "east"])
    sites.ask()
    backup = backup_of(sites.disks["south"])
    sites["west"].approve(1, 0)
    sites.settle()
    sites.disks["south"] = backup
    sites.start("south")
    sites.settle()
    assert "answers that this site has forgotten" in stands(sites, "south")


def test_the_total_of_a_call_outlasts_a_restart_until_it_is_taken():
    sites = Sites()
    for name in NAMES:
        sites[name].call("beds", np.ones(1), 0)
    sites.settle()
    sites.start("south")
    assert sites["south"].call("beds", np.ones(1), 0) == 1
    assert sites["south"].take_total(1) == 4
    assert sites["south"].call("beds", np.ones(1), 0) == 2
    assert sites["north"].call("beds", np.zeros(1), 0) == 2


def test_a_turn_beyond_all_bounds_does_not_break_later_calls():
    sites = Sites()
    request = sites["west"].records[sites["west"].call("beds", np.ones(1), 0)].request
    huge = request._replace(arguments=request.arguments.replace(":1}", f":{'9' * 4300}}}"))
    notice = Notice(request.roster, "spec", (huge,), (Stance(huge.id, "left"),))
    sites.published["west", NOTICE.name] = messages.pack_notice(notice)
    sites.step("south")
    assert sites["south"].records[sites["south"].call("beds", np.ones(1), 0)].request == request


def test_of_two_close_questions_that_were_approved_together_only_one_is_answered():
    sites = Sites()
    sites["north"].ask(MEAN, 0)
    sites.ask(Question("mean", {"skip": 1}))
    for name in NAMES:
        first, second = sites[name].records.values()
        assert first.has_result
        assert second.warnings
        assert not second.answers
        assert not second.is_approved


def test_a_sum_that_was_abandoned_counts_as_shown():
    sites = Sites()
    until_sum(sites, 0)
    sites["south"].decline(1, 0)
    sites.settle()
    assert sites.ask(Question("mean", {"skip": 1}), "south").warnings


def test_a_site_with_epsilon_declines_exact_questions_and_those_beyond_its_budget():
    sites = Sites()
    budget = with_budget(sites, "south", epsilon=1)
    assert "ended at south" in sites.ask().reason
    assert "answers no question without noise" in stands(sites, "south")
    assert budget.spent == 0
    assert sites.ask(NOISED).has_result
    spent = budget.spent
    assert 0.7 < spent < 1 < budget.ledger.epsilon_alone(1e-5)
    assert not sites.ask(NOISED).has_result
    assert "does not pay for it" in stands(sites, "south", 3)
    assert budget.spent == spent


def test_a_site_that_is_restarted_with_epsilon_gives_no_further_exact_answer():
    sites = Sites()
    until_sum(sites, 0)
    with_budget(sites, "south", epsilon=1)
    sites.settle()
    assert "answers no question without noise" in stands(sites, "south")
    assert sites["south"].records[1].sums == 0


def test_sums_over_held_out_rows_may_not_spend_more_than_is_charged():
    sites = Sites()
    with_budget(sites, "south", epsilon=1)
    plan = plan_of(sites.rows["south"], NOISED)
    assert sites["south"].accounts.warnings(replace(plan, releases_apart=plan.releases)) == ()
    with pytest.raises(SumError, match="more epsilon than is charged"):
        sites["south"].accounts.warnings(replace(plan, releases_apart={(1.0, 8.0): 4}))


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"spec": "other"}, "south has another spec"),
        ({"roster": Roster({name: name for name in NAMES}, 2)}, "south has another roster"),
        ({"roster": Roster({name: name for name in NAMES[:3]})}, "south has another roster"),
    ],
)
def test_a_site_with_another_spec_or_roster_is_named_and_answers_nothing(change, text):
    sites = Sites()
    sites.start("south", **change)
    assert text in sites.ask().reason
    assert text in sites["north"].notes()[0]
    assert sites["south"].records[1].keys == {}


@pytest.mark.parametrize("forgery", ["replayed", "foreign", "damaged"])
def test_a_wrong_answer_ends_the_question_with_one_sentence(forgery):
    sites = Sites()
    until_sum(sites, 1)
    first, second = sites["south"].records[1].answers
    sealed = {
        "replayed": first.sealed,
        "foreign": sites["north"].records[1].answers[-1].sealed,
        "damaged": second.sealed[:-1] + b"?",
    }[forgery]
    sites.published["south", "sum-1"] = messages.pack_answers([second._replace(sealed=sealed)])
    sites.settle("east", "west", "north")
    reasons = [sites[name].records[1].reason for name in ("east", "west", "north")]
    assert any(reason.startswith("the answer of south does not open") for reason in reasons)
    assert all(reasons)


def test_what_a_node_outside_the_roster_publishes_is_only_noted():
    sites = Sites()
    stranger = Sites(names=(*NAMES, "host"))
    stranger["host"].ask(MEAN, 0)
    sites.published = {("host", name): data for name, data in stranger["host"].documents().items()}
    sites.settle()
    assert sites["north"].records == {}
    assert sites["north"].notes() == ["node host has a roster too, but is not in this one"]


def test_a_site_cannot_ask_in_the_name_of_another_nor_without_bound():
    sites = Sites(approving=[])
    request = sites.ask().request
    for burst in range(3):
        asked = [request._replace(asker="west", nonce=bytes([burst, n])) for n in range(15)]
        forged = request._replace(asker="east", nonce=bytes([burst]))
        notice = Notice(request.roster, "spec", (forged, *asked), ())
        sites.published["west", NOTICE.name] = messages.pack_notice(notice)
        sites.step("south")
    askers = [record.request.asker for record in sites["south"].records.values()]
    assert askers == ["north"] + ["west"] * OPEN_MAX


@settings(max_examples=15)
@given(
    st.binary(max_size=40)
    | st.recursive(
        st.integers(0, 2) | st.binary(max_size=3) | st.text(max_size=3),
        lambda inner: st.lists(inner, max_size=4),
    ).map(lambda fields: msgpack.packb([1, fields]))
)
def test_any_bytes_in_the_documents_of_a_site_leave_a_question_waiting(data):
    sites = Sites()
    sites.published = {("west", name): data for name in messages.DOCUMENTS}
    sites["north"].ask(MEAN, 0)
    sites.step("north")
    assert "west" in sites["north"].waiting[1].sites
    assert sites["north"].unheard() == (["south", "east"] if data else ["south", "east", "west"])


@pytest.mark.parametrize("arguments", ["", "[]", "[" * 20_000, '{"skip":"\\ud800"}'])
def test_arguments_that_break_a_program_end_their_question_and_not_the_node(arguments):
    sites = Sites()
    request = sites.ask().request._replace(asker="west", arguments=arguments)
    notice = Notice(request.roster, "spec", (request,), ())
    sites.published["west", NOTICE.name] = messages.pack_notice(notice)
    sites.step("south")
    assert sites["south"].records[2].end == "left"


def test_a_site_whose_record_is_damaged_gets_a_new_key_which_ends_the_question(caplog):
    sites = Sites()
    until_sum(sites, 1)
    sites.disks["south"].questions["1.question"] += b"?"
    sites.start("south")
    assert "1.question is damaged" in caplog.text
    sites.settle()
    assert "south has changed its key" in stands(sites, "east")
    assert not sites["south"].records[2].has_result


def test_a_total_that_is_damaged_ends_the_question():
    sites = Sites()
    until_sum(sites, 1)
    sites.disks["south"].questions["1.0.total"] += b"?"
    sites.start("south")
    sites.settle()
    assert stands(sites, "south") == "has no result: 1.0.total is damaged"


def test_nothing_new_leaves_while_the_disk_is_full_and_then_it_goes_on():
    sites = Sites()
    until_sum(sites, 1)
    before = sites.answers_of("south")
    sites.disks["south"].is_full = True
    sites.settle()
    assert sites.answers_of("south") == before
    assert "No space left" in sites["south"].notes()[0]
    assert stands(sites, "north") == "waits for south to answer sum 3"
    sites.disks["south"].is_full = False
    sites.settle()
    assert sites.result("south") == sites.result("north")


def test_a_question_that_does_not_get_on_for_a_week_loses_its_secret():
    sites = Sites(approving=[])
    sites.ask()
    sites.now = PATIENCE_S + 1
    sites.settle()
    assert "for a week" in stands(sites, "north")
    assert sites["north"].records[1].secret == b""


@pytest.mark.parametrize(("before", "after"), [(60, 1.8e9), (1.8e9, 60)])
def test_a_question_has_its_week_after_a_restart_with_another_clock(before, after):
    sites = Sites(approving=[])
    sites.now = before
    sites.ask()
    sites.start("north")
    sites.now = after
    sites.step("north")
    assert not sites["north"].records[1].end
    sites.now += PATIENCE_S + 1
    sites.step("north")
    assert "for a week" in stands(sites, "north")


def test_a_later_result_stays_the_newest_when_the_clock_is_set_back():
    sites = Sites()
    sites.now = 1.8e9
    first = sites.ask()
    sites.now = 60
    second = sites.ask()
    assert second.has_result
    assert second.changed_at > first.changed_at


def test_a_program_that_ends_earlier_at_one_site_leaves_nobody_waiting():
    def short():
        yield np.zeros(2) + 30
        return Result("", {})

    sites = Sites()
    sites.start("south", planner=lambda _: Plan(("short",), {}, short))
    assert not sites.ask().has_result
    assert any("program of south has ended after 1 sum" in stands(sites, name) for name in NAMES)


def test_questions_that_do_not_fit_in_one_document_take_turns():
    def large():
        for _ in range(2):
            total = yield np.ones(VALUES_MAX)
        return Result("", {"last": total[-1]})

    sites = Sites(names=NAMES[:3])
    for name in NAMES[:3]:
        sites.start(name, planner=lambda _: Plan(("large",), {}, large), approves_all=True)
        sites[name].ask(Question("large", {"by": name}), 0)
    sites.settle()
    assert [sites.result(number=number) for number in (1, 2, 3)] == [{"last": 3}] * 3
    largest = Answer(bytes(32), 999, bytes(31 * 48 + 12 + 8 * VALUES_MAX + 16))
    assert 480_000 < len(messages.pack_answers([largest] * 3)) < 500_000


# --- editions, refunds, and the questions of a study ---------------------------------------------


@pytest.mark.parametrize(("offered", "end"), [(1, "left"), (2, "done"), (7, "done")])
def test_a_question_that_was_approved_with_outdated_programs_is_not_answered(
    offered, end, monkeypatch
):
    sites = Sites(approving=())
    with monkeypatch.context() as other_release:
        other_release.setattr("p2pfl.products.sums.rules.respondent.EDITION", offered)
        sites.ask()
    for name in NAMES[1:]:
        sites[name].approve(1, sites.now)
    sites.settle()
    assert end in {sites[name].records[1].end for name in NAMES}
    assert [sites[name].records[1].has_result for name in NAMES] == [end == "done"] * len(NAMES)


def counting_first(sites, name):
    def planner(question):
        plan = plan_of(sites.rows[name], question)
        rows = {**plan.rows, "count": sites.rows[name].view(np.uint64).copy()}
        return replace(plan, rows=rows, counted=("count",))

    sites.start(name, planner=planner)


def test_a_question_that_stops_at_its_first_count_has_summed_no_column():
    sites = Sites()
    for name in NAMES:
        counting_first(sites, name)
    assert sites.ask(Question("mean", {"skip": 30})).reason == "too few rows"
    assert sites.ask().has_result
    sites.rows["north"] = sites.rows["north"][1:]
    sites["north"].on_rows_changed()
    assert "question 1 has summed count over the same rows" in sites.ask().warnings[0]


def test_a_refund_leaves_the_charge_of_an_equal_question_that_goes_on():
    sites = Sites()
    accounts = sites["north"].accounts
    plan = replace(plan_of(sites.rows["north"], MEAN), counted=())
    accounts.charge(plan, 1, b"stops")
    accounts.charge(plan, 2, b"goes on")
    accounts.refund(plan, 1, b"stops")
    assert [one.question for one in accounts.ledger.shown] == [2]


def study_of(*listed):
    sites = Sites(approving=())
    for name in NAMES:
        sites.start(name, listed=listed)
    sites.settle()
    return sites


def test_listed_questions_are_answered_once_and_a_repeat_waits_for_a_person():
    listed = MEAN, Question("mean", {"column": "y"})
    sites = study_of(*listed)
    sites.start("south", listed=listed)
    sites.settle()
    for name in NAMES:
        assert [(one.asker, one.has_result) for one in sites[name].records.values()] == [
            ("the study", True)
        ] * 2
    sites.ask(MEAN)
    assert sites["south"].listed_numbers() == [1, 2]
    assert not sites["south"].records[3].is_approved


def test_a_listed_question_with_a_warning_waits_for_a_person_and_may_be_declined():
    sites = study_of(MEAN, Question("mean", {"skip": 1}), Question("mean", {"column": "y"}))
    assert not any(sites[name].records[2].answers for name in NAMES)
    assert sites["east"].records[2].warnings
    sites["east"].decline(2, sites.now)
    sites.settle()
    assert [one.has_result for one in sites["north"].records.values()] == [True, False, True]


def grown(sites, name, rows, listed):
    sites.rows[name] = np.r_[sites.rows[name], np.random.default_rng(99).random(rows) + 1]
    sites.start(name, listed=listed)
    sites.settle()


def test_listed_questions_are_asked_again_for_new_rows_once_every_site_wants_that():
    listed = MEAN, Question("mean", {"column": "y"})
    sites = study_of(*listed)
    grown(sites, "north", 20, listed)
    assert (sites["north"].outdated(), sites["south"].outdated()) == ([1, 2], [])
    assert len(sites["north"].records) == 2
    for name in NAMES:
        assert not any(one.answers for one in sites["north"].records.values())
        assert sites[name].ask_again(sites.now) == 3
        sites.start(name, listed=listed)
        sites.settle()
    pooled = np.concatenate(list(sites.rows.values())).mean()
    for name in NAMES:
        assert (sites[name].earlier_listed_numbers(), sites[name].listed_numbers()) == (
            [[1, 2]],
            [3, 4],
        )
        assert sites.result(name, 4)["mean"] == pytest.approx(pooled)
    assert sites["north"].outdated() == [1, 2]


def test_a_next_run_with_a_few_new_rows_waits_for_a_person():
    sites = study_of(MEAN)
    grown(sites, "north", 3, [MEAN])
    for name in NAMES:
        sites[name].ask_again(sites.now)
    sites.settle()
    assert "but for 3" in sites["north"].records[2].warnings[0]
    assert stands(sites, "south", 2) == "waits for the approval of north"


def test_a_question_that_only_another_site_lists_is_not_answered():
    sites = Sites(approving=())
    sites.start("north", listed=[MEAN])
    sites.settle()
    assert not sites["south"].records
