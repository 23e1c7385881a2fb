"""X.509 certificates (RFC 5280) and mutual TLS 1.3 (RFC 8446) for the members of a swarm.

    authority      Ed25519, self-signed, identical on every device, never expires
    certificate    Ed25519, one per node: CN = node id = fingerprint of the node's key

    keyed swarm    every member has the swarm key and issues its own certificate; it never
                   expires, because the holder of the key could issue another
    strict swarm   `p2pfl cert issue` issues certificates, and nodes lack the authority's key;
                   a running node reloads its certificate when the file changes

Only the swarm's authority is trusted; host names and the system's trust store are ignored. The
module fails closed: a missing, damaged, expired or foreign certificate is an error, and there is no
fallback to a weaker connection.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
import ssl
import tempfile
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from p2pfl.errors import ConfigError, PeerError
from p2pfl.lan.credentials.keys import OFFLINE, NodeKey, SwarmKey, fingerprint, is_signature, tag_of
from p2pfl.support.atomic_write import FileWatch
from p2pfl.support.files import read_user_text

log = logging.getLogger(__name__)

SERVER_NAME = "p2pfl"
"""The DNS name in every certificate, for clients that verify names, such as Prometheus."""

ALWAYS = (0.0, datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC).timestamp())
"""The widest possible validity period, in Unix seconds."""

BACK_S = 25 * 3600.0
"""Expiring certificates are backdated by this much, to tolerate wrong clocks and time zones."""

CLOCK_ERROR_S = 3600.0
"""How long a connection may outlive its certificate, to tolerate clock skew.

TLS checks certificates only in the handshake, so a busy connection would otherwise last for ever.
"""

WARN_S = 3 * 86_400.0
"""Time before expiry of the first warning; further ones follow at shrinking intervals."""

READER_S = 365 * 86_400.0
"""Lifetime of a read-only certificate."""

_FILE_MAX = 65_536
_PARSE_ERRORS = (
    *(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm),
    *(x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType),
    x509.ExtensionNotFound,
)
"""The exceptions that `cryptography` raises for malformed or unexpected certificates."""


# --- issuing -------------------------------------------------------------------------------------


def authority_certificate(key: SwarmKey) -> x509.Certificate:
    """Build the self-signed certificate of a swarm's authority; deterministic for a given key."""
    public = key.authority.public_key()
    serial = hashlib.sha256(b"p2pfl serial 1" + public.public_bytes_raw()).digest()[:16]
    return _sign_certificate(
        key,
        public,
        f"p2pfl run {key.tag}",
        int.from_bytes(serial) >> 1,
        ALWAYS,
        (x509.BasicConstraints(ca=True, path_length=0), True),
        (_usage("key_cert_sign", "crl_sign"), True),
    )


def issue(
    key: SwarmKey,
    public: bytes,
    since: float = ALWAYS[0],
    until: float = ALWAYS[1],
    *,
    takes_part: bool = True,
) -> Chain:
    """Issue a certificate for one node.

    Args:
        key: swarm key or admission key.
        public: (32 bytes) raw public key of the node.
        since, until: validity period in Unix seconds, clamped to `ALWAYS`.
        takes_part: False issues a read-only certificate.
    """
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, *[ExtendedKeyUsageOID.SERVER_AUTH] * takes_part]
    leaf = _sign_certificate(
        key,
        Ed25519PublicKey.from_public_bytes(public),
        fingerprint(public),
        x509.random_serial_number(),
        (since, until),
        (x509.BasicConstraints(ca=False, path_length=None), True),
        (_usage("digital_signature"), True),
        (x509.ExtendedKeyUsage(purposes), False),
        (x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)]), False),
    )
    return Chain.of(leaf, authority_certificate(key))


def _sign_certificate(
    key: SwarmKey,
    public: Ed25519PublicKey,
    subject: str,
    serial: int,
    valid: tuple[float, float],
    *extensions: tuple[x509.ExtensionType, bool],
) -> x509.Certificate:
    """Sign a certificate with the authority's key; extensions are (value, is_critical) pairs."""
    signer = key.authority.public_key()
    since, until = (_date(min(max(wall, ALWAYS[0]), ALWAYS[1])) for wall in valid)
    builder = (
        x509.CertificateBuilder()
        .issuer_name(_name(f"p2pfl run {key.tag}"))
        .subject_name(_name(subject))
        .public_key(public)
        .serial_number(serial)
        .not_valid_before(since)
        .not_valid_after(until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer), critical=False)
    )
    for extension, is_critical in extensions:
        builder = builder.add_extension(extension, critical=is_critical)
    return builder.sign(key.authority, None)


