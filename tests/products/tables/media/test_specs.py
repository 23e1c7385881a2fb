"""Embedded columns in summaries, specs, the agreement on them, and private training."""

import asyncio
import re

import numpy as np
import pytest

from p2pfl.build.options import config_from_options
from p2pfl.config import PrivacyConfig
from p2pfl.core.privacy.budget import Budget
from p2pfl.errors import ConfigError, WireError
from p2pfl.learning.private.private import Mechanism
from p2pfl.products import media
from p2pfl.products.tables.kinds.embedding import LENGTH, PRIVATE_LENGTH
from p2pfl.products.tables.model.carry_over import carry_over
from p2pfl.products.tables.model.predictor import Predictor
from p2pfl.products.tables.spec.agreement import Offer, conflict, decide, misfit
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec_file import read_spec, spec_of_model, spec_text
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.products.tables.task.task import TableTask
from tests.products.tables.made_up import learner, trained, write
from tests.products.tables.media.made_up import HASHED, site, tickets
from tests.sim.sites import Sites, until

TEAM = {"label": "team"}


def inputs(one, spec):
    return one.examples(spec).inputs(np.arange(one.table.rows))


def with_ages(rows):
    return [row | {"age": at % 7} for at, row in enumerate(rows)]


def test_inputs_are_centred_on_all_sites_and_have_the_usual_length():
    sites = [site(tickets(40, teams=[team]), **TEAM) for team in ("billing", "login")]
    spec = fit_spec(Summary.unpack(one.summary.pack()) for one in sites)
    found = np.concatenate([inputs(one, spec) for one in sites])
    assert np.abs(found.mean(axis=0)).max() < 0.02
    assert np.sqrt(np.square(found).sum(axis=1).mean()) == pytest.approx(LENGTH, rel=0.01)
    private = spec.for_privacy()
    assert np.linalg.norm(inputs(sites[0], private), axis=1) == pytest.approx(PRIVATE_LENGTH)
    assert not private.columns[0].mean


def test_no_mean_is_published_of_few_rows_or_by_a_site_that_withholds():
    assert not site(tickets(9), kind="body=text", **TEAM).summary.columns[0].mean
    summary = site(tickets(40), **TEAM).summary
    (column,) = summary.withheld().columns
    assert (column.mean, column.rows, column.backbone) == ((), 0, summary.columns[0].backbone)


def test_a_new_mean_changes_no_prediction():
    one = site([*tickets(40), {"body": "", "team": "login"}], **TEAM)
    before = learner(one)
    after = learner(
        one, fit_spec([one.summary, site(tickets(90, teams=["login"]), **TEAM).summary])
    )
    assert after.spec.columns != before.spec.columns
    weights = trained(before, 100)
    carried = carry_over(before.network, weights, after.network, after.initial())
    old = Predictor(before.spec, weights).outputs(one.table)
    assert Predictor(after.spec, carried).outputs(one.table) == pytest.approx(old, abs=1e-4)


def test_another_backbone_is_a_conflict_and_takes_over_no_weights():
    ours = site(tickets(40), **TEAM)
    theirs = site(tickets(80), text_model="big/one", **TEAM)
    why = "it embeds 'body' with 'big/one', not 'stand-in'; give both the same --text-model"
    offer = Offer(spec=fit_spec([theirs.summary]), is_pinned=True)
    assert conflict(ours.summary, theirs.summary.withheld()) == why
    assert misfit(ours.summary, offer.spec) == why
    summaries = {"a": ours.summary, "b": theirs.summary}
    assert decide("a", summaries, [offer]).spec == fit_spec([ours.summary])
    old, new = learner(theirs), learner(ours)
    assert carry_over(old.network, trained(old, 10), new.network, new.initial()) is None
    as_category = site(tickets(40), kind="body=category", **TEAM).summary
    assert conflict(as_category, ours.summary).endswith("give both the same --kind")


def test_the_spec_of_a_peer_makes_no_site_embed_a_column_or_ask_for_a_backbone(backbones):
    rows = with_ages(tickets(60))
    ours = site(rows, **TEAM)
    theirs = site(rows * 2, kind=("body=text", "age=category"), text_model="their/own", **TEAM)
    embedded = backbones.embedded
    assert misfit(ours.summary, fit_spec([theirs.summary])).endswith("give --kind body=text")
    spec = decide("a", {"a": ours.summary, "b": theirs.summary}, []).spec
    assert spec.kinds == {"age": "category", "body": "text"}
    assert list(ours.examples(spec).table.features) == ["age"]
    assert (backbones.embedded, backbones.pins) == (embedded, [])


