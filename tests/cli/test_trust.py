"""Keys and certificates on the command line; invalid ones never fall back to open access."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from p2pfl.core.trust import revocation_bytes
from p2pfl.lan.credentials import revocations
from p2pfl.lan.credentials.certificates import Chain, authority_certificate, pem
from p2pfl.lan.credentials.certificates import issue as issued
from p2pfl.lan.credentials.invitation import INVITATION_FILE, Invitation
from p2pfl.lan.credentials.keys import ADMISSION, NodeKey, SwarmKey, group_digits, is_signature
from p2pfl.lan.credentials.revocations import EVIDENCE, EvidenceFiles
from p2pfl.storage.identity import node_key
from tests.cli.commands import json_output, output, p2pfl, refusal, written
from tests.lan.credentials.test_revocations import LIAR, caught
from tests.platforms import has_mode, needs_posix

ADMIT = SwarmKey.new(ADMISSION)
KEY = SwarmKey.new()
KEYED = Invitation("kitchen", "ab" * 8, 7, KEY)


def certificate(path: Path, key: NodeKey, since: float = -3600, until: float = 3600) -> Path:
    now = time.time()
    return written(path, issued(ADMIT, key.public, now + since, now + until).pem)


# --- failing closed ------------------------------------------------------------------------------


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with keys and certificates of every kind; `state` is not there yet."""
    monkeypatch.chdir(tmp_path)
    written(tmp_path / "swarm.key", KEY.text)
    written(tmp_path / "typo.key", KEY.text[:-1] + ("2" if KEY.text[-1] != "2" else "3"))
    written(tmp_path / "empty", "")
    written(tmp_path / "admission.key", ADMIT.text)
    written(tmp_path / "swarm.crt", pem(authority_certificate(ADMIT)))
    other = SwarmKey.new(ADMISSION)
    written(tmp_path / "other.crt", pem(authority_certificate(other)))
    certificate(tmp_path / "strangers.crt", NodeKey.new())
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--key", ""), "does not begin with 'p2pfl-run-'"),
        (("--key", "secret"), "does not begin with 'p2pfl-run-'"),
        (("--key", ADMIT.text), "stays offline"),
        (("--key-file", ""), "key_file"),
        (("--key-file", "nowhere"), "key file nowhere: No such file"),
        (("--key-file", "empty"), "holds no key"),
        (("--key-file", KEY.text), "a key was given where the path of a key file is expected"),
        (("--key-file", "typo.key"), "a letter is wrong, swapped or missing"),
        (("--key-file", "admission.key"), "stays offline"),
        (("--key-file", "swarm.crt"), "does not begin with"),
        (("--key-file", "swarm.key", "--key", KEY.text), "give one of them"),
        (("--key-file", "swarm.key", "--cert", "strangers.crt"), "exclude each other"),
        (("--key", KEY.text, "--cert", "strangers.crt"), "exclude each other"),
        (("--swarm-cert", "swarm.crt"), "swarm_cert does nothing without cert"),
        (("--cert", ""), "cert"),
        (("--cert", "nowhere"), "certificate nowhere: No such file"),
        (("--cert", "swarm.key"), "not a certificate in PEM"),
        (("--cert", "swarm.crt"), "holds 1 certificates, expected 2"),
        (
            ("--cert", "strangers.crt", "--swarm-cert", "other.crt"),
            "does not belong to the swarm of",
        ),
        (
            ("--cert", "strangers.crt", "--swarm-cert", "swarm.key"),
            "certificate swarm.key: not a certificate",
        ),
        (("--set", f"key={KEY.text}"), "unknown key 'key'"),
        (("--join", ""), "neither a code from `p2pfl pair` nor an invitation"),
        (("--join", KEYED.text[:-5]), "a letter is wrong, swapped or missing"),
        (("--join", KEYED.text, "--swarm", "attic"), "leave --swarm out"),
        (("--join", KEYED.text, "--key", SwarmKey.new().text), "belong to different swarms"),
        (("--join", KEYED.text), "trains another model, of 7 values"),
        (("--deny", ""), "is not a node id"),
        (("--deny", "anna"), "is not a node id"),
        (("--deny", KEY.text), "what begins with p2pfl-run- is not a node id"),
        (("--deny-list", "nowhere"), "deny list nowhere: No such file"),
        (("--deny-list", "swarm.key"), "deny list swarm.key, line 1"),
    ],
)
def test_invalid_credentials_stop_a_node_before_anything_is_written(
    here: Path, options: tuple[str, ...], message: str
) -> None:
    refused(message, *options)
    assert not (here / "state").exists()


def refused(message: str, *options: str) -> None:
    error = refusal("node", "digits-numpy", "--no-mdns", "--state-dir", "state", *options)
    assert message in error
    assert KEY.text not in error
    assert ADMIT.text not in error


