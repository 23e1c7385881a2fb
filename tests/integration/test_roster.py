"""Three clinics behind NATs fit one regression by secure sums."""

from __future__ import annotations

from tests.integration.internet import needs_nat
from tests.integration.nodes import p2pfl
from tests.integration.roster import distance, fit
from tests.products.tables.made_up import patients, write


@needs_nat
async def test_sites_behind_nats_get_the_pooled_fit_though_one_is_killed(
    nodes, tmp_path, monkeypatch
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    names = "north", "south", "east"
    tables = [write(tmp_path / f"{name}.csv", patients(99, at)) for at, name in enumerate(names)]
    spec = tmp_path / "spec.toml"
    label = "--label", "state", "--negative", "well"
    await p2pfl("spec", *map(str, tables), *label, "--out", str(spec))
    results, _ = await fit(nodes, tmp_path, tables, spec, ["age", "pulse"])
    assert results == [results[0]] * 3
    assert distance(results[0], tables, "state", lambda state: state == "ill") < 1e-6
