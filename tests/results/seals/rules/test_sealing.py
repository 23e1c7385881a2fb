"""The decisions of sealing, among sites that pass their statements by hand."""

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest

from p2pfl.core.results.seal import SIGNED_AT, SINCE, Receipt, Site
from p2pfl.results.seals.rules.ledger import StatementLedger
from p2pfl.results.seals.rules.phases import Phase
from p2pfl.results.seals.rules.proposer import Proposer, Step
from p2pfl.results.seals.rules.sealing import PLATEAU, Sealing, Situation, Terms
from p2pfl.results.seals.rules.statement import Answer, Proposal, Statement

LISTED = ("north", "south", "west")
WAIT_S = 600


class Swarm:
    """Sites that all reach each other; it also serves as their table of peers."""

    reachability = SimpleNamespace(indirect={})

    def __init__(self, *names, listed=()):
        self.listed = listed
        self.now = 0
        self.dates, self.denied = {}, set()
        self.here, self.proposers, self.statements = {}, {}, {}
        self.sites = [self.start(name) for name in names]
        self.spread()

    def is_member(self, node):
        return node in self.here

    def was_heard(self, node):
        return False

    def has_exited(self, node):
        return node not in self.here

    def trainers(self):
        return {}

    def peer(self, node):
        return self.statements[node]

    def situation(self, name=""):
        today = self.dates.get(name, 0)
        steps, traffic_bytes = 100 * self.now, 10**6 * self.now
        return Situation(steps, steps, traffic_bytes, 50, False, "", False, False, self.now, today)

    def start(self, name, *, me=None, last_run=math.inf, **stated):
        me = me or f"{len(self.proposers):032x}"
        first = replace(Statement(name, "0" * 16, has_data=True, members=3), **stated)
        ledger = StatementLedger(
            me=me,
            swarm="heart",
            is_member=self.is_member,
            is_signed=None,
            is_robust=False,
            statements={me: first},
            last_run=last_run,
        )
        terms = Terms(first.run, WAIT_S, self.listed, is_excluded=self.denied.__contains__)
        site = Sealing(ledger, self, terms, self.situation(), 0)
        self.here[me], self.proposers[me] = site, Proposer(site)
        return site

    def restart(self, site, **changes):
        own = site.ledger.own
        return self.start(own.name, me=site.ledger.me, result=own.result, **changes)

    def stop(self, site):
        del self.here[site.ledger.me]
        self.spread()

    def spread(self):
        for _ in range(3):
            self.statements |= {node: site.ledger.own for node, site in self.here.items()}
            for site in self.here.values():
                site.observe(self.statements, {}, self.situation(site.ledger.own.name))

    def work(self, seconds, silent=None):
        """Let the time pass, and then have all do what their rules say."""
        self.now += seconds
        for _ in range(8):
            self.spread()
            for site in self.here.values():
                for seal in site.seals.better()[:1]:
                    site.state(result=seal)
                self._propose(site)
                if site is not silent:
                    self._sign(site)

    def work_until_ended(self):
        for _ in range(10):
            self.work(10)
        assert self.phases() == {Phase.ENDED}
        (final,) = {site.final for site in self.here.values()}
        return final

    def phases(self):
        return {site.phase for site in self.here.values()}

    def _propose(self, site):
        proposer = self.proposers[site.ledger.me]
        match proposer.to_propose():
            case Step.FRESH:
                site.pace.on_proposal(site.situation.steps, 0, 0)
                trainers = {node: one.name for node, one in self.statements.items()}
                candidate = proposer.fresh_candidate(
                    self.now.to_bytes(32), trainers, site.situation.age
                )
            case Step.AGAIN:
                before = site.ledger.own.proposal.candidate
                candidate = proposer.next_draft(before, before.model)
            case Step.FINAL:
                candidate = proposer.final_candidate()
            case _:
                return
        site.state(proposal=Proposal(candidate, candidate.model))

    def _sign(self, site):
        if proposal := site.to_answer():
            one, me, name = proposal.candidate, site.ledger.me, site.ledger.own.name
            facts = self.proposers[me].facts_for(one)
            receipt = Receipt(me, name, one.digest, one.model, 50, 10, 1.0, (), facts, b"", b"")
            site.on_answer(one, Answer(one.digest, one.number, receipt=receipt))


def test_a_run_gathers_trains_awaits_and_ends_at_a_plateau():
    swarm = Swarm("north", "south")
    assert swarm.phases() == {Phase.GATHERING}
    west = swarm.start("west")
    swarm.spread()
    assert swarm.phases() == {Phase.TRAINING}
    swarm.stop(west)
    swarm.work(10)
    assert swarm.phases() == {Phase.AWAITING}
    assert swarm.sites[0].seals.best is None
    swarm.restart(west)
    final = swarm.work_until_ended()
    assert (final.is_complete, final.candidate.ending) == (True, PLATEAU)


