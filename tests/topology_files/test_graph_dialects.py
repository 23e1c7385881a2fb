"""One graph is the same graph in each format, however a program spells it."""

import json

import networkx as nx
import numpy as np
import pytest

from p2pfl.build.options import config_from_options
from p2pfl.errors import ConfigError
from p2pfl.topology_files import load_labels, load_rule
from tests.topology_files.test_graph_files import saved

STAR = "edges:1--3,2--3,3--4"
ENDINGS = [".txt", ".csv", ".tsv"]


def igraph_star(ending, names, key="name", kind="string"):
    """The first name is the hub's, and the ids count from 0."""
    spokes = range(1, len(names))
    if ending == ".gml":
        nodes = "".join(f'node [ id {at} {key} "{name}" ]\n' for at, name in enumerate(names))
        return f"graph [\n{nodes}{''.join(f'edge [ source {at} target 0 ]' for at in spokes)} ]"
    nodes = "".join(
        f'<node id="n{at}"><data key="v">{name}</data></node>' for at, name in enumerate(names)
    )
    links = "".join(f'<edge source="n0" target="n{at}"/>' for at in spokes)
    return (
        '<graphml xmlns="http://graphml.graphdrawing.org/xmlns">'
        f'<key id="v" for="node" attr.name="{key}" attr.type="{kind}"/>'
        f'<graph edgedefault="undirected">{nodes}{links}</graph></graphml>'
    )


# --- names and numbers ---------------------------------------------------------------------------


@pytest.mark.parametrize("ending", [".gml", ".graphml"])
@pytest.mark.parametrize("key", ["name", "label"])
def test_a_hub_that_is_called_n3_is_that_node(tmp_path, ending, key):
    path = saved(tmp_path, f"drawn{ending}", igraph_star(ending, ["n3", "n1", "n2", "n4"], key))
    assert load_rule(path).text == "edges:n1--n3,n2--n3,n3--n4"


@pytest.mark.parametrize(("ending", "kind"), [(".gml", ""), (".graphml", "double")])
def test_names_that_count_are_the_numbers_of_the_vertices(tmp_path, ending, kind):
    path = saved(tmp_path, f"drawn{ending}", igraph_star(ending, [3, 1, 2, 4], kind=kind))
    assert load_rule(path).text == STAR


@pytest.mark.parametrize(("ending", "hub"), [(".gml", "0"), (".graphml", "n0")])
def test_other_names_are_labels_and_move_no_vertex(tmp_path, ending, hub):
    path = saved(tmp_path, f"drawn{ending}", igraph_star(ending, ["Rome", "Oslo", "Bern"]))
    assert all(hub in link for link in load_rule(path).links)
    assert load_labels(path)[hub] == "Rome"


@pytest.mark.parametrize("ending", [".gml", ".graphml"])
def test_a_real_node_finds_its_name_among_the_labels(tmp_path, ending):
    path = saved(tmp_path, f"drawn{ending}", igraph_star(ending, ["hall", "attic", "shed"]))
    assert (
        config_from_options({"task": "digits", "name": "shed", "topology": path}, where="").topology
        == "edges:attic--hall,hall--shed"
    )


def test_a_real_node_that_is_named_by_an_id_keeps_the_ids(tmp_path):
    path = saved(tmp_path, "drawn.graphml", igraph_star(".graphml", ["hall", "attic", "shed"]))
    assert (
        config_from_options({"task": "digits", "name": "n1", "topology": path}, where="").topology
        == "edges:n0--n1,n0--n2"
    )


def test_numpys_floats_are_the_integers_that_they_spell(tmp_path):
    np.savetxt(tmp_path / "drawn.txt", np.array(nx.path_graph(12).edges))
    links = load_rule(str(tmp_path / "drawn.txt")).links
    assert {frozenset(link) for link in links} == {
        frozenset((str(at), str(at + 1))) for at in range(11)
    }


