"""Three clinics behind NATs learn from their tables through two members without data."""

from __future__ import annotations

import asyncio
import csv
import io

from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.invitation import INVITATION_FILE
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.results.seals.rules.pace import SETTLING_STEPS
from tests.integration.internet import PROXY, Internet, needs_nat
from tests.integration.nodes import alive, mixed, p2pfl, until_together
from tests.products.tables.made_up import patients, write

LOGIN = "clinic:s3cret"
WARDS = ("east", "west", "north")
"""One for each site: only the swarm knows that patients in the west fall ill younger."""


def via(now, node):
    return next((member["via"] for member in now["members"] if member["node"] == node.id), None)


@needs_nat
async def test_sites_behind_nats_and_a_proxy_learn_though_a_host_is_killed(
    nodes, tmp_path, monkeypatch
):
    for variable in ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(variable, raising=False)
    key = SwarmKey.new()
    with Internet(public=2, sites=3) as internet:
        on = {"lan": internet, "observer": Credentials.observer(key)}
        first, second = (f"{internet.address(host)}:443" for host in (0, 1))
        internet.proxy_only(2, LOGIN, {first: first, second: second})

        def start_site(number, inviter):
            table = write(tmp_path / f"{number}.csv", patients(300, number, [WARDS[number]]))
            options = "--label", "state", "--ignore", "cost", "--set", "train.cycle_min_s=0.3"
            join = "--join", str(inviter.state_dir / INVITATION_FILE)
            host = internet.site(number)
            return nodes.start(WARDS[number], *options, *join, task=str(table), host=host, **on)

        def start_host(number, *options):
            name = f"host{number}"
            return nodes.start(name, "--port", "443", *options, task="--no-data", host=number, **on)

        hosts = [start_host(0, "--key", key.text)]
        await hosts[0].ready()
        hosts.append(start_host(1, "--join", str(hosts[0].state_dir / INVITATION_FILE)))
        sites = [start_site(number, hosts[0]) for number in (0, 1)]
        await sites[0].ready()
        monkeypatch.setenv("HTTPS_PROXY", f"http://{LOGIN}@{PROXY}")
        sites.append(start_site(2, sites[0]))
        monkeypatch.delenv("HTTPS_PROXY")
        await nodes.ready()

        def is_one_swarm(found, through):
            everybody = {node.id for node in (*sites, *through)}
            return len({now["layout"] for now in found}) == 1 and all(
                alive(now) | {now["node"]} == everybody
                and all(via(now, site) in everybody for site in sites if site.id != now["node"])
                for now in found
            )

        await until_together(sites, lambda found: is_one_swarm(found, hosts))
        killed, survivor = sorted(hosts, key=lambda host: host.id != via(sites[2].last, sites[0]))
        await killed.kill()
        await until_together(sites, lambda found: is_one_swarm(found, [survivor]))
        before = [mixed(site.last) for site in sites]
        await until_together(
            sites, lambda found: all(mixed(n) >= b + 30 for n, b in zip(found, before, strict=True))
        )
        # exchanges say little of the learning, since a busy machine takes fewer steps for each
        steps = sites[1].last["own_steps"] + SETTLING_STEPS
        await until_together(sites, lambda found: found[1]["own_steps"] >= steps)
        assert (await survivor.status())["own_steps"] == 0
        await asyncio.gather(*(node.stop() for node in (*sites, survivor)))

    assert "s3cret" not in sites[2].output + sites[2].errors
    new = patients(200, 9, ["west"], ages=(38, 47))
    rows = str(write(tmp_path / "new.csv", new))
    # the last seal may be from before the steps that were awaited
    result = await p2pfl("predict", str(sites[2].state_dir), rows, "--model", "mean")
    predicted = [row["prediction"] for row in csv.DictReader(io.StringIO(result.out))]
    assert predicted.count("ill") > 150, "the site behind the proxy has learnt it from another"