@pytest.mark.parametrize("away", range(3))
def test_after_any_site_returns_the_next_seal_waits_until_its_data_are_learnt_again(away):
    swarm = Swarm(*LISTED)
    absent, other = swarm.sites[away], swarm.sites[away - 1]
    swarm.work(10)
    first = other.seals.best
    swarm.stop(absent)
    swarm.work(20)
    swarm.restart(absent)
    swarm.work(1)
    assert other.seals.best == first
    swarm.work(10)
    assert other.seals.best != first


def test_the_last_model_stays_the_same_while_a_site_may_be_fetching_it_from_a_relay():
    swarm = Swarm(*LISTED)
    north, _, west = swarm.sites
    north.finish("it is time")
    swarm.work(1, silent=west)
    first = north.ledger.own.proposal.candidate
    for _ in range(4):
        swarm.work(40, silent=west)
    assert north.ledger.own.proposal.candidate.number > first.number
    final = swarm.work_until_ended()
    assert (final.is_complete, final.candidate.model) == (True, first.model)


def test_a_plateau_at_chance_does_not_end_the_run_and_the_patience_begins_after_it():
    swarm = Swarm(*LISTED)
    usual = swarm.situation
    swarm.situation = lambda name: replace(usual(name), is_guessing=True)
    for _ in range(12):
        swarm.work(10)
    assert swarm.phases() == {Phase.TRAINING}
    assert swarm.sites[0].plateau.expected_at is None
    swarm.situation = usual
    swarm.work(20)
    assert swarm.phases() == {Phase.TRAINING}
    for _ in range(20):
        swarm.work(10)
    assert swarm.work_until_ended().candidate.ending == PLATEAU


def test_the_plateau_comes_when_it_was_expected():
    swarm = Swarm(*LISTED)
    north = swarm.sites[0]
    swarm.work(10)
    assert north.plateau.expected_at is None
    swarm.work(10)
    assert north.plateau.expected_at == 40
    swarm.work(10)
    assert north.phase is Phase.TRAINING
    swarm.work(10)
    assert north.phase is Phase.ENDED


def test_a_plateau_from_before_a_site_came_does_not_end_the_run():
    swarm = Swarm("north", "south")
    for _ in range(5):
        swarm.work(10)
    assert swarm.sites[0].plateau.is_reached
    swarm.start("west")
    assert swarm.work_until_ended().is_complete


def test_training_goes_on_if_the_site_that_asked_for_the_end_has_gone():
    swarm = Swarm(*LISTED)
    swarm.sites[2].finish("enough")
    swarm.spread()
    assert swarm.phases() == {Phase.ENDING}
    swarm.stop(swarm.sites[2])
    assert swarm.phases() == {Phase.AWAITING}


def test_after_the_wait_the_run_ends_with_what_the_absent_site_has_signed():
    swarm = Swarm(*LISTED)
    swarm.work(10)
    west = swarm.sites[2]
    swarm.stop(west)
    swarm.work(WAIT_S - 1)
    assert swarm.phases() == {Phase.AWAITING}
    final = swarm.work_until_ended()
    assert (final.is_complete, final.model_id) == (True, west.ledger.result.model_id)


def test_an_end_names_a_site_that_does_not_sign_and_at_last_does_without_it():
    swarm = Swarm(*LISTED)
    north, _, west = swarm.sites
    north.finish("enough")
    swarm.work(0, silent=west)
    swarm.work(20, silent=west)
    assert [*north.overdue().values()] == ["west"]
    swarm.work(WAIT_S, silent=west)
    assert north.final.shortfall == "west did not sign it"


@pytest.mark.slow
def test_a_second_south_does_not_stand_in_for_west():
    swarm = Swarm("north", "south", "south", listed=LISTED)
    north, _, double = swarm.sites
    swarm.work(10)
    assert swarm.phases() == {Phase.GATHERING}
    assert (north.attendance.lacking, north.attendance.doubled) == (["west"], ["south"])
    swarm.stop(double)
    swarm.start("west")
    final = swarm.work_until_ended()
    assert (final.is_complete, tuple(final.sites.values())) == (True, LISTED)


def test_an_end_without_a_listed_site_is_partial_whatever_the_count():
    swarm = Swarm("north", "south", "south", listed=LISTED)
    swarm.sites[0].finish("enough")
    assert swarm.work_until_ended().shortfall == "west did not take part in it"


