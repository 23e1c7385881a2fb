"""A site on 64-bit ARM, emulated by qemu, and one on x86 end a run with the same model."""

import csv
import json
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl.core.events import Exchanged
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import SwarmKey
from tests.integration.conftest import nodes  # noqa: F401
from tests.integration.nodes import PROGRAM, mixed
from tests.integration.test_end import model_id
from tests.products.tables.made_up import patients, write

HERE = Path(__file__).parent
END_S = 1800.0
PACE = (
    *("--set", "train.cycle_min_s=1"),
    *("--set", "membership.probe_interval_s=4"),
    *("--set", "membership.probe_timeout_s=3"),
)
"""An emulated site answers slowly, and a native one would keep it busy with exchanges."""

pytestmark = pytest.mark.skipif(
    platform.machine() != "x86_64" or not Path("/etc/apt/sources.list.d/debian.sources").exists(),
    reason="needs Debian on x86-64, from whose mirror qemu and Python for ARM are unpacked",
)


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, check=False)


def output(*command):
    done = run(*command)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def arm(tmp_path_factory):
    """The command that runs this clone's p2pfl on ARM."""
    folder = tmp_path_factory.mktemp("arm")
    output(sys.executable, "-m", "pip", "wheel", "--no-deps", "-w", folder, HERE.parents[1])
    output("bash", HERE / "arm.sh", sys.executable, *folder.glob("*.whl"), folder)
    python = str(folder / "bin" / "python")
    assert output(python, "-c", "import os; print(os.uname().machine)") == "aarch64\n"
    return python, *PROGRAM[1:]


async def test_arm_and_x86_find_each_other_sign_one_model_and_predict_alike(arm, nodes, tmp_path):  # noqa: F811
    key = SwarmKey.new()
    options = "--label", "state", "--ignore", "cost", "--members", "2", "--key", key.text
    programs, sites, predictions = {"arm": arm, "x86": PROGRAM}, [], []
    for seed, (name, program) in enumerate(programs.items()):
        table = write(tmp_path / f"{name}.csv", patients(200, seed))
        how = {"task": str(table), "program": program, "observer": Credentials.observer(key)}
        sites.append(nodes.start(name, *options, *PACE, **how))
    # an emulated site would take long to reach the run's own end
    await sites[1].until(lambda now: mixed(now) >= 20, END_S)
    asked = run(*PROGRAM, "finish", sites[1].state_dir)
    assert asked.returncode == 0 or "the request stands" in asked.stderr, asked.stderr
    assert await sites[1].ended(END_S) == 0
    sealed = model_id(sites[1])
    await sites[0].kill()  # it has stored the model, but waits on if it has missed the goodbye

    unseen = write(tmp_path / "unseen.csv", patients(200, 2))
    for site, program in zip(sites, programs.values(), strict=True):
        assert any(event.weight for event in site.events(Exchanged))
        report = json.loads(output(*program, "report", site.state_dir, "--json"))
        assert (report["model_id"], report["verification"]["status"]) == (sealed, "verified")
        assert sorted(one["name"] for one in report["sites"]) == ["arm", "x86"]
        _, *rows = csv.reader(output(*program, "predict", site.state_dir, unseen).splitlines())
        assert len(rows) == 200
        predictions.append([value_of(cell) for row in rows for cell in row])
    assert predictions[0] == pytest.approx(predictions[1], abs=1e-5)


def test_arm_and_x86_add_each_others_factors_to_the_same_bits(arm, tmp_path):
    sums = HERE / "factor_sums.py", tmp_path
    of_one = output(sys.executable, *sums, "x86")
    assert output(arm[0], *sums, "arm") == output(sys.executable, *sums, "x86") != of_one


def value_of(cell):
    try:
        return float(cell)
    except ValueError:
        return cell
