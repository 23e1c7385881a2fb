"""Certificates of a swarm's members (X.509, RFC 5280), and mutual TLS 1.3 with them (RFC 8446).

    authority     Ed25519, self-signed, the same bytes on every device, valid for ever
    certificate   Ed25519, of one node: CN = node id = fingerprint of its own key

    keyed swarm     every member has the swarm key, is the authority, and makes its own certificate;
                  that never ends, because whoever has the key could make another
    strict swarm    a node has a certificate that `p2pfl cert issue` made, and only the authority's
                  certificate; a new file on the disk is picked up while it runs

Host names and the certificates that this device trusts otherwise play no part: only the swarm's
authority counts, and a peer is whoever holds the key in its certificate. Rule of the file: fail
closed. What is missing, damaged, ended or of another swarm is an error with its fix, and never a
weaker connection.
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
from p2pfl.files import read_user_file
from p2pfl.lan.atomic_write import FileWatch
from p2pfl.lan.keys import OFFLINE, NodeKey, SwarmKey, fingerprint, is_signature, tag_of

log = logging.getLogger(__name__)

SERVER_NAME = "p2pfl"
"""Of every node, in its certificate: what a client that insists on names expects, as Prometheus."""

ALWAYS = (0.0, datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC).timestamp())
"""The times within which a certificate can be valid, Unix seconds."""

BACK_S = 25 * 3600.0
"""A certificate that ends is valid so long before it was made: clocks differ, and some know no time
zone."""

CLOCK_ERROR_S = 3600.0
"""A connection is good for so long after the certificate ended that it began with: clocks differ.
Certificates are looked at once, in the handshake, and a connection that is kept in use never ends
by itself."""

WARN_S = 3 * 86_400.0
"""So long before its end a certificate is spoken of, and again whenever little of that is left."""

READER_S = 365 * 86_400.0
"""The certificate of a program that only reads is valid so long."""

_FILE_MAX = 65_536
_UNFIT = (
    *(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm),
    *(x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType),
    x509.ExtensionNotFound,
)
"""What `cryptography` raises of bytes that are no certificate of ours."""


# --- issuing -------------------------------------------------------------------------------------


def authority_certificate(key: SwarmKey) -> x509.Certificate:
    """The self-signed certificate of a swarm's authority; of one key always the same."""
    public = key.authority.public_key()
    serial = hashlib.sha256(b"p2pfl serial 1" + public.public_bytes_raw()).digest()[:16]
    return _signed(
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
    """A certificate for one node.

    Args:
        key: swarm key or admission key.
        public: (32 bytes) raw public key of the node.
        since, until: when it is valid, Unix seconds; what X.509 cannot say is cut off.
        takes_part: False: its holder may look at nodes, and is none.
    """
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, *[ExtendedKeyUsageOID.SERVER_AUTH] * takes_part]
    leaf = _signed(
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


def _signed(
    key: SwarmKey,
    public: Ed25519PublicKey,
    subject: str,
    serial: int,
    valid: tuple[float, float],
    *extensions: tuple[x509.ExtensionType, bool],
) -> x509.Certificate:
    """A certificate by the swarm's authority; of the extensions it is said which are critical."""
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
    """A moment for people, in UTC."""
    return f"{_date(wall):%Y-%m-%d %H:%M} UTC"


# --- checking ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PeerNode:
    """Who a certificate is of, as it says itself; whether that is so, its signature tells.

    Attributes:
        node: the fingerprint of its key.
        until: when it ends, Unix seconds.
        takes_part: it is a node; False: it may only look.
    """

    node: str
    until: float
    takes_part: bool = True

    @classmethod
    def of(cls, leaf: x509.Certificate) -> PeerNode:
        """Read a certificate.

        Raises:
            ConfigError: another node's name stands on it, or this file would not have written it.
        """
        node = fingerprint(_raw_key(leaf))
        try:
            names = [attribute.value for attribute in leaf.subject]
            purposes = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        except _UNFIT as error:
            raise ConfigError(f"a certificate is not as p2pfl makes them: {error}") from None
        if names != [node]:
            raise ConfigError(f"a certificate for {str(names)[:80]} holds the key of {node}")
        until = leaf.not_valid_after_utc.timestamp()
        return cls(node, until, ExtendedKeyUsageOID.SERVER_AUTH in purposes)

    def is_over(self, now_wall: float) -> bool:
        """Whether it must connect again, with another certificate, to be believed."""
        return now_wall > self.until + CLOCK_ERROR_S


def peer_node(ssl_object: ssl.SSLObject | ssl.SSLSocket) -> PeerNode:
    """Who is at the other end of a connection; to be asked once, it reads the certificate.

    Raises:
        PeerError: it showed none, or one that another node's name stands on.
    """
    der = ssl_object.getpeercert(binary_form=True)
    if not der:
        raise PeerError("the peer showed no certificate")
    try:
        return PeerNode.of(x509.load_der_x509_certificate(der))
    except (*_UNFIT, ConfigError) as error:
        raise PeerError(f"the peer's certificate: {error}") from None


@dataclass(frozen=True, slots=True)
class Chain:
    """A node's certificate and the authority that signed it; both were checked.

    Attributes:
        leaf, authority: the two.
        owner: whose it is.
        tag: of the swarm.
    """

    leaf: x509.Certificate
    authority: x509.Certificate
    owner: PeerNode
    tag: str

    @classmethod
    def of(cls, leaf: x509.Certificate, authority: x509.Certificate) -> Chain:
        """The two together.

        Raises:
            ConfigError: they do not belong together, or are not as this file writes them.
        """
        try:
            authority.verify_directly_issued_by(authority)
            leaf.verify_directly_issued_by(authority)
        except _UNFIT:
            raise ConfigError("it was not made by the authority of that run") from None
        return cls(leaf, authority, PeerNode.of(leaf), tag_of(_raw_key(authority)))

    @classmethod
    def read(cls, file: Path) -> Chain:
        """What `p2pfl cert issue` wrote: the leaf, and after it the authority.

        Raises:
            ConfigError: it cannot be read, is damaged, or the two do not belong together.
        """
        found = read_pem(file, 2, "that `p2pfl cert issue` wrote")
        try:
            return cls.of(*found)
        except ConfigError as error:
            raise ConfigError(f"certificate {file}: {error}; have it issued anew") from None

    @property
    def pem(self) -> bytes:
        """What `read` takes."""
        return pem(self.leaf) + pem(self.authority)


def pem(certificate: x509.Certificate) -> bytes:
    """A certificate as text."""
    return certificate.public_bytes(Encoding.PEM)


def _raw_key(certificate: x509.Certificate) -> bytes:
    """The public key, (32 bytes), of a certificate.

    Raises:
        ConfigError: it is not Ed25519.
    """
    try:
        public = certificate.public_key()
    except _UNFIT:
        public = None
    if not isinstance(public, Ed25519PublicKey):
        raise ConfigError("the key of a certificate is not Ed25519")
    return public.public_bytes_raw()


def read_pem(path: Path, count: int, what: str) -> list[x509.Certificate]:
    """The certificates in a file.

    Args:
        path: the file.
        count: how many it must hold.
        what: which file is meant, for the error's text.

    Raises:
        ConfigError: it cannot be read, or holds something else.
    """
    data = read_user_file(path, "certificate", _FILE_MAX)
    try:
        found = x509.load_pem_x509_certificates(data)
    except _UNFIT:
        raise ConfigError(
            f"certificate {path}: not a certificate in PEM; give the file {what}"
        ) from None
    if len(found) != count:
        raise ConfigError(
            f"certificate {path} holds {len(found)} certificates, expected {count}; give the file "
            f"{what}"
        )
    return found


# --- TLS -----------------------------------------------------------------------------------------


@dataclass(slots=True, kw_only=True)
class Credentials:
    """A member's own key, certificate and the authority it trusts, as TLS contexts.

    Attributes:
        key: the node's.
        chain: its certificate now, and the authority's.
        swarm_key: of a keyed swarm; None in a strict one.
        file: where the certificate of a strict swarm lies.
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
        # a session that was resumed would not show its certificate again
        self._server.num_tickets = 0
        self._client = _context(ssl.PROTOCOL_TLS_CLIENT, self.chain)
        self._load(self.chain)

    @classmethod
    def member(cls, key: NodeKey, swarm_key: SwarmKey) -> Credentials:
        """Of a node that has the swarm key.

        Raises:
            ConfigError: it is an admission key, which no member may have.
        """
        if swarm_key.is_admission:
            raise ConfigError(OFFLINE)
        return cls(key=key, chain=issue(swarm_key, key.public), swarm_key=swarm_key)

    @classmethod
    def observer(cls, swarm_key: SwarmKey) -> Credentials:
        """Of somebody who only looks at a swarm, under a key that is nowhere kept."""
        return cls.member(NodeKey.new(), swarm_key)

    @classmethod
    def reader(cls, swarm_key: SwarmKey, now_wall: float) -> Credentials:
        """Of a program that reads nodes without having the swarm key, as Prometheus, for a year."""
        key, valid = NodeKey.new(), (now_wall - BACK_S, now_wall + READER_S)
        return cls(key=key, chain=issue(swarm_key, key.public, *valid, takes_part=False))

    @classmethod
    def issued(
        cls, key: NodeKey, file: Path, now_wall: float, tag: str | None = None
    ) -> Credentials:
        """Of whom a strict swarm's admission key made a certificate for.

        Args:
            key: the node's.
            file: its certificate, as `p2pfl cert issue` wrote it.
            now_wall: Unix seconds.
            tag: of the swarm that it must be of, if that is known.

        Raises:
            ConfigError: the file cannot be read, or is another swarm's, another node's, not valid
                yet, or not any more.
        """
        watched = FileWatch(file)
        return cls(key=key, chain=_own(file, key.node, now_wall, tag), file=watched)

    @property
    def node(self) -> str:
        """This node's id."""
        return self.key.node

    @property
    def tag(self) -> str:
        """Of the swarm, 16 hex digits."""
        return self.chain.tag

    @property
    def is_strict(self) -> bool:
        """Whether only the admission key lets nodes take part, and can deny it to them."""
        return self.swarm_key is None

    def sign(self, message: bytes) -> bytes:
        """(96 bytes): this node's public key, and its signature of the message."""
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
        """For those who connect to us; the same object each time."""
        return self._server

    def client_context(self) -> ssl.SSLContext:
        """For those we connect to; the same object each time."""
        return self._client

    def renew(self, now_wall: float) -> bool:
        """Take up a certificate that was replaced on the disk; new connections show the new one.

        A file that is of no use is warned of and changes nothing, and so is a certificate that is
        about to end.

        Args:
            now_wall: Unix seconds.

        Returns:
            Whether there is a new one.
        """
        if self.file is None:
            return False
        if self.file.has_changed():
            try:
                found = _own(self.file.path, self.node, now_wall, self.tag)
                self._load(found)
            except ConfigError as error:
                log.warning("the certificate is kept, the new one is of no use: %s", error)
            else:
                self.chain, self._warn_s = found, WARN_S
                log.info(
                    "this node's certificate was renewed, it ends %s", format_utc(found.owner.until)
                )
                return True
        until = self.chain.owner.until
        if until - now_wall < self._warn_s:
            is_over = until <= now_wall
            self._warn_s = float("-inf") if is_over else (until - now_wall) / 6
            log.warning(
                "this node's certificate %s %s: have it issued again (`p2pfl id`, `p2pfl cert "
                "issue`) and replace %s",
                *("is refused by peers, it ended" if is_over else "ends", format_utc(until)),
                self.file.path,
            )
        return False

    def _load(self, chain: Chain) -> None:
        """Put key and certificate into both contexts.

        Only through files can they get there: the key lies in one for an instant, sealed with a
        password that is drawn for it.

        Raises:
            ConfigError: they could not be written; the contexts are as they were.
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


def _own(file: Path, node: str, now_wall: float, tag: str | None) -> Chain:
    """The certificate in a file, if it is of use to this node now.

    Raises:
        ConfigError: as `Chain.read`; or as `Credentials.issued`.
    """
    found = Chain.read(file)
    if tag is not None and found.tag != tag:
        raise ConfigError(f"certificate {file} is of another swarm; restart the node to join it")
    if found.owner.node != node:
        raise ConfigError(
            f"certificate {file} is for node {found.owner.node}, but this node is {node}; have one "
            "issued for the request that `p2pfl id` prints here, or give the right --state-dir"
        )
    since, until = found.leaf.not_valid_before_utc.timestamp(), found.owner.until
    if not since <= now_wall <= until:
        raise ConfigError(
            f"certificate {file} is valid from {format_utc(since)} to {format_utc(until)}, the clock of this "
            f"device says {format_utc(now_wall)}; if that is wrong, set it (`timedatectl set-ntp true`); "
            "else have a new one issued (`p2pfl id`, `p2pfl cert issue`)"
        )
    return found


def _context(protocol: int, chain: Chain) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_verify_locations(cadata=chain.authority.public_bytes(Encoding.DER))
    return context
