"""Deny lists are taken as a whole or not at all, and obeyed for good; evidence proves itself."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pfl.core.trust import EquivocationProof, statement_bytes
from p2pfl.core.wire.messages import Revocation, SignedDigest
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials import revocations
from p2pfl.lan.credentials.keys import ADMISSION, NodeKey, SwarmKey, group_digits, is_signature
from p2pfl.lan.credentials.revocations import (
    DENIALS,
    EVIDENCE,
    EvidenceFiles,
    RevocationFiles,
    evidence_paths,
    line,
    read,
    sign,
    verify_evidence,
)
from tests.platforms import needs_posix

ANNA, BORIS, CARLA = ("a1" * 16, "b2" * 16, "c3" * 16)
KEY, OTHER = SwarmKey(bytes(16), ADMISSION), SwarmKey(bytes(range(16)), ADMISSION)
LIAR, FORGER = NodeKey.new(), NodeKey.new()


def is_signed_by_admission_key(message: bytes, proof: bytes) -> bool:
    return is_signature(KEY.authority.public_key().public_bytes_raw(), message, proof)


def listed(path: Path, *lines: str | Revocation) -> Path:
    """A deny list as people and `p2pfl cert revoke` leave it."""
    texts = (one if isinstance(one, str) else line(one).decode().strip() for one in lines)
    path.write_text("\n".join(texts))
    return path


Opened = Callable[..., RevocationFiles]


@pytest.fixture
def opened(tmp_path: Path) -> Opened:
    def open_again(**given: object) -> RevocationFiles:
        return RevocationFiles(tmp_path / DENIALS, is_signed_by_admission_key, **given)  # type: ignore[arg-type]

    return open_again


# --- lists ---------------------------------------------------------------------------------------


def test_a_line_is_a_signed_revocation_an_id_as_people_write_it_a_comment_or_empty(
    tmp_path: Path,
) -> None:
    carla = sign(KEY, CARLA, 7)
    typed = f"  {group_digits(ANNA).upper()} "
    path = listed(tmp_path / "x", "# of the kitchen", "", typed, BORIS, carla, CARLA)
    assert read(path) == {
        **{node: Revocation(node, 0, b"") for node in (ANNA, BORIS)},
        CARLA: carla,
    }


@pytest.mark.parametrize(
    "wrong",
    [
        "{}",
        "anna",
        "\udcff",
        json.dumps({"node": ANNA, "at": 1, "proof": "00"}),
        json.dumps({"node": ANNA, "at": -1, "proof": "00" * 64}),
        json.dumps({"node": ANNA, "at": 1.5, "proof": "00" * 64}),
        json.dumps({"node": ANNA[:-1], "at": 1, "proof": "00" * 64}),
        json.dumps({"node": ANNA, "at": 1, "proof": "00" * 64, "more": 1}),
    ],
)
def test_a_damaged_line_is_named_and_nothing_of_the_list_is_taken(
    tmp_path: Path, wrong: str, opened: Opened
) -> None:
    (tmp_path / "x").write_bytes(f"{BORIS}\n{wrong}".encode(errors="surrogateescape"))
    with pytest.raises(ConfigError, match=r"line 2: .*take the line out"):
        opened(shared=tmp_path / "x")


def test_a_missing_or_endless_list_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes(b"#" * (2**20 + 1))
    for name in ("x", "nowhere"):
        with pytest.raises(ConfigError, match=rf"deny list .*{name}: .*give its path"):
            read(tmp_path / name)


def test_fresh_gives_all_revocations_first_and_then_only_new_ones(
    tmp_path: Path, opened: Opened
) -> None:
    boris = sign(KEY, BORIS, 7)
    shared = listed(tmp_path / "x", boris)
    deny = opened(own=(ANNA,), shared=shared)
    assert set(deny.fresh()) == {Revocation(ANNA, 0, b""), boris}
    assert deny.fresh() == ()
    listed(shared, boris, CARLA)
    assert deny.fresh() == (Revocation(CARLA, 0, b""),)
    anna = sign(KEY, ANNA, 7)
    listed(shared, anna)
    assert deny.fresh() == (anna,), "a local ban is fresh again once it is signed"
    listed(shared, ANNA)
    assert deny.fresh() == ()


def test_an_unusable_list_is_logged_once_and_the_last_good_one_stays(
    tmp_path: Path, opened: Opened, caplog: pytest.LogCaptureFixture
) -> None:
    shared = listed(tmp_path / "x", ANNA)
    deny = opened(shared=shared)
    deny.fresh()
    for spoil in (
        lambda: listed(shared, BORIS, "nonsense"),
        lambda: listed(shared, sign(OTHER, BORIS, 7), CARLA),
        shared.unlink,
    ):
        caplog.clear()
        spoil()
        assert deny.fresh() == deny.fresh() == ()
        assert caplog.text.count("the last good deny list stays") == 1
    listed(shared, BORIS)
    assert deny.fresh() == (Revocation(BORIS, 0, b""),)


def test_a_revocation_that_this_swarms_admission_key_did_not_sign_is_refused(
    tmp_path: Path, opened: Opened
) -> None:
    moved = Revocation(BORIS, 7, sign(KEY, ANNA, 7).proof)
    for revocation in (sign(OTHER, ANNA, 7), moved):
        with pytest.raises(ConfigError, match=f"{revocation.node} is not signed by this swarm's"):
            opened(shared=listed(tmp_path / "x", revocation))
    shared = listed(tmp_path / "x", sign(KEY, ANNA, 7))
    with pytest.raises(ConfigError, match="only a strict swarm has one"):
        RevocationFiles(tmp_path / DENIALS, lambda *_: False, shared=shared)


def test_received_revocations_survive_a_restart_and_a_failed_write_is_logged(
    tmp_path: Path, opened: Opened, caplog: pytest.LogCaptureFixture
) -> None:
    first = opened()
    for revocation in (sign(KEY, ANNA, 7), sign(KEY, ANNA, 7), sign(KEY, BORIS, 8)):
        first.keep(revocation)
    assert first.fresh() == ()
    assert {d.node for d in opened().fresh()} == {ANNA, BORIS}
    listed(tmp_path / DENIALS, sign(OTHER, ANNA, 7), sign(KEY, BORIS, 7))
    assert {d.node for d in opened().fresh()} == {BORIS}, "of another key it has no weight"
    (tmp_path / DENIALS).write_text("{\n")
    with pytest.raises(StateError, match="delete it: peers send the revocations again"):
        opened()
    RevocationFiles(tmp_path / "gone" / DENIALS, is_signed_by_admission_key).keep(
        sign(KEY, ANNA, 7)
    )
    assert "forgotten at the next start" in caplog.text


# --- evidence ------------------------------------------------------------------------------------


def statement(key: NodeKey, digest: bytes, seq: int = 7) -> SignedDigest:
    bare = SignedDigest(key.node, 3, seq, 100, digest, b"")
    return replace(bare, proof=key.sign(statement_bytes("kitchen", bare)))


def caught(key: NodeKey = LIAR, seq: int = 7) -> EquivocationProof:
    return EquivocationProof(statement(key, b"a" * 32, seq), statement(key, b"b" * 32, seq))


@pytest.fixture
def case(tmp_path: Path) -> Path:
    EvidenceFiles(tmp_path / EVIDENCE, "kitchen")(caught())
    (found,) = evidence_paths(tmp_path)
    return found


def test_evidence_is_verified_from_its_file_alone(case: Path, tmp_path: Path) -> None:
    found = verify_evidence(case)
    assert (found.swarm, EquivocationProof(*found.statements)) == ("kitchen", caught())
    for path in (tmp_path, tmp_path / EVIDENCE, case):
        assert list(evidence_paths(path)) == [case]
    with pytest.raises(ConfigError, match="give a state directory or a file of evidence"):
        list(evidence_paths(tmp_path / "nowhere"))


@needs_posix
def test_a_pipe_is_no_evidence(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ConfigError, match="it proves nothing"):
        verify_evidence(tmp_path / "pipe")


def test_an_offender_stays_banned_in_its_swarm_until_its_file_is_deleted(case: Path) -> None:
    case.with_name(f"{'0' * 32}-1-2.json").write_text("{}")
    assert list(EvidenceFiles(case.parent, "kitchen").offenders()) == [LIAR.node]
    assert list(EvidenceFiles(case.parent, "garden").offenders()) == []
    case.unlink()
    assert list(EvidenceFiles(case.parent, "kitchen").offenders()) == []


def test_consistent_forged_or_foreign_statements_prove_nothing(
    case: Path,
) -> None:
    good: dict[str, Any] = json.loads(case.read_text())
    once, again = good["statements"]
    forged = [
        {**one, "proof": statement(FORGER, bytes.fromhex(one["digest"])).proof.hex()}
        for one in (once, again)
    ]
    later = statement(LIAR, b"b" * 32, seq=8)
    later_one = {**again, "seq": 8, "proof": later.proof.hex()}
    for fields, complaint in (
        ({"statements": forged}, "statement 1 is not signed by the key"),
        ({"swarm": "garden"}, "statement 1 is not signed by the key"),
        ({"statements": [once, {**again, "age": 2**70}]}, "statement 2 is not signed by the key"),
        ({"statements": [once, once]}, "do not contradict"),
        ({"statements": [once, later_one]}, "do not contradict"),
        ({"statements": [once]}, "is missing"),
    ):
        case.write_text(json.dumps(good | fields))
        with pytest.raises(ConfigError, match=f"{complaint}.*; it proves nothing"):
            verify_evidence(case)


def test_evidence_files_are_bounded_per_offender_and_in_total(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(revocations, "CASES_MAX", 3)
    keep = EvidenceFiles(tmp_path / EVIDENCE, "kitchen")
    for seq in range(5):
        keep(caught(seq=seq))
    assert len(list(evidence_paths(tmp_path))) == 1
    for _ in range(5):
        keep(caught(NodeKey.new()))
    assert len(list(evidence_paths(tmp_path))) == 3
    assert "no more are kept" in caplog.text


def test_concurrent_evidence_writes_are_atomic_and_a_failed_one_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    keep = EvidenceFiles(tmp_path / EVIDENCE, "kitchen")
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(keep, [caught()] * 12))
    (path,) = (tmp_path / EVIDENCE).iterdir()
    assert EquivocationProof(*verify_evidence(path).statements) == caught()
    assert "could not be kept" not in caplog.text
    EvidenceFiles(tmp_path / "gone" / EVIDENCE, "kitchen")(caught())
    assert "could not be kept" in caplog.text