def test_a_meeting_that_an_earlier_release_has_only_counted_is_none():
    swarm = Swarm("north", "south", "south", listed=LISTED)
    north, old, _ = swarm.sites
    met = tuple(Site(one.node, one.name, 0) for one in old.roster.sites)
    stated = swarm.statements | {old.ledger.me: replace(old.ledger.own, met=met)}
    north.observe(stated, {}, swarm.situation())
    assert north.ledger.own.met == ()


@pytest.mark.slow
def test_a_double_that_comes_later_holds_the_run_up_and_is_not_missed_afterwards():
    swarm = Swarm(*LISTED, listed=LISTED)
    double = swarm.start("south")
    swarm.work(10)
    swarm.work(10)
    assert swarm.phases() == {Phase.AWAITING}
    swarm.stop(double)
    assert swarm.work_until_ended().is_complete


def test_without_a_list_sites_may_share_a_name():
    assert Swarm("laptop", "laptop", "laptop").work_until_ended().is_complete


def test_a_finished_site_follows_into_the_next_run_even_if_that_has_another_spec():
    swarm = Swarm(*LISTED)
    swarm.work_until_ended()
    south = swarm.restart(swarm.sites[1])
    assert south.phase is Phase.HANDING_OUT
    swarm.restart(swarm.sites[0], run=2, layout="1" * 16)
    swarm.spread()
    assert (south.phase, south.ledger.own.run) == (Phase.GATHERING, 2)


def test_a_site_that_keeps_out_of_the_next_run_is_not_counted_in_it():
    swarm = Swarm(*LISTED)
    first = swarm.work_until_ended()
    north = swarm.restart(swarm.sites[0], run=2)
    west = swarm.restart(swarm.sites[2], last_run=1)
    swarm.work(10)
    swarm.work(10)
    assert (north.phase, north.roster.names) == (Phase.GATHERING, ["north", "south"])
    assert (west.phase, west.ledger.own.result) == (Phase.HANDING_OUT, first)


@pytest.mark.slow
def test_a_late_site_denies_the_credit_that_release_0_5_gives_it_for_an_earlier_run():
    swarm = Swarm(*LISTED)
    swarm.work_until_ended()
    swarm.stop(swarm.sites[2])
    north = swarm.restart(swarm.sites[0], run=2)
    swarm.work(10)
    swarm.work(10)
    assert "west" in north.ledger.result.trainers.values()
    swarm.restart(swarm.sites[2])
    north.state(ending=PLATEAU)
    assert swarm.work_until_ended().shortfall == "west did not take part in it"


def test_sites_sign_their_own_date_if_the_proposer_has_another():
    swarm = Swarm("north", "south", "west")
    swarm.dates = {"north": 60, "south": 1.8e9, "west": 1.8e9}
    final = swarm.work_until_ended()
    assert final.candidate.at == 60
    assert {one.name: float(one.fact(SINCE)) for one in final.receipts} == swarm.dates
    assert [one.fact(SIGNED_AT) for one in final.receipts] == ["", "1800000000", "1800000000"]


@pytest.mark.parametrize("set_to", [60, 1.9e9])
def test_setting_a_clock_neither_ends_nor_prolongs_the_wait_for_a_missing_site(set_to):
    swarm = Swarm()
    north, south = (swarm.start(name, members=0) for name in ("north", "south"))
    swarm.dates["north"] = 1.8e9
    for _ in range(3):
        swarm.work(60)
    del swarm.statements[south.ledger.me]
    swarm.stop(south)
    swarm.dates["north"] = set_to
    swarm.spread()
    assert not north.attendance.has_given_up
    swarm.now += 86_401
    swarm.spread()
    assert north.attendance.has_given_up


@pytest.mark.parametrize("is_study", [False, True])
def test_only_a_study_waits_for_a_site_that_is_excluded(is_study):
    names = "north", "south", "west"
    swarm = Swarm(*names, listed=names * is_study)
    swarm.work(10)
    north, _, west = swarm.sites
    swarm.denied.add(west.ledger.me)
    swarm.stop(west)
    swarm.work(1)
    assert swarm.phases() == {Phase.AWAITING if is_study else Phase.ENDED}
    assert is_study or north.final.candidate.ending == "west may no longer take part"


def test_a_swarm_without_an_end_seals_on_once_an_absent_site_is_excluded():
    swarm = Swarm()
    north, _, west = (swarm.start(name, members=0) for name in ("north", "south", "west"))
    swarm.spread()
    assert north.ask_for_seal()
    swarm.work(10)
    swarm.stop(west)
    assert not north.ask_for_seal()
    swarm.denied.add(west.ledger.me)
    swarm.spread()
    assert north.ask_for_seal()
    swarm.work(10)
    assert sorted(north.seals.best.signers.values()) == ["north", "south"]