def test_beside_a_fraction_a_float_is_a_name(tmp_path):
    assert load_rule(saved(tmp_path, "drawn.txt", "1.0 1.1\n1.1 1.10")).text == (
        "edges:1.0--1.1,1.1--1.10"
    )


# --- lists of links ------------------------------------------------------------------------------


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(
    "text",
    [
        "3 1\n3 2\n3 4",
        "3, 1\n3, 2\n3, 4",
        "sep=;\n3;1\n3;2\n3;4",
        "# a star, from the lab\n% of four\n3\t1\n3\t2\n# more\n3\t4",
        "3\t1\t{}\n3\t2\t{}\n3\t4\t{}",
        "3,1,{'km': 1, 'up': 2}\n3,2,{}\n3,4,{}",
        "3 1 {'km': 1, 'up': 2}\n3 2 {'km': 1, 'up': 2}\n3 4 {'km': 1, 'up': 2}",
        "Source\tTarget\tType\tLabel\tWeight\n3\t1\tUndirected\t\t1\n3\t2\t\t\t1\n3\t4\t\t\t1",
        "\tsource\ttarget\n0\t3\t1\n1\t3\t2\n2\t3\t4",
        " source target\n0 3 1\n1 3 2\n2 3 4",
        "# km,source,target\n7,3,1\n8,3,2\n9,3,4",
        "km from to\n7 3 1\n8 3 2\n9 3 4",
        "source,target\n3,1.0\n3,2.0\n4,3.0",
    ],
)
def test_a_list_of_links_does_not_depend_on_its_ending(tmp_path, caplog, ending, text):
    assert load_rule(saved(tmp_path, f"drawn{ending}", text)).text == STAR
    assert not caplog.text


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(
    ("text", "links"),
    [
        ("Site 1;Site 2\nSite 2;Site 3", "Site 1--Site 2,Site 2--Site 3"),
        ("pi:80 nas:80\nnas:80 tv:80", "nas:80--pi:80,nas:80--tv:80"),
        ("(0, 0) (0, 1) {}\n(0, 1) (1, 1) {}", "(0 0)--(0 1),(0 1)--(1 1)"),
        ("a source\nsource target\ntarget b", "a--source,b--target,source--target"),
        ("1 3 2\n2 1 3\n3 2 1", "1--2,1--3,2--3"),
    ],
)
def test_names_may_look_like_separators_headers_or_neighbours(tmp_path, ending, text, links):
    assert load_rule(saved(tmp_path, f"drawn{ending}", text)).text == f"edges:{links}"


@pytest.mark.parametrize(
    ("name", "text", "links"),
    [
        ("drawn.txt", "from to\nhub a|b\nhub c|d", "a|b--hub,c|d--hub"),
        ("drawn.txt", '"the hub" a;b\n"the hub" c;d', "a;b--the hub,c;d--the hub"),
        ("drawn.csv", 'My map\n# from:to\n"a":"b"\n"b":"c"', "a--b,b--c"),
    ],
)
def test_a_header_or_quotes_show_what_divides_a_line(tmp_path, name, text, links):
    assert load_rule(saved(tmp_path, name, text)).text == f"edges:{links}"


def test_a_name_in_a_table_may_begin_like_a_comment(tmp_path):
    assert load_rule(saved(tmp_path, "drawn.csv", "#ops,a\na,b")).text == "edges:#ops--a,a--b"
    assert load_rule(saved(tmp_path, "drawn.txt", "#ops a\na b")).text == "edges:a--b"


@pytest.mark.parametrize("separator", [",", " ", ":", "\t", "\t\t"])
@pytest.mark.parametrize("quote", ["", '"'])
@pytest.mark.parametrize("header", [[], [["#drawn by hand"], ["from", "to", "km"]]])
def test_such_a_name_may_be_either_end_whatever_the_separator(tmp_path, separator, quote, header):
    links = [["#ops", "#dev", "1"], ["a", "#dev", "1"], ["%b", "a", "1"]]
    rows = [*header, *([f"{quote}{cell}{quote}" for cell in link] for link in links)]
    if separator == "\t\t" and not header:
        separator = "\t"  # only a header can say that the second column is not an end
    path = saved(tmp_path, "drawn.csv", "\n".join(map(separator.join, rows)))
    assert load_rule(path).text == "edges:#dev--#ops,#dev--a,%b--a"