def _usage(*allowed: str) -> x509.KeyUsage:
    known = (
        *("digital_signature", "content_commitment", "key_encipherment", "data_encipherment"),
        *("key_agreement", "key_cert_sign", "crl_sign", "encipher_only", "decipher_only"),
    )
    return x509.KeyUsage(**{use: use in allowed for use in known})


def _name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common)])


def _date(wall: float) -> datetime:
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=int(wall))


def format_utc(wall: float) -> str:
    """Format Unix seconds as a UTC date and time."""
    return f"{_date(wall):%Y-%m-%d %H:%M} UTC"


# --- checking ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PeerNode:
    """The identity that a certificate claims; its signature is verified elsewhere.

    Attributes:
        node: the fingerprint of its key.
        until: expiry in Unix seconds.
        takes_part: False for a read-only certificate.
    """

    node: str
    until: float
    takes_part: bool = True

    @classmethod
    def of(cls, leaf: x509.Certificate) -> PeerNode:
        """Extract the identity from a certificate.

        Raises:
            ConfigError: its subject does not match its key, or p2pfl did not issue it.
        """
        node = fingerprint(_raw_key(leaf))
        try:
            names = [attribute.value for attribute in leaf.subject]
            purposes = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        except _PARSE_ERRORS as error:
            raise ConfigError(f"a certificate was not issued by p2pfl: {error}") from None
        if names != [node]:
            raise ConfigError(f"a certificate for {str(names)[:80]} holds the key of {node}")
        until = leaf.not_valid_after_utc.timestamp()
        return cls(node, until, ExtendedKeyUsageOID.SERVER_AUTH in purposes)

    def is_expired(self, now_wall: float) -> bool:
        """Whether the certificate expired more than `CLOCK_ERROR_S` ago."""
        return now_wall > self.until + CLOCK_ERROR_S


def peer_node(ssl_object: ssl.SSLObject | ssl.SSLSocket) -> PeerNode:
    """Identify the peer of a TLS connection; parses the certificate, so call it only once.

    Raises:
        PeerError: the certificate is missing, or its subject does not match its key.
    """
    der = ssl_object.getpeercert(binary_form=True)
    if not der:
        raise PeerError("the peer showed no certificate")
    try:
        return PeerNode.of(x509.load_der_x509_certificate(der))
    except (*_PARSE_ERRORS, ConfigError) as error:
        raise PeerError(f"the peer's certificate: {error}") from None


@dataclass(frozen=True, slots=True)
class Chain:
    """A verified pair of a node's certificate and its authority's.

    Attributes:
        leaf, authority: the two certificates.
        owner: the identity in `leaf`.
        tag: the swarm's public identifier.
    """

    leaf: x509.Certificate
    authority: x509.Certificate
    owner: PeerNode
    tag: str

    @classmethod
    def of(cls, leaf: x509.Certificate, authority: x509.Certificate) -> Chain:
        """Verify that `authority` issued `leaf`.

        Raises:
            ConfigError: it did not, or a certificate is malformed.
        """
        try:
            authority.verify_directly_issued_by(authority)
            leaf.verify_directly_issued_by(authority)
        except _PARSE_ERRORS:
            raise ConfigError("it was not issued by the authority of that swarm") from None
        return cls(leaf, authority, PeerNode.of(leaf), tag_of(_raw_key(authority)))

    @classmethod
    def read(cls, file: Path) -> Chain:
        """Load a file written by `p2pfl cert issue`: the leaf, followed by the authority.

        Raises:
            ConfigError: it cannot be read, is damaged, or the two do not belong together.
        """
        loaded = read_pem(file, 2, "that `p2pfl cert issue` wrote")
        try:
            return cls.of(*loaded)
        except ConfigError as error:
            raise ConfigError(f"certificate {file}: {error}; have it issued anew") from None

    @property
    def pem(self) -> bytes:
        """Both certificates, in the format of `read`."""
        return pem(self.leaf) + pem(self.authority)


def pem(certificate: x509.Certificate) -> bytes:
    """Encode a certificate as PEM."""
    return certificate.public_bytes(Encoding.PEM)


