"""Keys, certificates and what is signed with them: texts that people type, files, peers' DER."""

from __future__ import annotations

import base64
from dataclasses import replace
from functools import cache
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding

from p2pfl.core.trust import EquivocationProof, statement_bytes
from p2pfl.core.wire.messages import Revocation, SignedDigest
from p2pfl.errors import ConfigError, PeerError, StateError
from p2pfl.lan.credentials import revocations
from p2pfl.lan.credentials.certificates import Credentials, issue, peer_node, pem
from p2pfl.lan.credentials.invitation import Access, Invitation
from p2pfl.lan.credentials.keys import ADMISSION, NodeKey, SwarmKey, parse_node, parse_request
from p2pfl.lan.credentials.revocations import EvidenceFiles, verify_evidence
from tests.fuzz.feeding import Target, may_raise, scratch

NOW = 1.7e9


@cache
def _keys() -> tuple[SwarmKey, SwarmKey, NodeKey, Credentials]:
    key = NodeKey.new()
    swarm, admission = SwarmKey(b"k" * 16), SwarmKey(b"a" * 16, ADMISSION)
    return swarm, admission, key, Credentials.member(key, swarm)


def _typed(data: bytes, folder: Path) -> None:
    text = data.decode("utf-8", "surrogateescape")
    path = folder / "swarm.key"
    path.write_bytes(data)
    path.chmod(0o600)
    for read in (
        parse_node,
        parse_request,
        SwarmKey.parse,
        lambda words: SwarmKey.parse(words, ADMISSION),
        lambda _: SwarmKey.load(path),
        Invitation.parse,
    ):
        with may_raise(ConfigError):
            read(text)


def _texts() -> list[bytes]:
    swarm, admission, key, _ = _keys()
    invitation = Invitation("digits", "ab" * 8, 7, swarm, None, ("10.0.0.1:4000",))
    found = [swarm.text, admission.text, key.request, key.node, f"# mine\n\n{swarm.text}\n"]
    found.append(invitation.text)
    return [text.encode() for text in (*found, swarm.text.lower().replace("-", " "))]


def _certificate(data: bytes, folder: Path) -> None:
    body = base64.encodebytes(data)
    wrapped = b"-----BEGIN CERTIFICATE-----\n" + body + b"-----END CERTIFICATE-----\n"
    for whole in (data, wrapped, wrapped + pem(_keys()[3].chain.authority)):
        (folder / "me.crt").write_bytes(whole)
        for swarm_cert in (None, str(folder / "me.crt")):
            with may_raise(ConfigError):
                Access.of(cert=str(folder / "me.crt"), swarm_cert=swarm_cert)


class _Shown:
    """A connection whose other end showed these bytes."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def getpeercert(self, binary_form: bool) -> bytes:
        assert binary_form
        return self._data


def _peer(data: bytes, _: Path) -> None:
    peer_node(_Shown(data))  # type: ignore[arg-type]


def _ders() -> list[bytes]:
    _, admission, key, ours = _keys()
    return [
        ours.chain.leaf.public_bytes(Encoding.DER),
        ours.chain.authority.public_bytes(Encoding.DER),
        issue(admission, key.public, NOW, NOW + 1).leaf.public_bytes(Encoding.DER),
    ]


def _node_key(data: bytes, folder: Path) -> None:
    path = folder / "node.key"
    path.write_bytes(data)
    path.chmod(0o600)
    NodeKey.load(path)


# --- what is signed -----------------------------------------------------------------------------


def _deny_list(data: bytes, folder: Path) -> None:
    (folder / "denied").write_bytes(data)
    found = revocations.read(folder / "denied")
    (folder / "again").write_bytes(b"".join(map(revocations.line, found.values())))
    assert revocations.read(folder / "again") == found


def _deny_lists() -> list[bytes]:
    _, admission, key, _ = _keys()
    lines = map(
        revocations.line,
        (revocations.sign(admission, key.node, int(NOW)), Revocation("c" * 32, 0, b"")),
    )
    return [b"# ours\n\n" + b"".join(lines)]


def _evidence(data: bytes, folder: Path) -> None:
    (folder / "case.json").write_bytes(data)
    verify_evidence(folder / "case.json")


def _cases() -> list[bytes]:
    key = _keys()[2]
    statements = [SignedDigest(key.node, 1, 7, 30, digest * 32, b"") for digest in (b"a", b"b")]
    signed = [replace(each, proof=key.sign(statement_bytes("digits", each))) for each in statements]
    with scratch() as folder:
        EvidenceFiles(folder / "evidence", "digits")(EquivocationProof(*signed))
        return [path.read_bytes() for path in (folder / "evidence").iterdir()]


KEYS: dict[str, Target] = {
    "deny-list": Target(_deny_list, _deny_lists, (ConfigError,)),
    "evidence": Target(_evidence, _cases, (ConfigError,), is_tree="json"),
    "swarm-key": Target(_typed, _texts, (ConfigError,)),
    "certificate": Target(_certificate, lambda: [*_ders(), _keys()[3].chain.pem], (ConfigError,)),
    "peer-certificate": Target(_peer, _ders, (PeerError,)),
    "node-key": Target(
        _node_key, lambda: [_keys()[2].pem(), _keys()[2].pem(b"sealed")], (StateError,)
    ),
}
