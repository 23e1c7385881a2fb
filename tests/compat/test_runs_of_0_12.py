"""Runs by epochs with a privacy budget, with Opacus, or with a best score, from 0.12 on.

In the unfinished ones, both members were interrupted after 28 of their 40 steps.
"""

import json
import runpy
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from tests.cli.commands import json_output, output
from tests.compat.test_epochs_of_0_9 import members
from tests.compat.test_results import assert_kept

pytestmark = pytest.mark.parametrize(
    "release", ["0.12", "0.13", "0.14", "0.15", "0.16", "0.17", "0.18"], indirect=True
)


def continued(run, train):
    """Let both members take the rest of their steps, and return what their scripts return."""

    def member(options):
        steps = []
        result = train(lambda *_: steps.append(1), quiet=True, **options)
        assert len(steps) == 40 - 28
        return result

    with ThreadPoolExecutor(2) as threads:
        return list(threads.map(member, members(run)))


@pytest.mark.parametrize("kind", ["budget", "opacus"])
@pytest.mark.parametrize("end", ["finished", "unfinished"])
def test_a_private_run_exports_the_model_that_it_did(release, kind, end):
    output("export", f"epochs/{kind}-{end}/north", "now.npz")
    with np.load(f"epochs/{kind}-{end}/exported.npz") as before, np.load("now.npz") as now:
        for name in "weight", "bias":
            assert np.array_equal(now[name], before[name]), name


@pytest.mark.parametrize("kind", ["budget", "opacus"])
def test_a_finished_private_run_reports_what_it_did(release, kind):
    before = json.loads(Path(f"epochs/{kind}-finished/report.json").read_text())
    now = json_output("report", f"epochs/{kind}-finished/north")
    for part in ("model_id", "verification", "subject", "run", "sites"):
        assert_kept(before[part], now[part])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook")
@pytest.mark.parametrize(
    ("kind", "function", "library", "fact"),
    [
        ("budget", "with_a_budget", "torch", ("epsilon", "8")),
        ("opacus", "with_opacus", "opacus", ("noise", "Opacus")),
    ],
)
def test_an_unfinished_private_run_spends_only_the_rest(release, kind, function, library, fact):
    pytest.importorskip(library)
    script = runpy.run_path("epochs/private.py")
    (_, north), (_, south) = continued(f"{kind}-unfinished", script[function])
    assert north.weight.equal(south.weight)
    assert (north(script["X"]).argmax(1) == script["Y"]).float().mean() > 0.9
    report = json_output("report", f"epochs/{kind}-unfinished/north")
    assert (report["run"]["number"], report["run"]["shortfall"], report["missing"]) == (1, "", [])
    assert [fact in site["facts"].items() for site in report["sites"]] == [True, True]


@pytest.mark.slow
def test_an_unfinished_run_remembers_its_best_score(release):
    assert continued("best-unfinished", runpy.run_path("epochs/best.py")["train"]) == [[7], [7]]
