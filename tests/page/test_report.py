"""The report of a run: complete, small, safe, and alive in a browser that may load nothing."""

from __future__ import annotations

import json
import re
import tomllib
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import p2pfl
from p2pfl.config.configuring import from_mapping
from p2pfl.scenario.checks import figures
from p2pfl.scenario.output.report import recording, write_report
from p2pfl.scenario.play import play
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.trace import Mark, Trace
from tests.page.node import EVIL
from tests.page.test_page import ASSETS, WRONG
from tests.page.visit import CONTRASTS, visit
from tests.scenario.test_programs import EXACT
from tests.scenario.traces import empty, made, made_marks, made_scenario, without_accuracy

COMMAND = "p2pfl run made-up --seed 0"


def recorded(trace: Trace) -> dict[str, Any]:
    return recording(trace, COMMAND)


def opened(browser: Any, trace: Trace, folder: Path, **options: Any) -> AbstractContextManager[Any]:
    """The report in a browser; `options`: as of `visit`."""
    path = folder / "report.html"
    write_report(trace, path, command=COMMAND)
    return visit(browser, path.as_uri(), **options)


def test_the_configuration_is_toml_that_gives_the_scenario_again() -> None:
    scenario = made_scenario(
        description='a "quoted" \\ text\nin two lines',
        node={"gossip": {"codec": "int8"}, "train": {"momentum": 0.0}},
        network={"nodes": [{"who": ["n1-n3"], "latency_s": 0.1}], "fifo": False},
        churn={"events": [{"at": 3.0, "kill": 2}, {"at": 9.0, "start": ["n1", "n5-n8"]}]},
        faults={"events": [{"at": 3.0, "until": 5.0, "one_way": [["n1"], 0.3]}]},
    )
    found = recorded(made(scenario=scenario))["texts"]["config"]
    assert from_mapping(tomllib.loads(found), Scenario) == scenario


def test_thousands_of_nodes_and_samples_are_thinned_below_three_megabytes() -> None:
    trace = made(1500, 1200)
    found = recorded(trace)
    assert len(json.dumps(found, allow_nan=False)) < 3e6
    assert len(found["names"]) == len(found["states"][0]) == 1000
    assert len(found["overall"]) == 1000
    assert (found["names"][0], found["names"][-1]) == (trace.names[0], trace.names[-1])
    assert (found["times"][0], found["times"][-1]) == (0, trace.seconds)


