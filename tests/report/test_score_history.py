"""The report's charts of a script's pooled scores."""

import math

import numpy as np
import pytest

import p2pfl
from p2pfl.epochs.reporting.score_history import Point
from p2pfl.report.charts import run_chart
from tests.cli.commands import json_output, output


@pytest.mark.slow
def test_a_report_from_the_state_directory_draws_the_scripts_means(tmp_path):
    state, weights = tmp_path / "state", np.zeros(2, np.float32)
    local = {"state_dir": state, "bind": "127.0.0.1", "mdns": False, "quiet": True}
    with p2pfl.join("scores", weights, **local) as swarm:
        for epoch in swarm.epochs(4, range(2), wait_for=1):
            for _ in epoch:
                weights = swarm.mix(weights + 1)
            with swarm.together():
                swarm.mean({"<img src=x>": [3, math.nan, 1, 2][epoch], "never": math.inf})
    found = json_output("report", state, "--out", tmp_path / "report.html")
    assert found["score_history"]["curves"] == swarm.status()["progress"]["scores"]
    page = (tmp_path / "report.html").read_text("utf-8")
    assert "<figcaption>&lt;img src=x&gt;</figcaption>" in page
    assert "Last 2 at 100%, lowest 1 at 75%, highest 3 at 25%." in page
    assert "not a finite number at 50%." in page
    assert "no site has given a score" not in page
    assert page.count("<svg") == 1
    output("export", state, tmp_path / "model.safetensors")
    assert json_output("report", tmp_path / "model.safetensors")["score_history"] is None


@pytest.mark.parametrize("values", [(0, 0), (-5, -5), (1, 1 + 1e-12), (-1e300, 1e300), (0, 5e-324)])
def test_any_scores_get_an_axis_and_those_that_lack_a_member_a_ring(values):
    chart = run_chart([Point(0, values[0], ""), Point(0.5, None, ""), Point(1, values[1], "b")], "")
    assert [dot.get("class") for dot in chart.iter("circle")] == [None, "lacking"]
    assert all(10 <= float(dot.get("cy")) <= 160 for dot in chart.iter("circle"))
    assert {line.get("class") for line in chart.iter("line")} == {"grid"}
    labels = [text.text for text in chart.iter("text")]
    assert len(labels) == len(set(labels))