@pytest.mark.parametrize("comment", ["#note", "#drawn by hand", "#src dst", "# a b"])
def test_a_table_that_blanks_divide_may_still_have_comments(tmp_path, caplog, comment):
    path = saved(tmp_path, "drawn.csv", f"{comment}\n3 1\n{comment}\n3 2 #far\n3 4")
    assert load_rule(path).text == STAR
    assert not caplog.text


@pytest.mark.parametrize(
    ("name", "text", "links"),
    [
        ("drawn.csv", "From;To\na;from\nfrom;to", "a--from,from--to"),
        ("drawn.csv", "# source,target\nsource,target", "source--target"),
        ("drawn.txt", "source target\na source\nsource target", "a--source,source--target"),
        ("drawn.txt", "source target\na b\nsource target\nb c", "a--b,b--c"),
    ],
)
def test_a_row_like_the_header_is_a_link_if_it_names_a_vertex(tmp_path, name, text, links):
    assert load_rule(saved(tmp_path, name, text)).text == f"edges:{links}"


@pytest.mark.parametrize(
    ("text", "is_doubtful"),
    [
        ("0,1\n0,2\n1,2", True),
        ("0,1\n1,2\n2,3", True),
        ("0,1,2\n0,2,7\n1,2,9", True),
        ("0,1\n1,0\n1,2", False),  # the same graph either way
        ("0,1\n0,2\n1,3", False),  # in two parts without it
        ("0,1,7\n0,2,7\n1,2,9", False),
        ("0 1\n0 2\n1 2", False),
        ("source,target\n0,1\n0,2\n1,2", False),
    ],
)
def test_a_link_that_may_be_pandas_default_header_gets_a_note(tmp_path, caplog, text, is_doubtful):
    assert ("0", "1") in load_rule(saved(tmp_path, "drawn.csv", text)).links
    assert ("may be pandas' header" in caplog.text) == is_doubtful


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("0 1 3\n1 0 2\n2 1 3\n3 0 2", "lists of neighbours"),
        ("node,links\n0,1,3\n1,0,2\n2,1,3\n3,0,2", "lists of neighbours"),
        ("a;b;c\nb;a\nc;a", "lists of neighbours"),
        ("# networkx\n0 1 3\n1 2\n2 3\n3", "lists of neighbours"),
        ("0 1\n1 {}\n1 1\n2 {}\n2 0", "lists of neighbours"),
        (";a;b;c\na;0;1.0;1.0\nb;1.0;0;0\nc;1.0;0;0", "adjacency matrix"),
        ("0,1,2\n0.0,1.0,1.0\n1.0,0.0,0.0\n1.0,0.0,0.0", "adjacency matrix"),
        ("0 1 1\n0 0 1\n0 0 0", "adjacency matrix"),
        ("0 1 2 3\n1 2 3 0", "a link in each column"),
        ('a,b\nb,"c\nc,d\nd,a', "line 2 opens a double quote"),
    ],
)
def test_a_table_of_another_shape_is_refused_by_its_name(tmp_path, ending, text, words):
    with pytest.raises(ConfigError, match=words):
        load_rule(saved(tmp_path, f"drawn{ending}", text))


@pytest.mark.parametrize(
    ("text", "is_doubtful"),
    [
        ("0 1 2\n1 2 3\n2 3 0\n3 0 1", True),
        ("0,3,1\n1,3,2\n2,3,4", True),
        ("0 1 7\n1 2 9\n2 3 8\n3 0 7", False),
    ],
)
def test_weights_that_could_be_vertices_get_a_warning(tmp_path, caplog, text, is_doubtful):
    assert len(load_rule(saved(tmp_path, "drawn.txt", text)).links) == text.count("\n") + 1
    assert ("row numbers or lists of neighbours" in caplog.text) == is_doubtful


