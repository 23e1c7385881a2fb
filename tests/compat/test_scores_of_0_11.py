"""Runs by epochs with a key, so with signed seats, whose members pooled a score after each epoch.

South was away from 18 % to 41 % of each run. The unfinished one was stopped at 70 %.
"""

import json
import runpy
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Semaphore

import numpy as np
import pytest

from tests.cli.commands import json_output, output
from tests.compat.test_epochs_of_0_9 import WEIGHTS, assert_both_have_sealed_the_first_run, members
from tests.compat.test_results import assert_kept

pytestmark = pytest.mark.parametrize("release", ["0.11"], indirect=True)


@pytest.mark.parametrize("run", ["epochs/scored-finished", "epochs/scored-unfinished"])
def test_it_exports_the_model_that_it_did(release, run):
    output("export", f"{run}/north", "now.npz")
    with np.load(f"{run}/exported.npz") as before, np.load("now.npz") as now:
        for name in WEIGHTS:
            assert np.array_equal(now[name], before[name]), name


def test_a_finished_run_reports_its_scores_its_signatures_and_the_absence(release):
    before = json.loads(Path("epochs/scored-finished/report.json").read_text())
    now = json_output("report", "epochs/scored-finished/north")
    for part in ("model_id", "verification", "subject", "run", "sites", "score_history"):
        assert_kept(before[part], now[part])


@pytest.mark.slow
def test_an_unfinished_run_ends_with_its_earlier_scores_and_the_absence(release):
    pytest.importorskip("torch")
    train = runpy.run_path("epochs/scored.py")["train"]
    turns = Semaphore(0), Semaphore(0)

    def member(rank, options):
        def on_step(*_):
            turns[1 - rank].release()  # so that neither does the rest alone
            turns[rank].acquire(timeout=0.2)

        train(on_step, quiet=True, **options)

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(member, range(2), members("scored-unfinished")))
    assert_both_have_sealed_the_first_run("scored-unfinished")
    report = json_output("report", "epochs/scored-unfinished/north")
    assert report["verification"]["status"] == "verified"
    assert all("south" in site["facts"]["missed"] for site in report["sites"])
    points = report["score_history"]["curves"]["loss"]
    assert [point[0] for point in points] == [epoch / 8 for epoch in range(1, 9)]
    stored = [0.5853, 0.5017, 0.4108, 0.3575, 0.3141]
    assert [point[1] for point in points[:5]] == pytest.approx(stored, abs=1e-4)
    assert [point[2] for point in points[:5]] == ["", "south", "south", "", ""]
