"""The study's file, its draft and its invitation."""

import codecs
import shutil

import pytest

from p2pfl.errors import ConfigError
from p2pfl.errors.redaction import redacted
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.products.study import invited, load_study, parse_study, read_invitation
from tests.cli.commands import json_output, output, refusal
from tests.products.study.studies import COLUMNS, LABEL, RANGES, invitation_to, task_keys, text_of
from tests.products.tables.made_up import patients, write


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "user"))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"epsilom": 3}, "did you mean 'epsilon'"),
        ({"format": 2}, "upgrade p2pfl"),
        ({"sites": ["north"]}, "list 2 to 50 sites"),
        ({"sites": ["north", "North"]}, "the same name"),
        ({"sites": ["north", "south; it sends nothing"]}, "only letters"),
        ({"name": "../up"}, "one word"),
        ({"epsilon": 3}, r"add range = \[LOW, HIGH\] to 'age'; levels = .* to 'ward'$"),
        ({"columns": [RANGES[0], COLUMNS[1]]}, "if one column has them.*add levels = .* to 'ward'"),
        ({"columns": [COLUMNS[0] | {"optional": True}]}, "unknown key 'optional'"),
        ({"columns": [{"name": "age", "kind": "numeric"}]}, 'kind must be "number"'),
        ({"label": LABEL | {"classes": ["ill"]}}, "one class"),
        ({"subgroups": ["pulse"]}, "subgroup 'pulse' must be"),
        ({"method": "sums", "columns": RANGES}, "a roster needs 3"),
        ({"questions": ["stats"]}, "'questions' does nothing"),
        ({"purpose": "fine\u202eenif"}, "invisible character U\\+202E"),
        ({"purpose": "clears the screen\x1b[2J"}, "invisible character U\\+001B"),
        ({"purpose": "fi\u200cne"}, "invisible character U\\+200C"),
        (task_keys("x = 'می\u200cشود'"), "invisible character U\\+200C"),
        ({"sites": ["north", "north\ufe00"]}, "only letters"),
        ({"purpose": "long " * 200_000}, "at most 500,000"),
        (task_keys("# coding: utf-7\nx = 1"), "names an encoding"),
        (task_keys("x\u3164 = 1"), "invisible character U\\+3164"),
        (task_keys("x = 1", data="../key"), "a plain name"),
        (task_keys("x = 1", holdout=0.1), "'holdout' does nothing"),
    ],
)
def test_a_study_that_cannot_be_used_gets_a_sentence_with_the_fix(changes, expected):
    with pytest.raises(ConfigError, match=expected):
        parse_study(text_of(**changes))


def test_a_draft_has_no_figure_and_one_digest_up_to_the_invitation(tmp_path):
    write(tmp_path / "north.csv", [row | {"code": f"P{at}"} for at, row in enumerate(patients(99))])
    drafted = json_output("study", "north.csv", "--label", "state", "--sites", "north, south")
    study = load_study(tmp_path / "study.toml")
    assert study.sites == ("north", "south")
    assert study.label == {"name": "state", "kind": "category", "classes": ["ill", "well"]}
    kinds = {"age": "number", "ward": "category", "pulse": "number", "cost": "number"}
    assert study.columns == tuple({"name": name, "kind": kind} for name, kind in kinds.items())
    made = json_output("invite", "study.toml", "--host", "hub.example.org:443")
    assert drafted["digest"] == made["digest"] == json_output("study", "study.toml")["digest"]
    invitation = Invitation.parse("state.study")
    assert invitation.swarm == f"state-{made['digest']}"
    assert invitation.addresses == ("hub.example.org:443",)


def test_the_message_and_the_drafts_examples_lead_an_author_to_a_private_study(tmp_path):
    rows = [row | {"seen": f"2024-03-{1 + at % 28:02}"} for at, row in enumerate(patients(99))]
    write(tmp_path / "north.csv", [row | {"sex": row["ward"]} for row in rows])
    others = "--ignore", "ward,pulse,cost"
    output("study", "north.csv", "--label", "state", "--sites", "north,south", *others)
    text = (tmp_path / "study.toml").read_text().replace("# epsilon = 3 ", "epsilon = 3 #")
    with pytest.raises(ConfigError, match=r"to 'age'; range = .*YYYY.* to 'seen'; levels.* 'sex'"):
        parse_study(text)
    examples = [line[1:] for line in text.splitlines() if line.startswith("#     {")]
    edited = "\n".join([text.partition("columns = [")[0], "columns = [", *examples, "]"])
    assert parse_study(edited).spec.kinds == {"age": "number", "seen": "date", "sex": "category"}


