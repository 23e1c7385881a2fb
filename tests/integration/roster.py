"""Odds ratios from real roster nodes, each behind a NAT, of which one is killed in the middle.

    python -m tests.integration.roster FOLDER

FOLDER has one CSV file for each hospital (UCI Heart Disease). The sites reach only one member
without data, with round trips of 80 ms. It prints the seconds from the last approval to the result
at all sites, and the distance to statsmodels' fit of the pooled rows. Needs root, iproute2 and
nftables.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from p2pfl.errors import StateError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.products.roster.questions_folder import Command, QuestionsFolder
from p2pfl.storage.identity import node_key
from tests.integration.internet import Internet
from tests.integration.nodes import PATIENCE_S, Nodes, p2pfl

ROUND_TRIP_S = 0.08
HEART = ("age", "sex", "cp", "trestbps", "chol", "thalach", "exang", "oldpeak")


async def until(site, claim):
    """Wait until a claim is true of the first question of a site."""
    archive = QuestionsFolder(site.state_dir).archive
    gives_up_at = time.monotonic() + PATIENCE_S
    while time.monotonic() < gives_up_at:
        try:
            if claim(archive.record(1)):
                return
        except StateError:
            pass  # it has not arrived
        await asyncio.sleep(0.05)
    raise AssertionError(site.report())


async def fit(nodes, folder, tables, spec, columns, round_trip_s=0.0):
    """Each site's result, and the seconds from the last approval until all had it."""
    key = SwarmKey.new()
    ids = {table.stem: node_key(folder / table.stem, swarm="default").node for table in tables}
    roster = folder / "roster.toml"
    roster.write_text("[sites]\n" + "".join(f'{name} = "{id_}"\n' for name, id_ in ids.items()))
    with Internet(1, len(tables), round_trip_s) as internet, closing(nodes):
        on = {"lan": internet, "observer": Credentials.observer(key)}
        nodes.start("host", "--key", key.text, "--port", "443", task="--no-data", host=0, **on)
        options = ["--key", key.text, "--peer", f"{internet.address(0)}:443"]
        options += ["--spec", str(spec), "--roster", str(roster)]
        asker, victim, *others = sites = [
            nodes.start(table.stem, *options, task=str(table), host=internet.site(at), **on)
            for at, table in enumerate(tables)
        ]
        await nodes.ready()
        question = Command(verb="ask", program="regress", arguments={"columns": columns})
        await asyncio.to_thread(QuestionsFolder(asker.state_dir).send, question)
        for site in (victim, *others):
            await until(site, lambda record: record.rows)
            approved_at = time.monotonic()
            approval = await p2pfl("questions", str(site.state_dir), "--approve", "1")
            assert approval.code == 0, approval.errors
        await until(victim, lambda record: record.sums >= 2)
        await victim.kill()
        assert not QuestionsFolder(victim.state_dir).archive.record(1).end
        victim.start()
        for site in sites:
            await until(site, lambda record: record.end)
        seconds = time.monotonic() - approved_at
    shown = [await p2pfl("questions", str(one.state_dir), "--show", "1", "--json") for one in sites]
    assert all(result.code == 0 for result in shown), [result.errors for result in shown]
    return [json.loads(result.out) for result in shown], seconds


def distance(found, tables, label, is_positive):
    """The largest difference of a coefficient or a limit from those of the pooled rows."""
    import pandas as pd
    from statsmodels.api import Logit, add_constant

    terms = [term for term in found["terms"] if term["column"]]
    columns = [term["column"] for term in terms]
    rows = pd.concat(pd.read_csv(table, na_values="?") for table in tables)
    rows = rows[[*columns, label]].dropna()
    pooled = Logit(is_positive(rows[label]), add_constant(rows[columns])).fit(disp=0, tol=1e-12)
    expected = np.c_[pooled.params, pooled.conf_int()][1:]
    ours = [[term[key] / term["per"] for key in ("coefficient", "low", "high")] for term in terms]
    return np.abs(ours - expected).max()


async def main(tables, folder):
    spec = folder / "spec.toml"
    label = "--label", "disease", "--negative", "0"
    await p2pfl("spec", *map(str, tables), *label, "--out", str(spec))
    results, seconds = await fit(Nodes(folder), folder, tables, spec, HEART, ROUND_TRIP_S)
    assert all(result == results[0] for result in results)
    off = distance(results[0], tables, "disease", lambda disease: disease > 0)
    sys.stdout.write(f"{seconds:.1f} s after the last approval; {off:.0e} from the pooled fit\n")


if __name__ == "__main__":
    with TemporaryDirectory() as scratch:
        os.environ["XDG_STATE_HOME"] = scratch
        asyncio.run(main(sorted(Path(sys.argv[1]).glob("*.csv")), Path(scratch)))