# --- GML and JSON --------------------------------------------------------------------------------


def test_gephis_gml_has_ids_without_quotes_and_a_direction_for_each_link(tmp_path, caplog):
    ids = ["pi-1", "10.0.0.1", "New York"]
    nodes = "".join(f'  node\n  [\n    id {one}\n    Größe-2 "1"\n  ]\n' for one in ids)
    links = "".join(
        f'  edge\n  [\n    source pi-1\n    target {one}\n    label "a 24" line"\n'
        "    value 2.0\n    directed 0\n  ]\n"
        for one in ids[1:]
    )
    path = saved(
        tmp_path, "gephi.gml", f'graph\n[\n  Creator "Gephi"\n  directed 1\n{nodes}{links}]'
    )
    assert load_rule(path).text == "edges:10.0.0.1--pi-1,New York--pi-1"
    assert "weights of its links are not used" in caplog.text


def test_a_label_of_gml_may_have_empty_lines_brackets_and_entities(tmp_path):
    text = """graph [ node [ id 0 label "hall\n\n[east] #1" ] # a comment with " and ]
    node [ id 1 label "K&#246;ln &amp; co" ] edge [ source 0 target 1 ] ]"""
    assert load_rule(saved(tmp_path, "drawn.gml", text)).text == "edges:Köln & co--hall [east] #1"


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('graph [\nnode [ id 0 ]\nnode [ id 1 label "a ]\n]', "line 3 is 'node"),
        ("graph [ node [ id 0 ]", "ends before the ']' of 'graph'"),
        ("graph [ node [ id 0 ] node [ id 0 ] ]", "two nodes have the id '0'"),
        ("graph [ node [ id 0 ] edge [ source 0 ] ]", "edge 1 has no 'target'"),
        ("graph [ node [ id 0 ] edge [ source 0 target 1 ] ]", "edge 1 ends at '1'"),
        ("graph [ ] graph [ ]", "it has 2 graphs"),
    ],
)
def test_damaged_gml_is_refused_with_the_place(tmp_path, text, words):
    with pytest.raises(ConfigError, match=words):
        load_rule(saved(tmp_path, "drawn.gml", text))


@pytest.mark.parametrize(
    ("key", "end"),
    [
        ("key", lambda nodes, at: nodes[at]["key"]),
        ("name", lambda nodes, at: nodes[at]["name"]),
        ("id", lambda nodes, at: at),
        ("id", lambda nodes, at: nodes[at] | {"index": at, "x": 0.5}),
    ],
    ids=["gephi", "d3 by name", "d3 by place", "d3 after a layout"],
)
def test_a_link_of_json_may_give_its_ends_in_the_ways_of_gephi_and_d3(tmp_path, key, end):
    nodes = [{key: name} for name in "cab"]
    links = [{"source": end(nodes, 0), "target": end(nodes, at)} for at in (1, 2)]
    path = saved(tmp_path, "drawn.json", json.dumps({"nodes": nodes, "links": links}))
    assert load_rule(path).text == "edges:a--c,b--c"


# --- size ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ending", "write"),
    [
        (".txt", nx.write_edgelist),
        (".gml", nx.write_gml),
        (".graphml", nx.write_graphml),
    ],
)
def test_the_reading_stops_at_the_first_vertex_too_many(tmp_path, ending, write):
    write(nx.path_graph(300), path := tmp_path / f"drawn{ending}")
    assert len(load_rule(str(path), 300).links) == 299
    path.write_text(path.read_text() + '\n] <"damaged')
    with pytest.raises(ConfigError, match="links more than 200 nodes"):
        load_rule(str(path), 200)
