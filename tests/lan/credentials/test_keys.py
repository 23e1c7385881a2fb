"""Keys as text: what was written is read again, what was mistyped is found, nothing leaks."""

from __future__ import annotations

import re
from contextlib import nullcontext
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import ConfigError
from p2pfl.lan.credentials import keys
from p2pfl.lan.credentials.keys import (
    ADMISSION,
    KINDS,
    Kind,
    NodeKey,
    SwarmKey,
    fingerprint,
    group_digits,
    parse_node,
    parse_request,
)
from tests.platforms import needs_posix

LETTERS = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"


@st.composite
def texts(draw: st.DrawFn) -> tuple[Kind, bytes, str]:
    """A kind, bytes, and the text of them."""
    kind = draw(st.sampled_from(KINDS))
    least, most = (kind.nbytes, kind.nbytes) if kind.nbytes else (0, 90)
    data = draw(st.binary(min_size=least, max_size=most))
    return kind, data, keys.encode(kind, data)


@given(texts())
def test_a_text_is_read_again_however_it_was_typed(given: tuple[Kind, bytes, str]) -> None:
    kind, data, text = given
    head, body = text[: len(kind.prefix)], text[len(kind.prefix) :]
    assert not set(body) & set("ILOUilou")
    for typed in (
        text,
        text.lower(),
        text.replace("-", " "),
        f"  {text.replace('-', '–')}\n",
        head + body.replace("-", "").replace("0", "o").replace("1", "l"),
        head + body.replace("0", "O").replace("1", "I"),
    ):
        assert keys.decode(kind, typed) == data


@given(texts(), st.data())
def test_a_wrong_swapped_or_missing_letter_is_found_and_the_text_not_repeated(
    given: tuple[Kind, bytes, str], data: st.DataObject
) -> None:
    kind, _, text = given
    body = text.removeprefix(f"{kind.prefix}-").replace("-", "")
    at = data.draw(st.integers(0, len(body) - 2))
    other = data.draw(st.sampled_from([*LETTERS.replace(body[at], ""), "U"]))
    for wrong in (
        body[:at] + other + body[at + 1 :],
        body[:at] + body[at + 1] + body[at] + body[at + 2 :],
        body[:at] + body[at + 1 :],
        body[: at + 1],
    ):
        if wrong != body:
            with pytest.raises(ConfigError, match="a letter is wrong, swapped or missing") as error:
                keys.decode(kind, f"{kind.prefix}-{wrong}")
            assert body[:8] not in str(error.value).replace("-", "")


def test_keys_of_different_kinds_are_not_taken_for_each_other() -> None:
    swarm, admission, request = SwarmKey.new(), SwarmKey.new(ADMISSION), NodeKey.new().request
    with pytest.raises(ConfigError, match="stays offline, on no node; a node takes --cert"):
        SwarmKey.parse(admission.text)
    with pytest.raises(ConfigError, match=r"swarm key given .*, expected: admission key"):
        SwarmKey.parse(swarm.text, ADMISSION)
    with pytest.raises(ConfigError, match="certificate request given"):
        SwarmKey.parse(request)
    with pytest.raises(ConfigError, match="checksum"):
        SwarmKey.parse(admission.text.replace("admit", "run"))


def test_key_text_and_tag_are_stable_and_repr_hides_the_secret() -> None:
    # a changed derivation would keep old and new versions of p2pfl apart
    key = SwarmKey(bytes(range(16)))
    assert key.text == "p2pfl-run-000G-40R4-0M30-E209-185G-R38E-1YKM-QC9V"
    assert key.tag == "0a186a26d73def1e"
    assert SwarmKey(bytes(range(16)), ADMISSION).tag == "1a03786290f2971b"
    assert str(key.secret) not in f"{key!r} {key}"


@needs_posix
def test_a_key_file_may_have_comments_and_is_refused_if_others_can_read_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    key, file = SwarmKey.new(), tmp_path / "swarm.key"
    file.write_text(f"\n# of the kitchen\n  {key.text}  \nmore\n")
    file.chmod(0o600)
    assert SwarmKey.load(file) == key
    assert caplog.text == ""
    file.chmod(0o644)
    with pytest.raises(ConfigError, match=r"mode 0644, others could read it.*chmod 600"):
        SwarmKey.load(file)


@needs_posix
@pytest.mark.parametrize(
    ("folder", "mode", "is_refused"),
    [("credentials", 0o440, False), ("credentials", 0o444, True), ("other", 0o440, True)],
)
def test_the_acl_of_a_systemd_credential_is_not_taken_for_a_group(
    tmp_path, monkeypatch, folder, mode, is_refused
):
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path / "credentials"))
    file = tmp_path / folder / "swarm.key"
    file.parent.mkdir()
    file.write_text(SwarmKey.new().text)
    file.chmod(mode)
    with pytest.raises(ConfigError, match="others could read") if is_refused else nullcontext():
        SwarmKey.load(file)


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"# only this\n", "holds no key"),
        (b"\xff\xfe", "holds no key"),
        (b"\x89PNG\x01\x02\x03", "is not text"),
        (b"\0" * 100, "does not begin with 'p2pfl-run-'"),
        (None, "No such file"),
    ],
)
def test_an_invalid_key_file_is_named_in_the_error(
    tmp_path: Path, data: bytes | None, error: str
) -> None:
    file = tmp_path / "swarm.key"
    if data is not None:
        file.write_bytes(data)
        file.chmod(0o600)
    with pytest.raises(ConfigError, match=f"key file {re.escape(str(file))}.*{error}"):
        SwarmKey.load(file)


@pytest.mark.slow
@given(st.binary(min_size=32, max_size=32), st.text())
def test_an_id_is_read_with_and_without_its_blanks_and_nothing_else_is_one(
    public: bytes, text: str
) -> None:
    node = fingerprint(public)
    for typed in (node, group_digits(node).upper(), f" {group_digits(node)}\n"):
        assert parse_node(typed) == node
    with pytest.raises(ConfigError, match="32 hex digits"):
        parse_node(f"{text}x")


def test_a_request_holds_the_key_and_an_id_alone_is_refused_with_the_fix() -> None:
    key = NodeKey.new()
    assert parse_request(key.request) == key.public
    with pytest.raises(ConfigError, match=r"only the fingerprint.*p2pfl-request"):
        parse_request(group_digits(key.node))


@given(st.binary(max_size=100), st.binary(max_size=100))
def test_a_signature_is_of_one_message_by_one_node(message: bytes, other: bytes) -> None:
    key, stranger = NodeKey.new(), NodeKey.new()
    proof = key.sign(message)
    assert len(proof) == 96
    assert NodeKey.is_signed(key.node, message, proof)
    assert not NodeKey.is_signed(stranger.node, message, proof)
    assert NodeKey.is_signed(key.node, other, proof) == (other == message)
    for forged in (stranger.public + proof[32:], other, proof + b"\0"):
        assert not NodeKey.is_signed(key.node, message, forged)
