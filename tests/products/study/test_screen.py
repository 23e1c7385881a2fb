"""Each sentence of the screen against what a member receives, for each kind of study.

The sites are real nodes on loopback. tests/products/roster/test_site.py does this for secure sums.
"""

import json
import zlib
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace

import aiohttp
import click
import pytest

import p2pfl
from p2pfl.build import run_node
from p2pfl.cli.node import _with_next_step
from p2pfl.cli.options import PARTIAL
from p2pfl.errors import PartialResultError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.products.cli.join import _write_report, join
from p2pfl.products.cli.report_file import ReportFile
from p2pfl.products.join_page.results import result_of_training
from p2pfl.products.tables.analytics.findings import Findings
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.report.content import make_report
from p2pfl.report.page import alerts, render
from p2pfl.saved_models import read_model
from p2pfl.storage.state_files import FINISH_REQUEST
from tests.products.roster.clinics import until
from tests.products.study.studies import COLUMNS, LOOPBACK, RANGES, checked, invitation_to, said
from tests.products.tables.made_up import patients, write

pytestmark = pytest.mark.slow

SECRETS = (b"hiv_status", b"reactive", b"patient_id", b"Meier", b"north.csv", b"itches")
SLOWLY = {"step_s": 0.002}
NOTE = {"name": "note", "kind": "text", "model": "hashed"}


def report_file(folder, site):
    return ReportFile(folder / "report.html", site.study.digest, overwrite=False)


@pytest.fixture(autouse=True)
def _budgets_of_this_test(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "user"))


def rows_of(seed):
    """Patients with two visits each, and columns that no study here lists."""
    return [
        row
        | {"hiv_status": "reactive" if at % 2 else "no", "patient_id": f"Meier-{seed}-{at // 2}"}
        | {"note": f"it itches since {at} days, and looks {row['state']}"}
        for at, row in enumerate(patients(300, seed))
    ]


@asynccontextmanager
async def swarm(folder, invitation, **own):
    """Run north with these settings, and south; yield north's check and both nodes."""
    async with AsyncExitStack() as stack:
        sites, nodes = [], []
        for seed, (name, more) in enumerate({"north": own, "south": {}}.items()):
            more = more | {"peers": [node.address for node in nodes]} | SLOWLY
            sites.append(checked(folder, invitation, name, rows_of(seed), **more))
            sites[-1].approve()
            nodes.append(await stack.enter_async_context(run_node(sites[-1].prepare())))
        await until(lambda: all(one.node.state.mixes > 3 for one in nodes))
        yield sites[0], *nodes


def documents_of(north, south):
    """What south holds of north's documents, by name."""
    held = south.node.documents.store
    return {one.name: one.data for one in held if one.author == north.id and one.data}


async def served_by(node, invitation):
    """All that a holder of the key can ask a node for."""
    context = Credentials.observer(invitation.key).client_context()
    pages = []
    async with aiohttp.ClientSession() as client:
        for route in ("v1/status", "v1/data", "v1/view", "metrics"):
            async with client.get(f"https://{node.address}/{route}", ssl=context) as reply:
                assert reply.status == 200, route
                pages.append(await reply.read())
    return pages


async def report_of(folder, name, *nodes):
    (folder / name / FINISH_REQUEST).touch()
    for node in nodes:
        await node.stopped()
    return make_report(read_model(folder / name, None), folder / name, 0.0)


def leaked(*sent):
    plain = list(sent)
    for data in sent:
        with suppress(zlib.error):  # the documents of tables are compressed
            plain.append(zlib.decompress(data))
    return [secret for secret in SECRETS if any(secret in data for data in plain)]


@pytest.mark.extended
async def test_a_site_sends_statistics_and_scores_of_the_used_columns_only(tmp_path, caplog):
    invitation = invitation_to(subgroups=["ward"], holdout=0.4)
    async with swarm(tmp_path, invitation) as (site, north, south):
        assert "pulse, cost, hiv_status, patient_id, note. Neither" in said(site, "Not used")
        assert "groups of 10 rows or more" in said(site, "Leaves")
        assert "also by ward" in said(site, "Leaves")
        assert "main directions of its latest updates" in said(site, "Leaves")
        write(site.data, [{"hiv_status": "reactive", "age": 1}])
        await until(lambda: "do not fit the study" in json.dumps(north.status()) + caplog.text)
        served = await served_by(north, invitation)
        report = await report_of(tmp_path, "south", north, south)
        sent = documents_of(north, south)
    summary = Summary.unpack(sent["summary"])
    assert (summary.rows, list(summary.features)) == (300, ["age", "ward"])
    assert min(group.rows for group in summary.features["age"].groups) >= 10
    assert leaked(*sent.values(), *served, render(report).encode()) == []
    assert report.subject.classes == ("well", "ill")
    assert [one.column for one in report.sites[0].figures.subgroups] == ["ward"]
    assert 90 < report.sites[0].test_rows < 150
    assert report.run.study == site.study.digest
    assert not [alert for alert in alerts(report) if "study" in alert.title]


async def test_a_site_without_statistics_sends_only_names_and_its_number_of_rows(tmp_path):
    async with swarm(tmp_path, invitation_to(), table={"share_stats": False}) as (site, *nodes):
        assert "no statistic of a column" in said(site, "Leaves")
        report = await report_of(tmp_path, "south", *nodes)
        sent = documents_of(*nodes)
    summary = Summary.unpack(sent["summary"])
    assert summary.is_withheld
    assert [column.rows for column in (summary.label, *summary.columns)] == [0, 0, 0]
    assert Findings.unpack(sent["findings"]) == Findings(site="north")
    assert report.sites[0].figures is None
    with click.Context(join):
        assert _write_report(site, report_file(tmp_path, site), quiet=True) == 0
    assert leaked(*sent.values()) == []