@needs_posix
def test_a_foreign_or_expired_certificate_or_an_unusable_node_key_is_refused(here: Path) -> None:
    refused("is for node ", "--cert", "strangers.crt")
    own = node_key(here / "state", swarm="default")
    certificate(here / "me.crt", own, -9e5, -1e5)
    refused("is valid from ", "--cert", "me.crt")
    certificate(here / "me.crt", own)
    (here / "state" / "node.key").chmod(0o644)
    refused("has mode 0644", "--cert", "me.crt")
    refused("has mode 0644", "--key-file", "swarm.key")
    (here / "state" / "node.key").unlink()
    refused("node.key is missing", "--cert", "me.crt")


def test_a_revocation_from_another_swarm_ends_a_node(here: Path) -> None:
    foreign = revocations.sign(SwarmKey.new(ADMISSION), "ab" * 16, 1)
    written(here / "denied", revocations.line(foreign))
    certificate(here / "me.crt", node_key(here / "state", swarm="default"))
    for options in (("--cert", "me.crt"), ("--key-file", "swarm.key"), ()):
        refused("not signed by this swarm's admission key", "--deny-list", "denied", *options)


@pytest.mark.parametrize(
    ("command", "options", "message"),
    [
        ("status", ("--key", ""), "does not begin with"),
        ("peers", ("--key-file", "nowhere"), "No such file"),
        ("doctor", ("--key-file", "admission.key"), "stays offline"),
        ("page", ("--key", KEY.text, "--key-file", "swarm.key"), "give one of them"),
        ("watch", ("--key", KEY.text, "--cert", "strangers.crt"), "exclude each other"),
        ("status", ("--cert", "strangers.crt"), "add --state-dir"),
        ("doctor", ("--state-dir", "state"), "add --cert"),
        ("peers", ("--cert", "strangers.crt", "--state-dir", "state"), "the --state-dir of a node"),
    ],
)
@pytest.mark.usefixtures("here")
def test_a_bad_key_never_falls_back_to_open_access(
    command: str, options: tuple[str, ...], message: str
) -> None:
    assert message in refusal(command, *options)


# --- making keys ---------------------------------------------------------------------------------


def test_a_new_key_is_unique_and_printed_with_instructions(tmp_path: Path) -> None:
    done = p2pfl("key", "new")
    assert done.exit_code == 0
    key = SwarmKey.parse(done.output.splitlines()[0])
    assert f"  p2pfl node TASK --key {key.text}" in done.output
    assert key.tag in done.output
    assert "`ps`" in done.output
    assert "█" not in done.output
    assert json_output("key", "new")["key"] != key.text


def test_a_key_in_a_file_is_for_its_owner_and_not_printed(tmp_path: Path) -> None:
    path = tmp_path / "swarm.key"
    done = p2pfl("key", "new", "--out", path)
    assert done.exit_code == 0
    assert has_mode(path, 0o600)
    key = SwarmKey.load(path)
    assert key.text not in done.output
    assert f"--key-file {path}" in done.output
    again = p2pfl("key", "new", "--out", path)
    assert "may be the only copy of a key" in str(again.exception)
    assert SwarmKey.load(path) == key


def test_key_show_prints_the_tag_and_not_the_key(tmp_path: Path) -> None:
    for key in (KEY, ADMIT):
        path = written(tmp_path / "a.key", key.text)
        done = p2pfl("key", "show", "--key-file", path)
        assert key.tag in done.output
        assert key.text not in done.output
        about = json_output("key", "show", "--key-file", path)
        assert about["tag"] == key.tag
    assert "give either --key" in refusal("key", "show")


def test_a_strict_key_keeps_the_secret_and_the_public_apart_and_overwrites_nothing(
    tmp_path: Path,
) -> None:
    out = tmp_path / "kitchen"
    about = json_output("key", "new", "--strict", "--out", out)
    key = SwarmKey.load(out / "admission.key", ADMISSION)
    assert has_mode(out / "admission.key", 0o600)
    assert (out / "swarm.crt").read_bytes() == pem(authority_certificate(key))
    assert about["tag"] == key.tag
    assert "is not empty" in refusal("key", "new", "--strict", "--out", out)
    assert "--strict needs --out" in refusal("key", "new", "--strict")


# --- inviting ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("invitation", "access", "message"),
    [
        (KEYED, "keyed", "WHOEVER HAS THIS TEXT CAN JOIN swarm 'kitchen'"),
        (replace(KEYED, key=None, tag="ab" * 8), "strict", "This text grants no access"),
        (replace(KEYED, key=None), "open", "Anybody on this network can join"),
    ],
)
def test_an_invitation_is_one_line_with_a_warning_on_stderr(
    tmp_path: Path, invitation: Invitation, access: str, message: str
) -> None:
    assert "start a node here" in refusal("invite", "--state-dir", tmp_path)
    invitation.keep(tmp_path)
    done = p2pfl("invite", "--state-dir", tmp_path)
    assert done.stdout == f"{invitation.text}\n" == (tmp_path / INVITATION_FILE).read_text()
    assert message in done.stderr
    assert "█" in p2pfl("invite", "--state-dir", tmp_path, "--qr").stdout
    about = json_output("invite", "--state-dir", tmp_path)
    assert (about["invitation"], about["access"]) == (invitation.text, access)


