"""The report on what nodes have sealed by themselves, in virtual time."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec_file import spec_text
from tests.cli.commands import json_output, output
from tests.products.tables.made_up import patients, site
from tests.report.sealed import exported, seal_of
from tests.report.test_command import page_of
from tests.results.seals.runs import Run, until_ended
from tests.sim.seal_checks import stored_seal
from tests.sim.sites import until
from tests.tiers import extended_case


def as_in_open_swarm(receipt):
    """The simulator does not sign with Ed25519."""
    facts = tuple(fact for fact in receipt.facts if fact.name != "signed")
    return replace(receipt, facts=facts, proof=b"")


@pytest.mark.slow
def test_the_report_tells_what_each_site_has_chosen_to_share(tmp_path):
    spec = fit_spec([site(patients(300, 9)).summary]).for_privacy()
    (tmp_path / "spec.toml").write_text(spec_text(spec), "utf-8")
    run = Run(tmp_path, members=3, minutes=0.1, spec=str(tmp_path / "spec.toml"))
    privacy = {"epsilon": 3, "members": 1, "steps": 12, "hours": 0, "records": 100}
    hosts = [
        run.site("open", rows=patients(400), subgroup="ward"),
        run.site("quiet", 1, share_stats=False, subgroup="ward"),
        run.site("noisy", 2, privacy=privacy, subgroup="ward"),
    ]

    async def script():
        run.start()
        return await until_ended(*hosts)

    seal = run.play(script)
    seal = replace(seal, receipts=tuple(map(as_in_open_swarm, seal.receipts)))
    file = exported(tmp_path, Network(spec).layout, hosts[0].disk.choose().saved.weights, seal)
    found = json_output("report", file, "--out", tmp_path / "report.html")
    assert found["verification"]["status"] == "unsigned"
    assert [one["name"] for one in found["sites"] if one["figures"]] == ["open"]
    assert [one["sites"] for one in found["overall"]["subgroups"]] == [["open"]]
    page = (tmp_path / "report.html").read_text("utf-8")
    assert "No scores from quiet: scores are withheld by choice" in page
    assert "No scores from noisy: differential privacy" in page
    assert "counts for each column, with noise" in page


@pytest.mark.parametrize(
    ("stated", "date"), [("1700000000", "2023-11-14"), ("soon", ""), ("9" * 99, "")]
)
def test_a_proposer_in_1970_does_not_date_the_report(tmp_path, stated, date):
    layout = Network(fit_spec([site(patients(50)).summary])).layout
    weights = np.zeros(layout.size, np.float32)
    seal = seal_of(layout, weights, {"pi": {}, "desk": {"facts": {"signed_at": stated}}}, at=60.0)
    file = exported(tmp_path, layout, weights, seal)
    found = json_output("report", file, "--out", tmp_path / "report.html")
    assert found["run"]["sealed_at"][:10] == date
    assert "a clock may be wrong" in (tmp_path / "report.html").read_text("utf-8")


async def ended_run(run, number, *hosts):
    """Run these sites to their first seal of this run; return what an export of it takes."""
    for host in hosts:
        run.options(host).update(members=len(hosts), next_run=number > 1)
    run.start(*hosts)
    await until(lambda: all((s := stored_seal(h)) and s.candidate.run == number for h in hosts))
    layout = hosts[0].node.layout
    await hosts[0].node.sealer.finish()
    seal = await until_ended(*hosts)
    seal = replace(seal, receipts=tuple(map(as_in_open_swarm, seal.receipts)))
    return layout, hosts[0].disk.choose().saved.weights, seal, f"run-{number}.safetensors"


@pytest.mark.extended
def test_later_reports_name_a_site_that_has_withdrawn_and_the_class_that_left_with_it(tmp_path):
    run = Run(tmp_path)
    staying = run.add_sites(2)
    leaving = run.site("lakeside", rows=patients(200, 5, severe=True))

    async def script():
        first = await ended_run(run, 1, *staying, leaving)
        await ended_run(run, 2, *staying)
        return first, await ended_run(run, 3, *staying)

    first, third = (exported(tmp_path, *one) for one in run.play(script))
    absent = "No site has a record of “severe”"
    assert absent not in page_of(first).text
    text = page_of(third).text
    assert absent in text.partition("Right answers")[0]
    assert "an earlier run, which also learnt at lakeside." in text
    assert "Not all earlier sites" not in text
    assert absent in output("predict", third, tmp_path / "east.csv")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("north", "At north, another node has trained"),
        extended_case("laptop", "Which records north trained on"),
    ],
)
def test_a_site_on_a_new_computer_does_not_vouch_for_its_test_records(tmp_path, name, words):
    run = Run(tmp_path)
    east, north = run.add_sites(2)
    new = run.site("laptop", 1)
    new.name = run.options(new)["name"] = name

    async def script():
        await ended_run(run, 1, east, north)
        return await ended_run(run, 2, east, north), await ended_run(run, 3, east, new)

    before, after = (page_of(exported(tmp_path, *one)).text for one in run.play(script))
    assert "never trained on" in before
    assert "never trained on" not in after
    assert words in after
