from __future__ import annotations

import json
import math
from functools import partial
from pathlib import Path

import networkx as nx
import pytest

from p2pfl.cli import topology as module
from p2pfl.cli.topology import resolve_rule
from p2pfl.core.topology import RULES, edges, parse_rule
from tests.cli.commands import json_output, output, refusal

PNG = b"\x89PNG\r\n\x1a\n"

topology = partial(output, "topology")
refused = partial(refusal, "topology")
facts = partial(json_output, "topology", "show", "--no-picture")


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty current directory."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


# --- help ----------------------------------------------------------------------------------------


def test_every_rule_is_explained() -> None:
    for kind in RULES.values():
        assert kind.about.endswith(".")
        assert (kind.parameter or "").upper() in kind.about


# --- show ----------------------------------------------------------------------------------------


def test_a_torus_is_printed_in_aligned_lines() -> None:
    lines = [line.rstrip() for line in topology("show", "torus", "--no-picture").splitlines()]
    assert lines[:7] == [
        "topology      torus",
        "nodes         16",
        "links         32",
        "degree        4",
        "diameter      4 hops",
        "lambda2       0.600000",
        "spectral gap  0.400000",
    ]
    # how it is wrapped depends on the terminal
    assert " ".join(" ".join(lines[7:]).split()) == (
        "mixing 2.0 steps to 1/e of the consensus distance, 9.0 steps to 1% (synchronous, "
        "Metropolis-Hastings)"
    )


def test_json_is_one_object_and_nothing_else() -> None:
    text = topology("show", "torus-4", "--json", "--no-picture")
    assert len(text.splitlines()) == 1
    assert json.loads(text) == {
        "rule": "torus-4",
        "name": "torus-4",
        "nodes": 16,
        "links": 32,
        "degree": {"min": 4, "mean": 4.0, "max": 4},
        "diameter": 4,
        "lambda2": pytest.approx(0.6),
        "spectral_gap": pytest.approx(0.4),
        "steps_to_1_e": pytest.approx(-1 / math.log(0.6)),
        "steps_to_1_percent": pytest.approx(math.log(0.01) / math.log(0.6)),
        "drawn": None,
        "picture": None,
    }


@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 2, 3, 200])
@pytest.mark.parametrize("name", RULES)
def test_every_rule_is_measured_at_any_size(name: str, n: int) -> None:
    found = facts(name, "--nodes", n)
    assert found["nodes"] == n
    assert 0 < found["spectral_gap"] <= 1
    assert topology("show", name, "--nodes", n, "--no-picture")


def test_random_reports_its_draws_and_the_contraction_per_exchange() -> None:
    """PROTOCOL section 7, invariant 2: n = 16 and c = 1/2 give 0.93333."""
    drawn = facts("random-2")["drawn"]
    assert drawn["draws"] == 2
    assert drawn["exchange_contraction"] == pytest.approx(14 / 15)
    # the distance itself, not its square
    assert (14 / 15) ** (drawn["exchanges_to_1_e"] / 2) == pytest.approx(1 / math.e)
    assert (14 / 15) ** (drawn["exchanges_to_1_percent"] / 2) == pytest.approx(0.01)
    assert drawn["cycles_to_1_e"] == pytest.approx(drawn["exchanges_to_1_e"] / 32)
    text = " ".join(topology("show", "random-2", "--no-picture").split())
    assert "the graph is full, but only 2 of 15 are picked at random each cycle" in text
    assert "to 1/e 29.0 exchanges, at most 0.906 cycles of all nodes" in text


def test_random_draws_at_most_all_other_nodes() -> None:
    assert facts("random-9", "--nodes", 4)["drawn"]["draws"] == 3
    assert facts("random-9", "--nodes", 1)["drawn"] is None
    assert facts("full")["drawn"] is None


def test_edge_lists_have_their_own_nodes() -> None:
    path = facts("edges:a--b,b--c")
    assert (path["name"], path["nodes"], path["diameter"]) == ("edges", 3, 2)
    assert facts("edges:a--b,b--c", "--nodes", 3) == path
    expected = "'edges' lists its own 3 nodes; leave --nodes 4 out"
    assert refused("show", "edges:a--b,b--c", "--nodes", 4) == expected


def test_a_name_resolves_to_a_rule_before_a_file(folder: Path) -> None:
    (folder / "topologies").mkdir()
    (folder / "topologies" / "ring.toml").write_text('rule = "star"\n')
    (folder / "topologies" / "mine.toml").write_text('rule = "torus"\ncolumns = 3\n')
    nx.write_graphml(nx.Graph([("x", "y"), ("y", "z")]), folder / "topologies" / "line.graphml")
    assert resolve_rule("ring") == (parse_rule("ring"), "ring")
    assert resolve_rule("topologies/ring.toml") == (parse_rule("star"), "ring")
    assert resolve_rule("mine") == (parse_rule("torus-3"), "mine")
    assert resolve_rule("line") == (edges([("x", "y"), ("y", "z")]), "line")
    assert len(resolve_rule("petersen")[0].links) == 15, "a file of ours, from any folder"
    (folder / "topologies" / "petersen.toml").write_text('rule = "star"\n')
    assert resolve_rule("petersen") == (parse_rule("star"), "petersen"), (
        "the user's own comes first"
    )


