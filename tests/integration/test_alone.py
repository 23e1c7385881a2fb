"""The node stands alone: its commands and a joined loop run while no product can be imported."""

import asyncio
import json
import subprocess
import sys

import pytest

from p2pfl import product_loader
from tests.integration.nodes import PATIENCE_S

WITHOUT_PRODUCTS = """
import sys
sys.modules["p2pfl.products"] = None  # importing it, or a module of it, now raises
"""
COMMANDS = f"""{WITHOUT_PRODUCTS}
from p2pfl.cli import main

for line in " ".join(sys.argv[1:]).split(";"):  # one process, since imports are most of the cost
    try:
        main(line.split())
    except SystemExit as end:
        assert not end.code, line
"""
LOOP = f"""{WITHOUT_PRODUCTS}
import numpy as np
import p2pfl

name, swarm, relay = sys.argv[1:]
weights = {{"w": np.zeros(3, np.float32)}}
options = dict(name=name, state_dir=name, bind="127.0.0.1", mdns=False, peers=[relay], samples=10)
with p2pfl.join(swarm, weights, **options) as swarm:
    for epoch in swarm.epochs(2, range(10), wait_for=2):
        for _ in epoch:
            weights = swarm.mix({{"w": weights["w"] + 0.1 * (1 - weights["w"])}})
"""
SCENARIO = """
nodes = 3
task = "digits-numpy"
duration.seconds = 2
churn = { mode = "trace", trace = "churn.csv" }
"""


async def run(folder, program, *arguments):
    command = [sys.executable, "-c", program, *arguments]
    options = {"cwd": folder, "capture_output": True, "text": True, "timeout": PATIENCE_S}
    return await asyncio.to_thread(subprocess.run, command, **options)


async def test_a_relay_serves_a_loop_by_epochs_whose_model_gets_a_report(nodes, tmp_path):
    alone = (sys.executable, "-c", COMMANDS)
    relay = nodes.start("relay", "--no-mdns", task="--no-data", program=alone)
    await relay.ready()
    members = (run(tmp_path, LOOP, name, nodes.swarm, relay.address) for name in ("anna", "boris"))
    for done in await asyncio.gather(*members):
        assert done.returncode == 0, done.stderr
    held = await relay.until(lambda now: (now["progress"] or {}).get("result"))
    commands = (
        f"status {relay.address}",
        f"watch {relay.address} --once",
        "models anna",
        "export anna model.npz",
        "report model.npz --out report.html",
        "report boris --json",
    )
    done = await run(tmp_path, COMMANDS, ";".join(commands))
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout.splitlines()[-1])
    assert [site["name"] for site in report["sites"]] == ["anna", "boris"]
    assert report["model_id"] == held["progress"]["result"]["id"]
    assert report["model_id"] in (tmp_path / "report.html").read_text()
    assert await relay.stop() == 0


async def test_a_scenario_and_a_task_file_run(tmp_path):
    (tmp_path / "scenario.toml").write_text(SCENARIO)
    (tmp_path / "churn.csv").write_text("node,at,up\nn1,0,1\nn1,1,0\n")
    commands = (
        "run scenario.toml --out run",
        "key new --out swarm.key",
        "init task.py --numpy",
        "node task.py --key-file swarm.key --state-dir state --bind 127.0.0.1 --no-mdns --cycles 2",
    )
    done = await run(tmp_path, COMMANDS, ";".join(commands))
    assert done.returncode == 0, done.stderr
    assert "stopped: " in done.stdout


@pytest.mark.parametrize("name", product_loader._ENTRIES)
def test_an_entry_loads_from_a_product(name):
    assert getattr(product_loader, name).__name__.rpartition(".")[2] == name