def _raw_key(certificate: x509.Certificate) -> bytes:
    """The raw public key of a certificate, 32 bytes.

    Raises:
        ConfigError: it is not Ed25519.
    """
    try:
        public = certificate.public_key()
    except _PARSE_ERRORS:
        public = None
    if not isinstance(public, Ed25519PublicKey):
        raise ConfigError("the key of a certificate is not Ed25519")
    return public.public_bytes_raw()


def read_pem(path: Path, count: int, what: str) -> list[x509.Certificate]:
    """Load exactly `count` certificates from a PEM file.

    Args:
        path: the file.
        count: how many it must hold.
        what: describes the expected file in error messages.

    Raises:
        ConfigError: it cannot be read, or holds something else.
    """
    lines = read_user_text(path, "certificate", _FILE_MAX).split("\n")
    data = "\n".join(filter(None, (" ".join(line.lstrip("> ").split()) for line in lines))).encode()
    try:
        loaded = x509.load_pem_x509_certificates(data)
    except _PARSE_ERRORS:
        raise ConfigError(
            f"certificate {path}: not a certificate in PEM; give the file {what}"
        ) from None
    if len(loaded) != count:
        raise ConfigError(
            f"certificate {path} holds {len(loaded)} certificates, expected {count}; give the file "
            f"{what}"
        )
    return loaded


# --- TLS -----------------------------------------------------------------------------------------


