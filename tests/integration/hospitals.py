"""Private training on one LAN and across sites, with real nodes in network namespaces.

    python -m tests.integration.hospitals FOLDER lan|sites

FOLDER has one CSV file for each hospital, with the column `disease` (UCI Heart Disease). A quarter
of each is held out, and every site's final model is scored on all of those rows. Across sites, each
hospital is behind a NAT with round trips of 80 ms, the last has only a proxy, and one of two
members without data is killed halfway. Needs root, iproute2 and nftables.
"""

from __future__ import annotations

import asyncio
import csv
import io
import os
import sys
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import numpy as np

from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import SwarmKey
from tests.integration.internet import PROXY, Internet
from tests.integration.netns import Lan
from tests.integration.nodes import Nodes, p2pfl, until_together
from tests.products.tables.made_up import write

ROUND_TRIP_S = 0.08
TRAINING_S = 60
PATIENCE_S = 900


def split(tables: Path, folder: Path) -> tuple[list[str], str]:
    """Write each hospital's training rows, and the held-out rows of all."""
    parts, held_out = [], []
    for table in sorted(tables.glob("*.csv")):
        with table.open(newline="", encoding="utf-8") as file:
            rows = list(csv.DictReader(file))
        held_out += rows[::4]
        training = [row for at, row in enumerate(rows) if at % 4]
        parts.append(str(write(folder / table.name, training)))
    return parts, str(write(folder / "held-out.csv", held_out))


async def auc(state_dir: Path, held_out: str) -> float:
    result = await p2pfl("predict", str(state_dir), held_out, "--model", "latest")
    rows = list(csv.DictReader(io.StringIO(result.out)))
    assert rows, result.errors
    scores = np.array([float(list(row.values())[-1]) for row in rows])
    is_ill = np.array([row["disease"] != "0" for row in rows])
    pairs = scores[is_ill, None] - scores[~is_ill]
    return float((pairs > 0).mean() + (pairs == 0).mean() / 2)


async def run(tables: Path, folder: Path, *, is_across_sites: bool) -> float:
    """Train until the budgets are spent; return the mean AUC of the sites' models."""
    parts, held_out = split(tables, folder)
    spec = str(folder / "spec.toml")
    await p2pfl("spec", *parts, "--label", "disease", "--negative", "0", "--out", spec)
    key, nodes, count = SwarmKey.new(), Nodes(folder), len(parts)
    options = ["--key", key.text, "--spec", spec, "--holdout", "0", "--epsilon", "3"]
    options += ["--set", f"privacy.hours={TRAINING_S / 3600}", "--set", f"privacy.members={count}"]
    network = Internet(2, count, round_trip_s=ROUND_TRIP_S) if is_across_sites else Lan(count)
    with network:
        # the swarm's name seeds the initial weights
        on = {"swarm": "heart", "lan": network, "observer": Credentials.observer(key)}
        hosts, sites = [], []
        if is_across_sites:
            public = [f"{network.address(host)}:443" for host in (0, 1)]
            network.proxy_only(count - 1, "a:b", dict(zip(public, public, strict=True)))
            options += ["--peer", public[0], "--peer", public[1]]
            hosting = "--key", key.text, "--port", "443", "--peer", public[0]
            hosts = [nodes.start(f"h{n}", *hosting, task="--no-data", host=n, **on) for n in (0, 1)]
        try:
            for number, part in enumerate(parts):
                if is_across_sites and number == count - 1:
                    os.environ["HTTPS_PROXY"] = f"http://a:b@{PROXY}"
                ledger = "--set", f"privacy.directory={folder / f'ledger{number}'}"
                host = network.site(number) if is_across_sites else number
                sites.append(
                    nodes.start(f"s{number}", *options, *ledger, task=part, host=host, **on)
                )
                os.environ.pop("HTTPS_PROXY", None)
            await nodes.ready()
            await sites[0].until(lambda now: now["budget_left"] < 0.5, PATIENCE_S)
            if hosts:
                await hosts[0].kill()
            await until_together(
                sites, lambda found: all(now["state"] == "spent" for now in found), PATIENCE_S
            )
            await asyncio.sleep(10)
            await asyncio.gather(*(site.stop() for site in sites))
        finally:
            nodes.close()
    return fmean([await auc(site.state_dir, held_out) for site in sites])


if __name__ == "__main__":
    _, tables, where = sys.argv
    with TemporaryDirectory() as scratch:
        found = asyncio.run(run(Path(tables), Path(scratch), is_across_sites=where == "sites"))
    sys.stdout.write(f"{where}: AUC {found:.4f}\n")
