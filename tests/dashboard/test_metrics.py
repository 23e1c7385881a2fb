"""`/metrics`: read by Prometheus's own parser, and checked with promtool where it is installed."""

from __future__ import annotations

import json
import platform
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from p2pfl.dashboard.metrics import Metrics
from p2pfl.dashboard.server import METRICS
from p2pfl.dashboard.state import Watcher
from tests.dashboard.builders import ANNA, BORIS, CHLOE, FakeDashboard, member, status
from tests.dashboard.page_nodes import http_client, live_node, promtool_check
from tests.lan.transport.test_http import come_true

GRAFANA = Path(__file__).parents[2] / "docs" / "grafana.json"
FULL: dict[str, Any] = status(
    member(BORIS),
    member(CHLOE, status="dead"),
    codec="float32",
    exchanges={
        "initiator": {"flow": 7, "busy": 2, "refused: distance": 1, "refused: rate": 2},
        "responder": {"flow": 5, "rejected: clip": 1, "made up": 1},
    },
    refusals={BORIS: {"clip": 1, "timeout": 2}, "10.0.0.9": {"not HTTP: BadStatusLine": 4}},
    faults={"checkpoint": 2, "something new": 1},
    neighbours=[BORIS],
    pending=1,
    reply_cache_bytes=4096,
    since_cycle_s=0.05,
    staleness_histogram={"edges": [0, 0.5, 1.0, None], "counts": [4, 2, 1], "sum": 2.6},
    overall={
        "count": 3,
        "reporting": 1.0,
        "mean_accuracy": 0.93,
        "worst_tenth_accuracy": 0.9,
        "mean_loss": 0.2,
        "consensus_distance": 1.4,
    },
    throttled=["training paused"],
    suspended={CHLOE: {"clip": 3}},
)


def metrics(found: Mapping[str, Any] = FULL) -> bytes:
    """The metrics of a node with one open stream."""
    dashboard = FakeDashboard(dict(found))
    dashboard.state.watchers.append(Watcher())
    text: bytes = Metrics(dashboard.state).text()
    return text


def read(text: bytes) -> dict[str, float]:
    """Every sample, by its name and the values of its labels."""
    return {
        " ".join([sample.name, *sample.labels.values()]): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
    }


def test_every_figure_has_its_value() -> None:
    found = read(metrics())
    ours = {name: value for name, value in found.items() if name.startswith("p2pfl_")}
    assert {name: value for name, value in ours.items() if value or "_total " not in name} == {
        "p2pfl_accuracy_ratio": 0.9,
        "p2pfl_loss": 0.3,
        "p2pfl_model_age_steps": 900,
        "p2pfl_own_steps_total": 450,
        "p2pfl_training_cycles_total": 40,
        "p2pfl_cycle_duration_seconds": 0.1,
        "p2pfl_cycle_age_seconds": 0.05,
        "p2pfl_model_distance": 0.5,
        "p2pfl_received_bytes_total": 1000,
        "p2pfl_sent_bytes_total": 2000,
        "p2pfl_uptime_seconds": 98765.432,
        "p2pfl_pending_exchanges": 1,
        "p2pfl_reply_cache_bytes": 4096,
        "p2pfl_neighbours": 1,
        "p2pfl_suspended_peers": 1,
        "p2pfl_denied_nodes": 0,
        "p2pfl_left_out_addresses": 1,
        "p2pfl_throttled_reasons": 1,
        "p2pfl_live_streams": 1,
        "p2pfl_swarm_nodes": 3,
        "p2pfl_swarm_reporting_ratio": 1,
        "p2pfl_swarm_mean_accuracy_ratio": 0.93,
        "p2pfl_swarm_worst_tenth_accuracy_ratio": 0.9,
        "p2pfl_swarm_mean_loss": 0.2,
        "p2pfl_swarm_consensus_distance": 1.4,
        f"p2pfl_build_info {platform.python_version()} 0.1.0": 1,
        "p2pfl_node_info float32 crash laptop kitchen random-2": 1,
        "p2pfl_members alive": 1,
        "p2pfl_members suspect": 0,
        "p2pfl_members dead": 1,
        # without their reasons, which the refusals tell
        "p2pfl_exchanges_total flow initiator": 7,
        "p2pfl_exchanges_total busy initiator": 2,
        "p2pfl_exchanges_total refused initiator": 3,
        "p2pfl_exchanges_total flow responder": 5,
        "p2pfl_exchanges_total rejected responder": 1,
        # what strangers choose becomes no label
        "p2pfl_exchanges_total other responder": 1,
        "p2pfl_refusals_total clip": 1,
        "p2pfl_refusals_total timeout": 2,
        "p2pfl_refusals_total other": 4,
        "p2pfl_faults_total checkpoint": 2,
        "p2pfl_faults_total other": 1,
        "p2pfl_staleness_cycles_bucket 0.5": 4,
        "p2pfl_staleness_cycles_bucket 1.0": 6,
        "p2pfl_staleness_cycles_bucket +Inf": 7,
        "p2pfl_staleness_cycles_count": 7,
        "p2pfl_staleness_cycles_sum": 2.6,
    }
    assert not [secret for secret in (ANNA, BORIS, CHLOE) if secret in " ".join(found)]