def test_a_draft_without_sites_is_written_but_cannot_be_sent(tmp_path):
    write(tmp_path / "north.csv", patients(99))
    assert "not complete yet" in output("study", "north.csv", "--label", "state")
    assert "list 2 to 50 sites" in refusal("invite", "study.toml")


def test_the_same_study_keeps_its_key_and_an_amended_one_gets_another(tmp_path):
    keys = []
    for purpose in ("Who?", "Who?", "Why?"):
        (tmp_path / "study.toml").write_text(text_of(purpose=purpose))
        output("invite", "study.toml", "--overwrite")
        keys.append(Invitation.parse("wards.study").key)
    assert keys[0] == keys[1] != keys[2]
    assert "exists" in refusal("invite", "study.toml")


def test_all_invitations_from_one_file_have_one_key(tmp_path):
    (tmp_path / "study.toml").write_text(text_of())
    (tmp_path / "post").mkdir()
    assert "The key is new" in output("invite", "study.toml", "--out", "north.study")
    shutil.rmtree(tmp_path / "user")  # as after release 0.5, which kept no key
    for out in ("south.study", "post/west.study"):
        assert "The key is new" not in output("invite", "study.toml", "--out", out)
        assert Invitation.parse(out).key == Invitation.parse("north.study").key


def test_names_and_purposes_may_be_spelt_as_their_languages_need():
    sites, purpose = ("दिल्ली", "เชียงใหม่"), "پیش\u200cبینی"
    study, _ = invited(invitation_to(name="निदान", sites=sites, purpose=purpose).text)
    assert (study.sites, study.purpose) == (sites, purpose)


@pytest.mark.parametrize("line", ["import helpers", "def model():\n    from nets.small import net"])
def test_a_task_that_imports_a_file_beside_it_gets_no_invitation(tmp_path, line):
    (tmp_path / "t.py").write_text(f"import numpy\n{line}\n")
    output("study", "t.py", "--sites", "a,b")
    output("invite", "study.toml")
    (tmp_path / "nets").mkdir()
    for name in ("helpers.py", "nets/small.py"):
        (tmp_path / name).touch()
    assert "the sites get only t.py" in refusal("invite", "study.toml", "--overwrite")


def test_the_digest_covers_the_task_file_which_arrives_unchanged_and_has_not_run(tmp_path):
    code = 'DATA_FILE = "d.npz"\nif 1:\n\topen("ran", "w").write("""a\\\\n\'\'\'""")  \n\n'
    (tmp_path / "t.py").write_text(code)
    first = json_output("study", "t.py", "--sites", "a,b")["digest"]
    output("invite", "study.toml")
    study, _ = read_invitation(tmp_path / "t.study")
    assert (study.code, study.data, study.digest) == (code, "d.npz", first)
    (tmp_path / "t.py").write_text(f"{code}x = 1\n")
    assert load_study(tmp_path / "study.toml").digest != first
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode(),
        lambda text: f"\n{text}\n\n".encode("utf-16"),
    ],
)
def test_an_invitation_survives_an_editor_on_windows(tmp_path, saved):
    invitation = invitation_to(purpose="Wer wird krank? Größe zählt.")
    (tmp_path / "w.study").write_bytes(saved(invitation.text))
    assert read_invitation(tmp_path / "w.study")[1] == invitation


@pytest.mark.parametrize(
    ("spoil", "expected"),
    [
        (lambda text: text.replace("south", "other"), "changed or cut off"),
        (lambda text: text[:-20], "changed or cut off"),
        (lambda text: text.split("\n")[0], "changed or cut off"),
        (lambda text: text[:40] + text[45:], "checksum does not match"),
        (lambda text: text.replace("p2pfl-study", "p2pfl-invite"), "has no study"),
        (lambda text: text.partition("\n")[2], "makes one with `p2pfl invite"),
    ],
)
def test_a_spoilt_invitation_is_refused(spoil, expected):
    with pytest.raises(ConfigError, match=expected):
        invited(spoil(invitation_to().text))


def test_an_oversized_file_is_refused_unread(tmp_path):
    (tmp_path / "big.study").write_bytes(b"#" * 2_000_001)
    assert "have the study shortened" in refusal("join", "big.study", "a.csv")


def test_the_key_of_a_study_stays_out_of_messages():
    text = invitation_to().text
    assert text[20:40] not in redacted(f"cannot read {text}")
    assert "give the path of its file" in refusal("join", text)
