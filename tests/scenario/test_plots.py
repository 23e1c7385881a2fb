"""Plots work for any run and topology, and are deterministic."""

from __future__ import annotations

import sys
from itertools import pairwise
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
from matplotlib.figure import Figure

from p2pfl.core.topology import RULES, Rule, edges, parse_rule
from p2pfl.core.topology_analysis import adjacency, ids, shape
from p2pfl.scenario.plots import layout, plot_run, plot_topology
from p2pfl.scenario.trace import Mark, Trace
from p2pfl.topology_files import read_rule
from tests.scenario.traces import empty, made, made_scenario, without_accuracy

TOPOLOGIES = Path(__file__).parents[2] / "topologies"
PNG = b"\x89PNG\r\n\x1a\n"


@pytest.mark.ci_cases("many", "no samples")
@pytest.mark.slow
@pytest.mark.parametrize(
    "trace",
    [
        made(120, 50, marks=tuple(Mark(i, i + 9, f"${i}$ " * 20, (), "kill") for i in range(60))),
        made(1, 2, marks=(), scenario=made_scenario(1, topology="$x$ ^_", description="$")),
        empty(),
        without_accuracy(),
    ],
    ids=["many", "one node", "no samples", "nothing learnt"],
)
def test_a_picture_is_drawn_of_any_run_and_always_the_same(trace: Trace, tmp_path: Path) -> None:
    for name in ("a.png", "b.png"):
        plot_run(trace, tmp_path / name)
    picture = (tmp_path / "a.png").read_bytes()
    assert picture.startswith(PNG)
    assert picture == (tmp_path / "b.png").read_bytes()


# --- topologies ---------------------------------------------------------------------------------


def places(topology: Rule, members: list[str] | tuple[str, ...]) -> np.ndarray:
    return layout(topology, nx.from_numpy_array(adjacency(topology, members)))


def picture(topology: Rule, n: int = 0, name: str = "") -> Figure:
    members = sorted({vertex for link in topology.links for vertex in link}) or list(ids(n))
    return plot_topology(topology, members, shape(topology, members), name)


def texts(figure: Figure) -> set[str]:
    axes = figure.axes[0]
    found = {text.get_text() for text in (*figure.texts, *axes.texts)}
    return found | {figure.get_suptitle(), figure.get_supxlabel(), axes.get_title("left")}


@pytest.mark.parametrize("text", RULES)
def test_node_positions_are_distinct_and_deterministic(
    text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "scipy", None)  # which is not needed
    for n in (1, 2, 5, 47, 520 if text == "random-regular" else 48):
        found = places(parse_rule(text), ids(n))
        assert found.shape == (n, 2)
        assert len(np.unique(found.round(6), axis=0)) == n
        assert np.array_equal(found, places(parse_rule(text), ids(n)))


def test_rules_are_laid_out_as_textbooks_draw_them() -> None:
    for text in ("ring", "exponential", "small-world-4", "full", "random-2"):
        found = places(parse_rule(text), ids(12))
        assert np.hypot(*found.T) == pytest.approx(1)
        assert found[[0, 3]] == pytest.approx(np.array([(0, 1), (1, 0)]), abs=1e-6)
    torus = places(parse_rule("torus-5"), ids(18))
    assert torus[[0, 4, 5, 17]].tolist() == [[0, 0], [4, 0], [0, -1], [2, -3]]
    assert places(parse_rule("star"), ids(9))[0].tolist() == [0, 0]
    path = ["c", "a", "e", "b", "d"]
    members = sorted(path)
    at = places(edges(pairwise(path)), members)[[members.index(member) for member in path]]
    assert (np.diff(at, axis=0) @ (at[-1] - at[0]) > 0).all()


@pytest.mark.slow
@pytest.mark.parametrize("text", RULES)
def test_a_picture_is_drawn_of_any_rule(text: str, tmp_path: Path) -> None:
    picture(parse_rule(text), 1)
    picture(parse_rule(text), 45).savefig(tmp_path / "a.png", dpi=50)
    assert (tmp_path / "a.png").read_bytes().startswith(PNG)


@pytest.mark.parametrize("path", sorted(TOPOLOGIES.iterdir()), ids=lambda path: path.name)
def test_a_picture_of_every_shipped_file_shows_its_metrics(path: Path) -> None:
    found = texts(picture(read_rule(path), 16, path.stem))
    assert any(text.startswith(f"{path.stem}: ") for text in found)
    assert any("spectral gap" in text for text in found)


def test_names_are_cut_and_never_read_as_mathematics(tmp_path: Path) -> None:
    figure = picture(edges([("$\\frac", "x" * 40)]))
    assert {"\\$\\frac", f"{'x' * 13}…"} <= texts(figure)
    figure.savefig(tmp_path / "a.png")


def test_a_dense_graph_is_subsampled_with_a_note() -> None:
    note = "; 12,000 of 19,900 links are drawn"
    assert any(text.endswith(note[2:]) for text in texts(picture(parse_rule("full"), 200)))
