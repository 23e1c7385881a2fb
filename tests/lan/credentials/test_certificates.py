"""Mutual TLS among members: who gets in, who does not, and what clocks have to do with it.

Handshakes are real, in memory; the clock that a certificate is checked by is the device's own, so
clock errors are made by making certificates at another time.
"""

from __future__ import annotations

import os
import ssl
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import pytest

from p2pfl.core.trust import revocation_bytes
from p2pfl.core.wire.messages import Revocation
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.certificates import (
    ALWAYS,
    BACK_S,
    Chain,
    Credentials,
    authority_certificate,
    issue,
    peer_node,
    pem,
)
from p2pfl.lan.credentials.invitation import Access
from p2pfl.lan.credentials.keys import ADMISSION, NodeKey, SwarmKey
from tests.platforms import has_mode

DAY_S = 86_400.0
ADMIT, KEY = SwarmKey.new(ADMISSION), SwarmKey.new()
OWN, OTHER = NodeKey.new(), NodeKey.new()
MEMBER = Credentials.member(OWN, KEY)


def issued(
    path: Path, key: NodeKey = OWN, days: float = 30.0, since: float = -BACK_S, by: SwarmKey = ADMIT
) -> Path:
    """A certificate file as `p2pfl cert issue` writes it."""
    now = time.time()
    path.write_bytes(issue(by, key.public, now + since, now + days * DAY_S).pem)
    return path


@pytest.fixture
def admitted(tmp_path: Path) -> Credentials:
    """Of a node of a strict swarm."""
    return Credentials.issued(OTHER, issued(tmp_path / "other.crt", OTHER), time.time())


def handshake(*ends: ssl.SSLContext) -> list[ssl.SSLObject]:
    """Both ends of a connection, the client's first.

    Raises:
        ssl.SSLError: one refuses the other.
    """
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    found = [ends[0].wrap_bio(back, there), ends[1].wrap_bio(there, back, server_side=True)]
    for _ in range(4):
        for end in found:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return found


def authenticate(client: Credentials, server: Credentials) -> bool:
    """Whether each end identifies the other correctly.

    Raises:
        ssl.SSLError: one refuses the other.
    """
    ends = handshake(client.client_context(), server.server_context())
    assert {end.version() for end in ends} == {"TLSv1.3"}
    return [peer_node(end).node for end in ends] == [server.node, client.node]


# --- authentication ------------------------------------------------------------------------------


def test_only_key_holders_complete_a_handshake_whatever_their_clock(
    admitted: Credentials,
) -> None:
    assert authenticate(Credentials.observer(SwarmKey.parse(KEY.text)), MEMBER)
    for made in (MEMBER.chain.leaf, MEMBER.chain.authority):
        valid = made.not_valid_before_utc, made.not_valid_after_utc
        assert tuple(moment.timestamp() for moment in valid) == ALWAYS, (
            "no clock keeps a member out"
        )
    for stranger in (Credentials.observer(SwarmKey.new()), admitted):
        for pair in ((MEMBER, stranger), (stranger, MEMBER)):
            with pytest.raises(ssl.SSLCertVerificationError):
                authenticate(*pair)


def test_an_admitted_node_connects_but_cannot_issue_certificates(
    tmp_path: Path, admitted: Credentials
) -> None:
    ours = Credentials.issued(OWN, issued(tmp_path / "own.crt"), time.time())
    assert authenticate(ours, admitted)
    assert ours.is_strict
    assert ours.tag == admitted.tag == ADMIT.tag
    # its own key and certificate in place of the authority's
    liar = SwarmKey(bytes(16))
    liar.__dict__["authority"] = OWN._private
    forged = issue(liar, NodeKey.new().public)
    with pytest.raises(ConfigError, match="not issued by the authority"):
        Chain.of(forged.leaf, ours.chain.leaf)
    with pytest.raises(ssl.SSLCertVerificationError):
        authenticate(admitted, Credentials(key=OWN, chain=issue(liar, OWN.public)))


def test_a_swarm_key_does_not_open_the_strict_swarm_of_the_same_secret(tmp_path: Path) -> None:
    secret = os.urandom(16)
    file = issued(tmp_path / "me.crt", by=SwarmKey(secret, ADMISSION))
    with pytest.raises(ssl.SSLCertVerificationError):
        authenticate(
            Credentials.observer(SwarmKey(secret)), Credentials.issued(OWN, file, time.time())
        )
    with pytest.raises(ConfigError, match="stays offline"):
        Credentials.observer(SwarmKey(secret, ADMISSION))