# --- admitting and denying -----------------------------------------------------------------------


def test_a_certificate_is_one_file_and_can_be_renewed(here: Path) -> None:
    state = here / "anna"
    about = json_output("id", "--swarm", "kitchen", "--state-dir", state)
    done = p2pfl("id", "--swarm", "kitchen", "--state-dir", state)
    assert group_digits(about["node"]) in done.output
    assert about["request"] in done.output
    assert node_key(state, swarm="kitchen").node == about["node"]

    issue = ("cert", "issue", about["request"], "--key-file", "admission.key", "--out", "anna.crt")
    done = p2pfl(*issue)
    assert group_digits(about["node"]) in done.output
    found = Chain.read(here / "anna.crt")
    assert (found.owner.node, found.tag) == (about["node"], ADMIT.tag)
    assert found.owner.until == pytest.approx(time.time() + 30 * 86_400, abs=600)
    json_output(*issue, "--days", "90")
    assert Chain.read(here / "anna.crt").owner.until > found.owner.until + 59 * 86_400


def test_issuing_a_certificate_overwrites_no_other_file(here: Path) -> None:
    request = NodeKey.new().request
    for path in ("strangers.crt", "swarm.crt", "admission.key"):
        before = (here / path).read_bytes()
        done = p2pfl("cert", "issue", request, "--key-file", "admission.key", "--out", path)
        assert f"{path} exists and is not this node's certificate" in str(done.exception)
        assert (here / path).read_bytes() == before


@pytest.mark.usefixtures("here")
def test_only_a_request_is_admitted_and_only_by_an_admission_key() -> None:
    key, issue = NodeKey.new(), partial(refusal, "cert", "issue", "--key-file")
    assert "only the fingerprint" in issue("admission.key", group_digits(key.node))
    assert "a letter is wrong, swapped or missing" in issue("admission.key", key.request[:-1])
    assert "expected: admission key" in issue("swarm.key", key.request)


def test_revocations_accumulate_in_a_deny_list(here: Path) -> None:
    anna, boris = NodeKey.new().node, NodeKey.new().node
    for text in (group_digits(anna), boris.upper(), anna):
        output("cert", "revoke", text, "--key-file", "admission.key")
    found = revocations.read(here / "denied.jsonl")
    assert set(found) == {anna, boris}
    public = ADMIT.authority.public_key().public_bytes_raw()
    for revocation in found.values():
        assert is_signature(public, revocation_bytes(revocation), revocation.proof)
    assert "expected: admission key" in refusal("cert", "revoke", anna, "--key-file", "swarm.key")


def test_an_id_is_revoked_as_the_status_shows_it(here: Path) -> None:
    anna, boris = NodeKey.new(), NodeKey.new()
    certificate(here / "anna.crt", anna)
    written(here / "foreign.crt", issued(SwarmKey.new(ADMISSION), boris.public, 0, 2e9).pem)
    revoke = "cert", "revoke", "--key-file", "admission.key"
    assert "`p2pfl status --json`" in refusal(*revoke, boris.node[:8])
    assert "give one id" in refusal(*revoke, *[anna.node[:8]] * 4)
    assert "not a node id" in refusal(*revoke, anna.node[:7])
    assert not (here / "denied.jsonl").exists()
    assert "anna.crt" in p2pfl(*revoke, anna.node[:8]).stderr
    output(*revoke, *group_digits(boris.node).split())
    assert set(revocations.read(here / "denied.jsonl")) == {anna.node, boris.node}


# --- evidence ------------------------------------------------------------------------------------


def test_evidence_is_listed_and_verified(tmp_path: Path) -> None:
    empty = p2pfl("evidence", tmp_path)
    assert (empty.exit_code, empty.output) == (0, "no evidence found\n")
    EvidenceFiles(tmp_path / EVIDENCE, "kitchen")(caught())
    done = p2pfl("evidence", "--state-dir", tmp_path)
    assert done.exit_code == 0
    assert done.output.startswith(
        f"{group_digits(LIAR.node)} signed, in swarm 'kitchen', for exchange 7"
    )
    (row,) = json_output("evidence", tmp_path)
    assert (row["node"], row["incarnation"], row["seq"]) == (LIAR.node, 3, 7)

    file = Path(row["file"])
    file.write_text(file.read_text().replace("kitchen", "garden"))
    done = p2pfl("evidence", file)
    assert done.exit_code == 1
    assert done.output.startswith("proves nothing: ")


@pytest.mark.parametrize("command", [("new",), ("show", "--key", KEY.text)], ids=["new", "show"])
def test_a_key_is_printed_as_a_qr_code_on_request(command: tuple[str, ...]) -> None:
    assert "█" in p2pfl("key", *command, "--qr").stdout
    assert "█" not in p2pfl("key", *command).stdout