def test_traffic_is_steady_though_counters_move_in_steps_and_its_headline_is_the_mean() -> None:
    trace = made(4, 200)
    steps = trace.times[np.minimum(np.arange(200) // 2 * 2 + 1, 199)]
    trace = replace(trace, sent=np.outer(1000 * steps, np.ones(4)))
    rates = recorded(trace)["rates"]
    assert [recent for _, _, recent, _ in rates] == pytest.approx([1000] * len(rates), rel=0.12)
    assert rates[-1][3] == pytest.approx(figures(trace)["bytes_per_node_per_s"], rel=1e-3)


def test_a_report_has_one_mean_accuracy_and_something_to_compare_it_with(browser, tmp_path) -> None:
    with opened(browser, replace(made(5), alone=0.4), tmp_path) as page:
        assert page.locator("dt", has_text="mean accuracy").count() == 1
        assert "0.400to compare with: each node by itself" in page.text_content("#checks")
    without = recorded(replace(made(5), alone=np.nan, baselines={}))["facts"]["checks"]
    assert ("to compare with", "not measured", "add --set measure.pooled=true") in without


def test_notes_are_no_warnings_and_availability_rows_have_names(browser, tmp_path) -> None:
    trace = made(5, notes=("a note",))
    with opened(browser, trace, tmp_path) as page:
        assert page.inner_text("#notes") == "a note"
        assert not page.is_visible("#warnings")
        assert page.locator("#figure-presence text.y").all_text_contents() == list(trace.names)


def test_the_report_shows_the_result_and_replays_the_run(browser: Any, tmp_path: Path) -> None:
    trace = made(churn=0, notes=("a note",), deaths={"n07": "last words"})
    with opened(browser, trace, tmp_path) as page:
        text = page.inner_text("body").lower()
        for expected in (
            *("made-up", "random-regular-4", "virtual", "failed", COMMAND, "9f86d081884c7d65"),
            *(
                "a note",
                "n07 exited unexpectedly: last words",
                "partition of n1-n10",
                "Sent per node",
            ),
            *("held: ≥ 0.9", "MISSED: ≤ 0", 'mode = "on-off"', "timed out"),
        ):
            assert expected.lower() in text, expected
        page.click("#timeline >> text=partition")
        assert page.text_content("#moment") == "27.3 s, partition of n1-n10"
        page.click("#timeline >> text=killed")
        page.wait_for_selector('tr[data-state="down"] >> text=n03')
        assert page.text_content("#states") == "up 19down 1"
        page.focus("#figure-accuracy input")
        page.keyboard.press("Home")
        assert page.text_content("#moment") == "0 s"
        page.click("#play")
        page.clock.run_for(3000)
        page.click("#play")
        assert 5 < int(page.input_value("#time")) < 30


@pytest.mark.parametrize(
    "trace",
    [made(1000, 1000), without_accuracy(), empty(), made(1, 2, marks=(), outcomes={})],
    ids=["thousand", "nothing learnt", "nobody looked", "one node"],
)
def test_every_run_can_be_read_on_a_phone(browser: Any, trace: Trace, tmp_path: Path) -> None:
    with opened(browser, trace, tmp_path, viewport={"width": 360, "height": 740}) as page:
        assert page.evaluate("document.documentElement.scrollWidth") <= 360
        assert page.evaluate(CONTRASTS)[1] == []
        assert not WRONG.search(page.inner_text("body"))


def test_untrusted_text_in_a_report_is_never_markup_or_code(browser: Any, tmp_path: Path) -> None:
    evil = f"{EVIL}</script><script>throw 1</script>"
    scenario = made_scenario(description=evil, topology=evil, task={"name": evil})
    marks = (*made_marks(20, 60.0), Mark(50.0, None, evil, (), "kill"))
    trace = made(scenario=scenario, marks=marks, outcomes={evil: 3}, deaths={evil: evil})
    trace = replace(trace, notes=(evil,), event_hash=evil, engine=evil)
    with opened(browser, trace, tmp_path, ignore="script-src") as page:
        for part in ("swarm", "about", "timeline", "warnings", "notes", "made", "config"):
            assert "<img src=x" in page.text_content(f"#{part}"), part
        assert page.locator("img, iframe, object, embed, form").count() == 0
        assert page.locator("script").count() == 2
        page.evaluate("""() => {
            const one = document.createElement("script");
            one.textContent = "window.stranger = true";
            document.body.append(one);
        }""")
        assert page.evaluate("window.stranger") is None
        assert page.evaluate("window.violations.length") == 1


def test_the_parts_of_the_script_have_no_name_in_common() -> None:
    """They are one script in a report."""
    named = r"^(?:export )?(?:async )?(?:const|let|function|class) (\w+)"
    names = [
        name for path in ASSETS.glob("*.js") for name in re.findall(named, path.read_text(), re.M)
    ]
    assert len(names) == len(set(names))


def test_each_nodes_score_alone_is_drawn_beside_that_in_the_swarm(browser, tmp_path) -> None:
    trace = made(5)
    alone = {name: {"accuracy": 0.1} for name in trace.names}
    with opened(browser, replace(trace, scores_alone=alone), tmp_path) as page:
        assert "better in the swarm than alone for 5 of 5 nodes" in page.text_content("#gains")
        ring, dot = (page.locator("#gains circle").nth(at).bounding_box() for at in (0, 1))
        assert ring["x"] + 100 < dot["x"]


def test_the_report_of_a_program_tells_its_end_members_faults_and_output(browser, tmp_path) -> None:
    def train(rank, world_size):
        print(f"10%\r\x1b[1m{EVIL} of rank {rank}")  # noqa: T201
        with p2pfl.join("own", np.zeros(2), quiet=True) as swarm:
            for epoch in swarm.epochs(4, range(10), wait_for=world_size):
                for _ in epoch:
                    swarm.mix(np.ones(2))
                swarm.report(accuracy=0.5)

    pause = {"events": [{"at": 1, "until": 1.2, "pause": "n2"}]}
    scenario = Scenario(
        nodes=2, program=train, compute=EXACT, faults=pause, measure={"alone": True}
    )
    trace = play(scenario, folder=tmp_path)
    with opened(browser, trace, tmp_path, viewport={"width": 360, "height": 740}) as page:
        outcome = page.inner_text("#outcome")
        for part in ("Passed", "2 of 2 nodes ended", "epoch 4 of 4", "trained by n1, n2"):
            assert part in outcome
        assert "2of 2; 2 ended" in page.text_content("#glance")
        assert f"{trace.members['n2'].steps}" in page.inner_text("#contributions tr >> nth=2")
        assert re.search(r"1 to 1.2 s.*n2 frozen.*n2 went on", page.text_content("#faults"))
        assert page.text_content("#outputs pre >> nth=1").startswith(f"{EVIL} of rank 1")
        heads = page.locator("#gains th").all_text_contents()
        assert len(heads) == len(set(heads))
        assert page.locator("img").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth") <= 360
        assert page.evaluate(CONTRASTS)[1] == []