def test_only_the_swarms_authority_is_trusted_and_the_temporary_key_is_encrypted(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    seen: list[bytes] = []
    load = ssl.SSLContext.load_cert_chain

    def inspected(context: ssl.SSLContext, leaf: Path, key: Path, password: str) -> None:
        assert has_mode(key.parent, 0o700)
        seen.append(key.read_bytes())
        load(context, leaf, key, password)

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", inspected)
    anna = Credentials.observer(KEY)
    for context in (anna.server_context(), anna.client_context()):
        assert context.cert_store_stats() == {"x509": 1, "crl": 0, "x509_ca": 1}
        assert context.verify_mode is ssl.CERT_REQUIRED
    assert len(seen) == 2
    assert all(data.startswith(b"-----BEGIN ENCRYPTED PRIVATE KEY-----") for data in seen)
    assert list(tmp_path.iterdir()) == []
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "gone"))
    with pytest.raises(ConfigError, match="TMPDIR"):
        Credentials.observer(KEY)


def test_only_the_admission_key_of_a_strict_swarm_revokes(admitted: Credentials) -> None:
    text = revocation_bytes(Revocation("ab" * 16, 1, b""))
    proof, keyed = ADMIT.authority.sign(text), KEY.authority.sign(text)
    assert admitted.is_signed_by_admission_key(text, proof)
    for message, forged in ((text + b"x", proof), (text, keyed), (text, proof[:-1])):
        assert not admitted.is_signed_by_admission_key(message, forged)
    assert not MEMBER.is_signed_by_admission_key(text, keyed)


# --- certificates on the disk --------------------------------------------------------------------


@pytest.mark.parametrize(("since", "days"), [(-10 * DAY_S, -1), (DAY_S, 9)])
def test_a_certificate_outside_its_validity_is_refused_with_a_clock_hint(
    tmp_path: Path, since: float, days: float, admitted: Credentials
) -> None:
    file = issued(tmp_path / "me.crt", OWN, days, since)
    with pytest.raises(ConfigError, match=r"valid from .*clock.*p2pfl cert issue"):
        Credentials.issued(OWN, file, time.time())
    wrong = Credentials.issued(OWN, file, time.time() + (since + days * DAY_S) / 2)
    with pytest.raises(ssl.SSLCertVerificationError, match=r"expired|not yet valid"):
        authenticate(admitted, wrong)


def test_a_certificate_is_of_one_node_and_one_swarm_and_one_purpose(tmp_path: Path) -> None:
    file, swarm = issued(tmp_path / "me.crt"), tmp_path / "swarm.crt"
    swarm.write_bytes(pem(authority_certificate(ADMIT)))
    access = Access.of(cert=str(file), swarm_cert=str(swarm))
    assert access.credentials(OWN).tag == access.tag == ADMIT.tag
    with pytest.raises(ConfigError, match=f"for node {OWN.node}, but this node is {OTHER.node}"):
        access.credentials(OTHER)
    file.write_bytes(issue(ADMIT, OWN.public, takes_part=False).pem)
    assert not access.credentials(OWN, allow_read_only=True).chain.owner.takes_part
    with pytest.raises(ConfigError, match="is read-only"):
        access.credentials(OWN)
    issued(file, by=SwarmKey.new(ADMISSION))
    with pytest.raises(ConfigError, match="is of another swarm"):
        access.credentials(OWN)
    with pytest.raises(ConfigError, match="does not belong to the swarm of"):
        Access.of(cert=str(file), swarm_cert=str(swarm))
    file.write_bytes(pem(Chain.read(file).leaf) + swarm.read_bytes())
    with pytest.raises(ConfigError, match="not issued by the authority of that swarm"):
        Chain.read(file)


def test_a_replaced_certificate_is_loaded_and_an_unusable_one_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, admitted: Credentials
) -> None:
    now, file = time.time(), issued(tmp_path / "me.crt", days=9)
    anna = Credentials.issued(OWN, file, now)
    contexts, kept = (anna.server_context(), anna.client_context()), anna.chain
    for spoil in (
        lambda: file.write_bytes(b"nonsense, longer each time"),
        lambda: issued(file, by=SwarmKey.new(ADMISSION)),
        lambda: issued(file, OTHER),
        file.unlink,
    ):
        spoil()
        caplog.clear()
        assert not anna.renew(now)
        assert not anna.renew(now)
        assert caplog.text.count("the new one is unusable") == 1
        assert anna.chain is kept
    issued(file, days=90)
    assert [anna.renew(now), anna.renew(now)] == [True, False]
    assert anna.chain.owner.until == pytest.approx(now + 90 * DAY_S, abs=30)
    assert (anna.server_context(), anna.client_context()) == contexts
    shown = handshake(admitted.client_context(), anna.server_context())[0]
    assert peer_node(shown) == anna.chain.owner


def test_an_expiring_certificate_is_logged_early_and_rarely(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    now = time.time()
    anna = Credentials.issued(OWN, issued(tmp_path / "me.crt", days=5), now)
    for hour in range(6 * 24):
        assert not anna.renew(now + 3600 * hour)
    *early, last = logged = caplog.messages
    assert 3 <= len(logged) <= 7
    assert all("p2pfl cert issue" in text for text in logged)
    assert not any("is refused by peers, it expired" in text for text in early)
    assert "is refused by peers, it expired" in last