@dataclass(slots=True, kw_only=True)
class Credentials:
    """A node's key and certificate chain, and the TLS contexts built from them.

    Attributes:
        key: the node's private key.
        chain: its current certificate and the authority's.
        swarm_key: set in a keyed swarm, None in a strict one.
        file: the certificate file, in a strict swarm.
    """

    key: NodeKey = field(repr=False)
    chain: Chain = field(repr=False)
    swarm_key: SwarmKey | None = field(default=None, repr=False)
    file: FileWatch | None = None
    _warn_s: float = WARN_S
    _server: ssl.SSLContext = field(init=False, repr=False)
    _client: ssl.SSLContext = field(init=False, repr=False)

    def __post_init__(self) -> None:
        self._server = _context(ssl.PROTOCOL_TLS_SERVER, self.chain)
        # a resumed session would skip the certificate check
        self._server.num_tickets = 0
        self._client = _context(ssl.PROTOCOL_TLS_CLIENT, self.chain)
        self._load(self.chain)

    @classmethod
    def member(cls, key: NodeKey, swarm_key: SwarmKey) -> Credentials:
        """Create credentials for a node that has the swarm key.

        Raises:
            ConfigError: it is an admission key, which no member may have.
        """
        if swarm_key.is_admission:
            raise ConfigError(OFFLINE)
        return cls(key=key, chain=issue(swarm_key, key.public), swarm_key=swarm_key)

    @classmethod
    def observer(cls, swarm_key: SwarmKey) -> Credentials:
        """Create credentials with a temporary key, for commands that inspect a swarm."""
        return cls.member(NodeKey.new(), swarm_key)

    @classmethod
    def reader(cls, swarm_key: SwarmKey, now_wall: float) -> Credentials:
        """Create read-only credentials, valid for a year, for a program such as Prometheus."""
        key, valid = NodeKey.new(), (now_wall - BACK_S, now_wall + READER_S)
        return cls(key=key, chain=issue(swarm_key, key.public, *valid, takes_part=False))

    @classmethod
    def issued(
        cls, key: NodeKey, file: Path, now_wall: float, tag: str | None = None
    ) -> Credentials:
        """Load the credentials of a node in a strict swarm.

        Args:
            key: the node's private key.
            file: its certificate, as `p2pfl cert issue` wrote it.
            now_wall: Unix seconds.
            tag: the expected swarm, if known.

        Raises:
            ConfigError: the certificate is unreadable, belongs to another swarm or node, or is not
                valid now.
        """
        watched = FileWatch(file)
        return cls(key=key, chain=_read_own_chain(file, key.node, now_wall, tag), file=watched)

    @property
    def node(self) -> str:
        """This node's id."""
        return self.key.node

    @property
    def tag(self) -> str:
        """The swarm's public identifier, 16 hex digits."""
        return self.chain.tag

    @property
    def is_strict(self) -> bool:
        """Whether membership is granted and revoked by an admission key."""
        return self.swarm_key is None

    def sign(self, message: bytes) -> bytes:
        """Return this node's public key followed by its signature of `message`, 96 bytes."""
        return self.key.sign(message)

    def is_signed(self, node: str, message: bytes, proof: bytes) -> bool:
        """Whether `proof` is the signature of `message` by the key whose fingerprint is `node`."""
        return NodeKey.is_signed(node, message, proof)

    def is_signed_by_admission_key(self, message: bytes, proof: bytes) -> bool:
        """Whether `proof` (64 bytes) is the signature of the swarm's admission key.

        False in a keyed swarm: there every member holds the key.
        """
        return self.is_strict and is_signature(_raw_key(self.chain.authority), message, proof)

    def server_context(self) -> ssl.SSLContext:
        """The shared TLS context for inbound connections."""
        return self._server

    def client_context(self) -> ssl.SSLContext:
        """The shared TLS context for outbound connections."""
        return self._client

    def rekey(self, swarm_key: SwarmKey) -> None:
        """Take a swarm's new key, with new TLS contexts.

        Raises:
            ConfigError: see `_load`; no connection can be made then, under either key.
        """
        self.swarm_key, self.chain = swarm_key, issue(swarm_key, self.key.public)
        self.__post_init__()

    def renew(self, now_wall: float) -> bool:
        """Reload the certificate if its file has changed; new connections then use it.

        Logs a warning if the new file is unusable (it is ignored), or if expiry is near.

        Args:
            now_wall: Unix seconds.

        Returns:
            Whether a new certificate was loaded.
        """
        if self.file is None:
            return False
        if self.file.has_changed():
            try:
                loaded = _read_own_chain(self.file.path, self.node, now_wall, self.tag)
                self._load(loaded)
            except ConfigError as error:
                log.warning("the certificate is kept, the new one is unusable: %s", error)
            else:
                self.chain, self._warn_s = loaded, WARN_S
                log.info(
                    "this node's certificate was renewed, it expires %s",
                    format_utc(loaded.owner.until),
                )
                return True
        until = self.chain.owner.until
        if until - now_wall < self._warn_s:
            is_expired = until <= now_wall
            self._warn_s = float("-inf") if is_expired else (until - now_wall) / 6
            log.warning(
                "this node's certificate %s %s: have it issued again (`p2pfl id`, `p2pfl cert "
                "issue`) and replace %s",
                "is refused by peers, it expired" if is_expired else "expires",
                format_utc(until),
                self.file.path,
            )
        return False

    def _load(self, chain: Chain) -> None:
        """Load the key and certificate into both contexts.

        `ssl` only loads files, so the key is briefly written, encrypted with a random password.

        Raises:
            ConfigError: the temporary files could not be written; the contexts are unchanged.
        """
        password = secrets.token_bytes(24).hex()
        try:
            with tempfile.TemporaryDirectory(prefix="p2pfl-") as folder:
                leaf, key = Path(folder, "leaf.pem"), Path(folder, "key.pem")
                leaf.write_bytes(pem(chain.leaf))
                key.write_bytes(self.key.pem(password.encode()))
                for context in (self._server, self._client):
                    context.load_cert_chain(leaf, key, password)
        except OSError as error:
            raise ConfigError(
                f"the certificate cannot be used: {error}; free some space there, or name another "
                "directory in TMPDIR"
            ) from None


def _read_own_chain(file: Path, node: str, now_wall: float, tag: str | None) -> Chain:
    """Load a certificate and check that it is valid for this node now.

    Raises:
        ConfigError: as `Chain.read`; or as `Credentials.issued`.
    """
    loaded = Chain.read(file)
    if tag is not None and loaded.tag != tag:
        raise ConfigError(f"certificate {file} is of another swarm; restart the node to join it")
    if loaded.owner.node != node:
        raise ConfigError(
            f"certificate {file} is for node {loaded.owner.node}, but this node is {node}; have "
            "one issued for the request that `p2pfl id` prints here, or give the right "
            "--state-dir"
        )
    since, until = loaded.leaf.not_valid_before_utc.timestamp(), loaded.owner.until
    if not since <= now_wall <= until:
        raise ConfigError(
            f"certificate {file} is valid from {format_utc(since)} to {format_utc(until)}, the "
            f"clock of this device says {format_utc(now_wall)}; if that is wrong, set it "
            "(`timedatectl set-ntp true`); else have a new one issued (`p2pfl id`, `p2pfl cert "
            "issue`)"
        )
    return loaded


def _context(protocol: int, chain: Chain) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_verify_locations(cadata=chain.authority.public_bytes(Encoding.DER))
    return context
