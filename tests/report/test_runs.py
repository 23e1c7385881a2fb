"""The report on what nodes have sealed by themselves, in virtual time."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.tables.model.network import Network
from p2pfl.tables.spec.fitting import fit_spec
from p2pfl.tables.spec.spec_file import spec_text
from tests.cli.commands import json_output
from tests.report.sealed import exported, seal_of
from tests.results.runs import Run, until_ended
from tests.tables.made_up import patients, site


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