def test_counters_exist_before_their_first_event() -> None:
    found = read(metrics())
    assert found["p2pfl_faults_total data"] == 0
    assert found["p2pfl_refusals_total rate"] == 0
    assert found["p2pfl_exchanges_total timeout initiator"] == 0


def test_unknown_values_are_omitted() -> None:
    bare = FULL | {"accuracy": None, "loss": None, "overall": None, "distance": float("inf")}
    names = set(read(metrics(bare)))
    assert not names & {"p2pfl_accuracy_ratio", "p2pfl_loss", "p2pfl_model_distance"}
    assert not any(name.startswith("p2pfl_swarm") for name in names)


def test_metrics_are_cached_for_half_a_second() -> None:
    dashboard = FakeDashboard(FULL)
    found = Metrics(dashboard.state, clock=lambda: dashboard.now)
    for _ in range(100):
        found.text()
        dashboard.later(0.01)
    assert dashboard.status_calls == 2


async def test_promtool_finds_nothing_to_complain_about() -> None:
    async with live_node("anna") as anna, live_node("boris", anna), http_client() as scraper:
        await come_true(lambda: anna.mixed >= 3)
        await come_true(lambda: anna.state.status()["accuracy"])
        async with scraper.get(f"{anna.url}/metrics") as response:
            assert response.headers["Content-Type"] == METRICS
            text = await response.read()
    found = read(text)
    assert found["p2pfl_accuracy_ratio"] == 0.5
    assert found["p2pfl_staleness_cycles_count"] >= 3
    for each in (text, metrics()):
        assert promtool_check("metrics", stdin=each) == b""


# --- the dashboard of Grafana ---------------------------------------------------------------------


def grafana() -> tuple[dict[str, Any], list[str]]:
    """The Grafana dashboard and its queries."""
    found: dict[str, Any] = json.loads(GRAFANA.read_text(encoding="utf-8"))
    shown = [each["expr"] for panel in found["panels"] for each in panel.get("targets", ())]
    return found, shown


def test_every_metric_that_grafana_names_exists_and_every_metric_is_shown() -> None:
    named = set(re.findall(r"\b(?:p2pfl|process)_\w+", " ".join(grafana()[1])))
    existing = {name.partition(" ")[0] for name in read(metrics())}
    assert named <= existing
    ours = {name for name in existing - named if name.startswith("p2pfl_")}
    assert ours == set()


def test_panels_use_the_selected_datasource_and_do_not_overlap() -> None:
    found, _ = grafana()
    variables = {each["name"]: each for each in found["templating"]["list"]}
    assert variables["datasource"]["type"] == "datasource"
    taken: set[tuple[int, int]] = set()
    for panel in found["panels"]:
        if panel["type"] != "row":
            assert panel["datasource"]["uid"] == "${datasource}"
            assert panel["title"]
            assert panel["description"]
        x, y, width, height = (panel["gridPos"][key] for key in "xywh")
        cells = {(column, line) for column in range(x, x + width) for line in range(y, y + height)}
        assert x + width <= 24
        assert not cells & taken, panel["title"]
        taken |= cells
    assert len({panel["id"] for panel in found["panels"]}) == len(found["panels"])


def test_promtool_can_read_every_expression_of_grafana(tmp_path: Path) -> None:
    exprs = [
        expr.replace("$__rate_interval", "1m").replace("$instance", ".*") for expr in grafana()[1]
    ]
    rules = [{"record": f"r:{number}", "expr": expr} for number, expr in enumerate(exprs)]
    file = tmp_path / "rules.yml"
    file.write_text(json.dumps({"groups": [{"name": "all", "rules": rules}]}), encoding="utf-8")
    promtool_check("rules", file)