def test_an_unknown_rule_or_file_is_refused() -> None:
    assert refused("show", "rnig").startswith(
        "neighbour rule 'rnig': no such rule; did you mean 'ring'? known: "
    )
    assert "columns is 1, must be from 2 to 1024" in refused("show", "torus-1")
    assert refused("show", "no.toml") == "no.toml: cannot be read: No such file or directory"
    assert "is not a link" in refused("show", "edges:" + "a-b," * 200)


@pytest.mark.parametrize("command", [["show", "ring"], ["list"]])
def test_too_many_nodes_for_a_dense_matrix_are_refused(command: list[str]) -> None:
    assert refused(*command, "--nodes", 3001, "--quiet") == (
        "3,001 nodes are too many to measure: their eigenvalues come from a dense matrix, "
        "which is bounded to 3,000 nodes"
    )


# --- pictures ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_picture_is_named_after_the_rule_and_the_size(folder: Path) -> None:
    text = topology("show", "torus-4", "--nodes", 12)
    assert text.splitlines()[-1].rstrip() == "picture       topology-torus-4-12.png"
    assert (folder / "topology-torus-4-12.png").read_bytes().startswith(PNG)
    assert json.loads(topology("show", "edges:a--b", "--json"))["picture"] == (
        "topology-edges-2.png"
    )


def test_out_names_the_picture(folder: Path) -> None:
    assert topology("show", "ring", "--out", "mine.png")
    assert (folder / "mine.png").read_bytes().startswith(PNG)
    assert [path.name for path in folder.iterdir()] == ["mine.png"]


def test_no_picture_is_drawn_if_none_is_wanted(folder: Path) -> None:
    facts("ring")
    assert list(folder.iterdir()) == []


def test_a_picture_that_cannot_be_drawn_is_refused_with_a_way_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert "expected a name that ends in .png" in refused("show", "ring", "--out", "a.jpg")
    assert "exclude each other" in refused("show", "ring", "--out", "a.png", "--no-picture")
    assert "there is no folder no to write a.png to" in refused("show", "ring", "--out", "no/a.png")
    monkeypatch.setattr(module, "find_spec", lambda _: None)
    needs = "needs matplotlib, which is not installed; pip install matplotlib"
    assert needs in refused("show", "ring", "--out", "a.png")
    assert topology("show", "ring")
    assert facts("ring")["links"] == 16


# --- list ----------------------------------------------------------------------------------------


def test_the_list_has_every_rule_with_its_parameter_and_metrics() -> None:
    listing = topology("list")
    heads = [line.split()[0] for line in listing.splitlines() if line.strip() and line[0] != " "]
    assert heads[1 : 1 + len(RULES)] == sorted(heads[1 : 1 + len(RULES)])
    assert {"full", "random-DRAWS", "torus-COLUMNS"} <= set(heads[1 : 1 + len(RULES)])
    text = " ".join(listing.split())
    assert "edges:A--B,B--C Exactly these links" in text
    assert "nodes degree diameter gap to 1/e" in text
    assert "ring 16 2 8 hops 0.0507 19.2 steps" in text
    assert "random-3 16 15 1 hop 1.0000 0.604 cycles" in text
    assert "NEAREST: even, 2 to 64; 4 by default." in text
    assert "COLUMNS: 2 to 1,024; the square root of the number of nodes by default." in text
    assert "two-islands.toml" in text


def test_the_list_includes_files_and_reports_invalid_ones(folder: Path) -> None:
    (folder / "topologies").mkdir()
    (folder / "topologies" / "pair.toml").write_text(
        'description = "Two of them."\nedges = [["a", "b"]]\n'
    )
    (folder / "topologies" / "bad.toml").write_text('rule = "rnig"\n')
    (folder / "topologies" / "notes.txt").write_text("not a topology")
    listed = json.loads(topology("list", "--nodes", 32, "--json"))
    assert listed["nodes"] == 32
    assert [row["nodes"] for row in listed["rules"]] == [32] * len(RULES)
    files = {row["file"]: row for row in listed["files"]}
    bad, pair = files["bad.toml"], files["pair.toml"]
    assert "no such rule; did you mean 'ring'?" in bad["error"]
    assert (pair["file"], pair["about"], pair["nodes"]) == ("pair.toml", "Two of them.", 2)
    text = " ".join(topology("list").split())
    assert "pair.toml 2 1 1 hop 1.0000 1 step" in text
    assert "pair.toml Two of them." in text
    assert "bad.toml" in text