def test_a_site_says_when_larger_ones_leave_its_text_out(tmp_path, caplog):
    table = write(tmp_path / "a.csv", with_ages(tickets(40)))
    task = TableTask(
        config_from_options({"task": table, "kind": "body=text"} | TEAM, where=""), 0, None
    )
    larger = site(with_ages(tickets(90)), **TEAM).summary
    task.learner(fit_spec([task.summary, larger, larger]))
    assert "give the other sites --kind body=text too" in caplog.text


@pytest.mark.parametrize("wrong", [{"mean": (0.1,)}, {"digest": "../x"}, {"dimensions": 10**6}])
def test_a_summary_beyond_its_bounds_is_refused(wrong):
    summary = site(tickets(40), **TEAM).summary
    forged = summary.model_copy(update={"columns": (summary.columns[0].model_copy(update=wrong),)})
    with pytest.raises(WireError):
        Summary.unpack(forged.pack())


def test_a_spec_survives_its_file_and_can_be_written_by_hand(tmp_path):
    path = tmp_path / "spec.toml"
    spec = fit_spec([site(tickets(40), **HASHED).summary])
    path.write_text(spec_text(spec))
    assert read_spec(path) == spec
    head = 'version = 2\n[label]\nname = "class"\nkind = "category"\nclasses = ["a", "b"]\n'
    path.write_text(f'{head}[[columns]]\nname = "image"\nkind = "image"\n')
    assert (read_spec(path).backbones, read_spec(path).hidden) == (
        {"image": media.known("image")},
        (),
    )
    path.write_text(f'{path.read_text()}model = "some/other"\n')
    with pytest.raises(ConfigError, match="'some/other' needs its digest"):
        read_spec(path)


def test_the_private_rate_follows_the_noisy_count_and_not_the_rows():
    spec = fit_spec([site(tickets(40), **TEAM).summary]).for_privacy()

    def rate(rows, budget):
        mechanism = Mechanism(budget, np.random.default_rng(0).bytes)
        return learner(site(tickets(rows), spec, True), spec, mechanism=mechanism)._rate

    budget = Budget(PrivacyConfig(epsilon=3))
    assert rate(200, budget) == rate(300, budget) < rate(300, Budget(budget.config))


@pytest.mark.parametrize(("epsilon", "told"), [(0.2, ["are"]), (3, ["may be"]), (10, [])])
def test_a_private_site_says_when_its_rows_are_too_few(tmp_path, caplog, epsilon, told):
    path = tmp_path / "spec.toml"
    path.write_text(spec_text(fit_spec([site(tickets(40), **TEAM).summary])))
    options = {"task": write(tmp_path / "a.csv", tickets(500)), "spec": path, "epsilon": epsilon}
    config = config_from_options(options, where="test")
    TableTask(config, 0, None).first_learner(Mechanism(Budget(config.privacy)))
    assert re.findall("rows (.*) too few to gain anything", caplog.text) == told


@pytest.mark.extended
def test_a_late_class_is_learnt_and_stays_in_the_result_when_its_site_leaves(tmp_path):
    sites = Sites(tmp_path, members=3, wait_minutes=0.5, **TEAM)
    east, west, late = (
        sites.add(team, tickets(60, teams=[team]), step_s=0.02)
        for team in ("billing", "login", "delivery")
    )

    def sealed_spec():
        found = east.disk.listing().find("sealed") and east.disk.choose("sealed")
        return found and spec_of_model(found.about, tmp_path)

    async def script():
        sites.start(east, west)
        await asyncio.sleep(8)
        sites.start(late)
        await until(lambda: sealed_spec() and len(sealed_spec().classes) == 3)
        sites.world.kill(late)
        await until(lambda: not east.process, 300)

    sites.play(script)
    rows = tickets(90, 1, ("billing", "login", "delivery"))
    predicted = Predictor(sealed_spec(), east.disk.choose().saved.weights).predict(rows)
    assert np.mean(predicted == [row["team"] for row in rows]) > 0.9
