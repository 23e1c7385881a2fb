"""Graph files as real maps and other programs write them."""

import json

import networkx as nx
import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.support.toml import TOPOLOGY_ENDINGS
from p2pfl.topology_files import load_labels, load_rule
from p2pfl.topology_files.graph_files import READERS

RING = "edges:Köln--New York,Köln--Total,New York--Total"
ZOO = """
Creator "a graph [ of sites ]"
graph [
  node [ id 0 label "Rome" ] node [ id 1 label "None" ] node [ id 2 label "None" ]
  edge [ source 0 target 1 ] edge [ source 1 target 0 ] edge [ source 1 target 2 ]
  edge [ source 2 target 2 ]
]
"""


def write_json(graph, path):
    nodes = [{"id": node} for node in graph]
    links = [{"source": a, "target": b} for a, b in graph.edges()]
    path.write_text(json.dumps({"directed": graph.is_directed(), "nodes": nodes, "links": links}))


def write_csv(graph, path):
    rows = "".join(f"{at},{a},{b}\n" for at, (a, b) in enumerate(graph.edges()))
    path.write_text(f",source,target\n{rows}", encoding="utf-8")


WRITERS = {
    ".graphml": nx.write_graphml,
    ".gml": nx.write_gml,
    ".json": write_json,
    ".csv": write_csv,
    ".edgelist": lambda graph, path: nx.write_edgelist(graph, path, delimiter="\t"),
}


def saved(folder, name, text):
    (folder / name).write_text(text, encoding="utf-8")
    return str(folder / name)


def test_every_ending_has_a_reader():
    assert {*READERS, ".toml"} == {*TOPOLOGY_ENDINGS}


@pytest.mark.parametrize("ending", WRITERS)
def test_doubled_links_self_loops_and_mutual_arrows_leave_the_graph(tmp_path, ending, caplog):
    ring = nx.cycle_graph(["Köln", "New York", "Total"])
    doubled = nx.MultiGraph([*ring.edges, ("Total", "Köln"), ("Köln", "Köln")])
    for graph in (ring, doubled, ring.to_directed()):
        WRITERS[ending](graph, tmp_path / f"map{ending}")
        assert load_rule(str(tmp_path / f"map{ending}")).text == RING
    assert not caplog.text


def test_gml_with_a_label_twice_and_an_unannounced_doubled_link_keeps_its_ids(tmp_path):
    path = saved(tmp_path, "map.gml", ZOO)
    assert load_rule(path).text == "edges:0--1,1--2"
    assert load_labels(path) == {"0": "Rome", "1": "None", "2": "None"}


def test_json_without_ids_counts_its_nodes_and_takes_names_for_labels(tmp_path):
    text = '{"nodes": [{"name": "a"}, {"name": "b"}], "edges": [{"source": 0, "target": 1}]}'
    path = saved(tmp_path, "map.json", text)
    assert (load_rule(path).text, load_labels(path)) == ("edges:0--1", {"0": "a", "1": "b"})


@pytest.mark.parametrize(
    ("name", "text", "warning"),
    [
        ("a.csv", "a,b\nb,c", ""),
        ("a.csv", "a;b;2,5\nb;c;1", "weights of its links are not used"),
        ("b.csv", "site,peer\na,b\nb,c", "'site, peer' is taken for a header"),
        ("a.tsv", "A map\n\nkm\tTo\tFrom\n3\ta\tb\n4\tb\tc", ""),
        ("a.txt", '% a map\nfrom to\n"a" b {}\nb c # the last', ""),
        ("a.edges", "a b {'weight': 3}\nb c 1", "weights of its links are not used"),
    ],
)
def test_a_list_of_links_loses_none_to_a_header(tmp_path, caplog, name, text, warning):
    assert load_rule(saved(tmp_path, name, text)).text == "edges:a--b,b--c"
    assert warning in caplog.text if warning else not caplog.text


def test_two_spellings_of_a_name_get_a_warning(tmp_path, caplog):
    assert (
        len(load_rule(saved(tmp_path, "a.csv", "Rome,Oslo\nROME,Bari\nBari,Graz\nOslo,Graz")).links)
        == 4
    )
    assert "'Rome' and 'ROME' are two nodes" in caplog.text


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("a.csv", "id,site,peer\n1,a,b\n2,b,c", "'source' and 'target'"),
        ("a.csv", "source,target\na,b\nc,", "line 3 lacks an end"),
        ("a.csv", "Source,Target,Type\na,b,Directed", "a is linked to b, but not b to a"),
        ("a.csv", "0,1,1\n1,0,0\n1,0,0", "adjacency matrix"),
        ("a.txt", "0 1 1\n1 0 0\n1 0 0", "adjacency matrix"),
        ("a.txt", "a b\nNew York a", "line 2 is 'New York a', expected two names"),
        ("a.txt", "a b\nc d", "'c' cannot be reached"),
        ("a.json", "[1]", "not node-link JSON"),
        ("a.json", '{"nodes": [{"id": 1}], "links": [{"source": 1, "target": 2}]}', "at '2'"),
        ("a.json", "[" * 100_000, "not JSON"),
        ("a.gml", "graph [ node 3 ]", "not GML"),
        ("a.gml", "graph [" + " a [" * 5000, "not GML"),
    ],
    ids=lambda value: value[:20],
)
def test_a_file_that_is_no_graph_is_refused_with_the_reason(tmp_path, name, text, words):
    with pytest.raises(ConfigError, match=words):
        load_rule(saved(tmp_path, name, text))


@pytest.mark.parametrize("ending", [".gml", ".json", ".csv", ".edgelist"])
def test_a_damaged_file_gives_a_graph_or_a_plain_error(tmp_path, ending):
    WRITERS[ending](nx.cycle_graph(4), path := tmp_path / f"map{ending}")
    whole, rng = path.read_bytes(), np.random.default_rng(0)
    refused = 0
    for _ in range(60):
        begin, end = sorted(rng.integers(len(whole), size=2))
        path.write_bytes(whole[:begin] + bytes([rng.choice(list(b'"[]{},\n 0a'))]) + whole[end:])
        try:
            assert load_rule(str(path)).links
        except ConfigError:
            refused += 1
    assert refused


def test_a_list_of_links_whose_last_name_ends_like_a_file_is_no_file():
    assert load_rule("edges:a--b.json").links == (("a", "b.json"),)
