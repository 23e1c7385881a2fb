"""Every kind of file that a person types goes through the readers."""

import textwrap

import pytest

from p2pfl.errors import ConfigError
from p2pfl.lan.credentials import revocations
from p2pfl.lan.credentials.certificates import Credentials, read_pem
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.scenario.engine.traces import read_changes, read_step_times
from p2pfl.support.toml import parse_toml
from p2pfl.topology_files import load_rule

KEY = SwarmKey(bytes(range(16)))
INVITATION = Invitation("heart", "ab" * 8, 100, KEY, None, ("127.0.0.1:7000",))
GRAPH = """<?xml version="1.0" encoding="UTF-8"?>
<graphml xmlns="http://graphml.graphdrawing.org/xmlns"><graph edgedefault="undirected">
<node id="a"/><node id="b"/><edge source="a" target="b"/></graph></graphml>"""


@pytest.fixture(params=[("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("cp1252", "\r")], ids=str)
def saved(request, tmp_path):
    encoding, end = request.param

    def save(text, name="file"):
        path = tmp_path / name
        path.write_bytes(text.replace("\n", end).encode(encoding))
        path.chmod(0o600)
        return path

    return save


def test_toml_and_topologies(saved):
    assert parse_toml(saved('# für\nname = "Zoë"\n').read_bytes()) == {"name": "Zoë"}
    assert load_rule(str(saved('rule = "Ring"\n', "A.TOML"))).text == "ring"
    assert load_rule(str(saved(GRAPH, "A.GraphML"))).text == load_rule("edges:a--b").text


def test_keys_certificates_and_deny_lists(saved, caplog):
    from cryptography.hazmat.primitives.serialization import Encoding

    assert SwarmKey.load(saved(f"# für uns\n\n{KEY.text}\n")) == KEY
    authority = Credentials.member(NodeKey.new(), KEY).chain.authority
    pem = authority.public_bytes(Encoding.PEM).decode()
    assert read_pem(saved(textwrap.indent(pem, "  ")), 1, "") == [authority]
    assert list(revocations.read(saved(f"{'F' * 32}  # gestohlen\n{'a' * 32}"))) == [
        "f" * 32,
        "a" * 32,
    ]
    assert not caplog.text, "a running node reads its key file again and again"


@pytest.mark.parametrize("frame", ["{}", "Hello,\n\n{}\n\nRegards\n", '"{}".'])
@pytest.mark.parametrize("prefix", ["", "> "])
@pytest.mark.parametrize("width", [8, 60])
def test_an_invitation_may_be_wrapped_and_quoted(tmp_path, frame, prefix, width):
    wrapped = textwrap.fill(INVITATION.text, width)
    path = tmp_path / "mail.txt"
    path.write_text(textwrap.indent(frame.format(wrapped), prefix))
    path.chmod(0o600)
    assert Invitation.parse(str(path)) == INVITATION


def test_a_cut_invitation_is_still_refused(saved):
    with pytest.raises(ConfigError, match="checksum does not match"):
        Invitation.parse(str(saved(textwrap.fill(INVITATION.text[:-5], 60))))


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("a = “secret”", "typographic quotes"),
        ("a\xa0= 1", "no-break"),
        ("a = 1,5", "decimals with a point"),
        ("a = True", "lower case"),
        ('a = "C:\\Users\\secret"', "single quotes"),
        ("a = secret", "double quotes"),
    ],
)
def test_a_slip_in_toml_is_named_but_not_repeated(line, cause):
    with pytest.raises(ConfigError, match=f"line 2.*{cause}") as raised:
        parse_toml(f"b = 1\n{line}\n")
    assert "secret" not in str(raised.value)


def test_a_key_of_very_many_parts_is_refused_before_it_is_parsed():
    with pytest.raises(ConfigError, match="a key is nested deeper"):
        parse_toml("a." * 200 + "a = 1")


def test_a_churn_trace_from_a_spreadsheet(saved):
    trace = saved("Outages\n\nUp;Node;At\nFALSE;n1-n3;1,5\n;;\n1;N2;1.002,5\n")
    changes = read_changes(str(trace), 4)
    assert list(zip(changes.node, changes.at, changes.is_up, strict=True)) == [
        (0, 1.5, False),
        (1, 1.5, False),
        (1, 1002.5, True),
        (2, 1.5, False),
    ]


@pytest.mark.parametrize(
    ("text", "nodes"),
    [("Node,Step_s\nn2,1.5\n", [1]), ("node\tstep s\n2-3\t1,5\n", [1, 2]), ("step_s\n1,5\n", None)],
)
def test_a_step_trace_from_a_spreadsheet(saved, text, nodes):
    indices, seconds = read_step_times(str(saved(text)), 3)
    assert (None if indices is None else indices.tolist()) == nodes
    assert set(seconds) == {1.5}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("node,step_s\nn1,1,5\n", "line 2 has more cells than the header"),
        ("node;step_s\nn1;1.500\n", "line 2: 'step_s' is '1.500', whose mark may separate"),
        ("node,step_s,Step_s\nn1,1,2\n", "two columns are called 'step_s'"),
        ("node,step_s\nn1,1\n,2\n", "line 3: some lines name a node"),
    ],
)
def test_an_ambiguous_trace_is_refused(tmp_path, text, words):
    (tmp_path / "steps.csv").write_text(text)
    with pytest.raises(ConfigError, match=words):
        read_step_times(str(tmp_path / "steps.csv"), 3)


def test_names_under_another_heading_are_not_dropped_silently(tmp_path, caplog):
    (tmp_path / "steps.csv").write_text("device,step_s\nn1,1.5\n")
    read_step_times(str(tmp_path / "steps.csv"), 3)
    assert "column 'device' is ignored; call it 'node'" in caplog.text