async def test_a_paused_next_run_is_not_shown_as_ended_with_the_last_result(tmp_path):
    invitation = invitation_to()
    async with swarm(tmp_path, invitation) as (site, *nodes):
        await report_of(tmp_path, "south", *nodes)
    assert "run 1, which ended on 20" in result_of_training(site.state_dir, site.study).words
    assert not checked(tmp_path, invitation, rows=rows_of(0)).is_next_run_due
    assert checked(tmp_path, invitation, rows=rows_of(0) + rows_of(2)).is_next_run_due
    early = checked(tmp_path, invitation, rows=rows_of(0), stop={"next_run": True})
    async with run_node(early.prepare()):
        pass
    with click.Context(join):
        _write_report(early, report_file(tmp_path, early), quiet=True)
    assert not (tmp_path / "report.html").exists()
    async with swarm(tmp_path, invitation, stop={"next_run": True}) as (_, north, _):
        await until(lambda: north.status()["progress"]["state"] == "training")
        await until(lambda: len(north.node.sealer.trained_by()) == 2)
    assert result_of_training(site.state_dir, site.study) is None
    with click.Context(join):
        _write_report(site, report_file(tmp_path, site), quiet=True)
    assert not (tmp_path / "report.html").exists()


async def test_sites_are_warned_if_none_of_them_shares_statistics(tmp_path, caplog):
    invitation, peers = invitation_to(), []
    async with AsyncExitStack() as stack:
        for name in ("north", "south"):
            site = checked(
                tmp_path, invitation, name, table={"share_stats": False}, peers=peers, **SLOWLY
            )
            site.approve()
            peers = [(await stack.enter_async_context(run_node(site.prepare()))).address]
        await until(lambda: "the columns are not scaled" in caplog.text)


@pytest.mark.extended
async def test_a_private_site_sends_noised_histograms_and_no_score_or_count(tmp_path):
    invitation = invitation_to(epsilon=2, columns=RANGES, minutes=0.5)
    own = {"privacy": {"epsilon": 1, "directory": str(tmp_path / "budget")}}
    async with swarm(tmp_path, invitation, **own) as (site, north, south):
        assert "epsilon 1 and delta 1e-05" in said(site, "Leaves")
        assert "No score, and no exact count." in said(site, "Leaves")
        assert "directions" not in said(site, "Leaves")
        served = await served_by(north, invitation)
        report = await report_of(tmp_path, "south", north, south)
        sent = documents_of(north, south)
    assert "summary" not in sent
    findings = Findings.unpack(sent["findings"])
    assert findings == Findings(site="north", noised=findings.noised)
    assert findings.noised.noise > 1
    assert json.loads(served[0])["accuracy"] is None
    assert [(one.rows, one.scores) for one in report.sites] == [(0, {}), (0, {})]
    for one, limit in zip(report.sites, (1, 2), strict=True):  # the histograms cost a third
        assert limit / 3 < float(one.facts["epsilon"]) <= limit
    assert leaked(*sent.values(), *served) == []


@pytest.mark.extended
async def test_a_site_with_texts_sends_their_mean_embedding_but_no_text(tmp_path):
    invitation = invitation_to(columns=[*COLUMNS, NOTE])
    async with swarm(tmp_path, invitation) as (site, north, south):
        assert "by hashing their words" in said(site, "Used")
        assert "the mean embedding" in said(site, "Leaves")
        assert "note" not in said(site, "Not used")
        served = await served_by(north, invitation)
        sent = documents_of(north, south)
    assert Summary.unpack(sent["summary"]).features["note"].mean
    assert leaked(*sent.values(), *served) == []


async def joined_by(folder, invitation, **options):
    """Run north under the study, and a node that has only the key; return north's node."""
    site = checked(folder, invitation, **SLOWLY)
    site.approve()
    options |= LOOPBACK | SLOWLY | {"label": "state", "ignore": ["pulse", "cost"], "name": "old"}
    options |= {"task": str(write(folder / "old.csv", patients(200))), "state_dir": folder / "old"}
    stack = AsyncExitStack()
    north = await stack.enter_async_context(run_node(site.prepare()))
    plain = replace(invitation, study="", addresses=(north.address,)).text
    return stack, north, await stack.enter_async_context(p2pfl.start_node(join=plain, **options))


async def test_the_report_names_a_site_that_took_part_without_the_study(tmp_path):
    label = {"name": "state", "kind": "category", "classes": ["ill", "well"]}
    stack, north, old = await joined_by(tmp_path, invitation_to(label=label))
    with pytest.raises(PartialResultError, match="south did not take part"):
        async with stack:
            await until(lambda: north.node.state.mixes > 3 and old.node.state.mixes > 3)
            report = await report_of(tmp_path, "north", north, old)
    (alert,) = [alert for alert in alerts(report) if "study" in alert.title]
    assert alert.text.endswith("settings of its own: old.")
    site = checked(tmp_path, invitation_to(label=label))
    assert _with_next_step("", north.status(), site.config)[1] == PARTIAL
    with click.Context(join):
        _write_report(site, report_file(tmp_path, site), quiet=True)
    assert "south did not take part" in (tmp_path / "report.html").read_text("utf-8")
    report_file(tmp_path, site).check()  # the same command may replace it


async def test_one_members_own_negative_does_not_change_the_studys_label(tmp_path, caplog):
    stack, north, _ = await joined_by(tmp_path, invitation_to(), negative="ill")
    async with stack:
        await until(lambda: "has not the study's columns and classes" in caplog.text)
        assert north.node.layout.facts["classes"] == "well, ill"
