"""Topologies that come from files: TOML, GraphML, and what is wrong with them."""

import math
import os
import subprocess
import sys
from pathlib import Path

import networkx as nx
import pytest

from p2pfl.core.topology import parse_rule
from p2pfl.core.topology_analysis import ids, shape
from p2pfl.errors import ConfigError
from p2pfl.topology_files import description, load_rule, read_rule
from tests.platforms import needs_posix

TOPOLOGIES = Path(__file__).parents[2] / "topologies"


@pytest.mark.parametrize("path", sorted(TOPOLOGIES.glob("*.toml")), ids=lambda path: path.stem)
def test_every_shipped_topology_can_be_read_and_is_connected(path):
    loaded = read_rule(path)
    assert math.isfinite(shape(loaded, None if loaded.links else ids(24)).diameter)


def test_two_islands_are_two_cliques_of_four_with_one_link_between_them():
    islands = shape(read_rule(TOPOLOGIES / "two-islands.toml"))
    assert (islands.nodes, islands.links, islands.diameter) == (8, 13, 3)
    assert (islands.degree_min, islands.degree_max) == (3, 4)


def test_the_shipped_graphml_is_the_petersen_graph():
    petersen = read_rule(TOPOLOGIES / "petersen.graphml")
    assert nx.is_isomorphic(nx.Graph(petersen.links), nx.petersen_graph())
    assert shape(petersen).gap == pytest.approx(0.5)


@pytest.mark.parametrize(
    "path",
    sorted([*TOPOLOGIES.glob("*.toml"), *TOPOLOGIES.glob("*.graphml")]),
    ids=lambda p: p.name,
)
def test_every_shipped_file_has_a_description(path):
    assert description(path).endswith(".")


def test_a_description_is_one_line_or_nothing(tmp_path):
    file = tmp_path / "mine.toml"
    file.write_text('description = """Two\n  lines."""\nrule = "rnig"\n')
    assert description(file) == "Two lines."
    file.write_text("description = 7\n")
    assert description(file) == ""
    nx.write_graphml(nx.path_graph(2), tmp_path / "mute.graphml")
    assert description(tmp_path / "mute.graphml") == ""
    with pytest.raises(ConfigError, match=r"gone\.toml: cannot be read"):
        description(tmp_path / "gone.toml")


def test_a_topology_is_a_rule_or_a_file(tmp_path):
    file = tmp_path / "mine.toml"
    file.write_text('rule = "random-regular"\ndegree = 6\n')
    assert load_rule(str(file)) == parse_rule("random-regular-6")
    assert load_rule("ring") == parse_rule("ring")


def test_graphml_written_by_networkx_is_read(tmp_path):
    file = tmp_path / "cycle.graphml"
    nx.write_graphml(nx.relabel_nodes(nx.cycle_graph(4), dict(enumerate("wxyz"))), file)
    assert load_rule(str(file)) == parse_rule("edges:w--x,x--y,y--z,w--z")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "exactly one of the keys 'rule' and 'edges' is needed"),
        ('rule = "ring"\nedges = []', "exactly one of the keys"),
        ('rule = "rnig"', "did you mean 'ring'"),
        ("rule = 3", "'rule' is 3, expected a name"),
        ('rule = "torus"\ncolums = 4', "unknown key 'colums' = 4, did you mean 'columns'?"),
        ('rule = "ring"\ncolumns = 4', "unknown key 'columns' = 4; known: rule, description"),
        ('rule = "torus"\ncolumns = "4"', "'columns' is '4', expected an integer"),
        ('rule = "torus"\ncolumns = true', "'columns' is True, expected an integer"),
        ('rule = "random-regular"\ndegree = 1', "degree is 1, must be from 2 to 64"),
        ("edges = 7", "'edges' is 7, expected a list of pairs"),
        ('edges = ["ab"]', "'edges' holds 'ab', expected pairs"),
        ('edges = [["a"]]', "['a'] is not a link"),
        ('edges = [["a", 7]]', "['a', 7] is not a link"),
        ('edges = [["a", "b"], ["c", "d"]]', "'c' cannot be reached from 'a'"),
        ('edges = [["a", "b"]]\nnodes = 2', "unknown key 'nodes' = 2"),
        ("rule = ", "not TOML"),
        ('rule = "ring\xe9"', "'ringé': no such rule"),  # not UTF-8
    ],
)
def test_an_invalid_file_is_refused_with_its_name_key_and_value(tmp_path, content, message):
    file = tmp_path / "wrong.toml"
    file.write_text(content, encoding="latin-1")
    with pytest.raises(ConfigError) as caught:
        read_rule(file)
    assert str(caught.value).startswith(f"{file}: ")
    assert message in str(caught.value)


def test_a_missing_file_is_named():
    with pytest.raises(ConfigError, match=r"nowhere\.toml: cannot be read: No such file"):
        load_rule("nowhere.toml")
    with pytest.raises(ConfigError, match=r"cannot be read: .*null"):
        load_rule("no\0where.toml")


def test_damaged_and_directed_graphml_is_refused(tmp_path):
    file = tmp_path / "wrong.graphml"
    file.write_text("<graphml")
    with pytest.raises(ConfigError, match=r"wrong\.graphml: not GraphML"):
        read_rule(file)
    nx.write_graphml(nx.DiGraph([("a", "b")]), file)
    with pytest.raises(ConfigError, match="the graph is directed"):
        read_rule(file)
    with pytest.raises(ConfigError, match="cannot be read"):
        read_rule(tmp_path / "missing.graphml")


def test_networkx_is_imported_lazily():
    code = "import sys, p2pfl.topology_files; sys.exit('networkx' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@needs_posix
def test_a_fifo_without_a_writer_is_refused_without_blocking(tmp_path):
    os.mkfifo(tmp_path / "pipe.graphml")
    with pytest.raises(ConfigError, match="not GraphML: no element found"):
        read_rule(tmp_path / "pipe.graphml")
