"""Swarm and node keys (Ed25519, RFC 8032), and their text encoding.

    swarm key       p2pfl-run-...       16 random bytes, shared by all members of a keyed swarm
    admission key   p2pfl-admit-...     the same for a strict swarm, but kept offline
    node key        node.key            never leaves its device; its fingerprint is the node id
    request         p2pfl-request-...   a node's public key, for issuing a certificate

The encoding is Crockford's base 32 (no I, L, O or U; a typed O reads as 0) with a checksum; case,
punctuation and the text around it are ignored. Secrets never appear in a `repr` or an error, since
those reach logs.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
import stat
import unicodedata
from base64 import b32decode, b32encode
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, islice
from pathlib import Path

from cryptography.exceptions import InternalError, InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.secret_files import check_private
from p2pfl.support.atomic_write import atomic_write
from p2pfl.support.files import open_nonblocking, read_user_text
from p2pfl.support.system import is_open_to_others

NODE_KEY = "node.key"
NODE_DIGITS = 32
PUBLIC_BYTES, SIGNATURE_BYTES = 32, 64

_TEXT_MAX = 2000
_FILE_MAX = 4096
PASTED_MAX = 1 << 16
"""The characters of a mail or a note in which a key, an invitation or a code is looked for."""
_CANDIDATES_MAX = 16
_RFC_4648, _CROCKFORD = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567", "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
LETTERS = _CROCKFORD
_TO_CROCKFORD = str.maketrans(_RFC_4648, _CROCKFORD)
_FROM_CROCKFORD = str.maketrans(_CROCKFORD, _RFC_4648)
_LOOKALIKES = str.maketrans("OIL", "011")
_PUNCTUATION = "\"'`“”„‘’<>.-\\"


# --- text ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Kind:
    """A type of encoded text.

    Attributes:
        prefix: identifies the type.
        what: its name in messages.
        nbytes: length of the data; 0 allows any.
        check_bytes: length of the checksum.
    """

    prefix: str
    what: str
    nbytes: int = 0
    check_bytes: int = 4


SWARM = Kind("p2pfl-run", "swarm key", 16)
ADMISSION = Kind("p2pfl-admit", "admission key", 16)
REQUEST = Kind("p2pfl-request", "certificate request", PUBLIC_BYTES)
INVITATION = Kind("p2pfl-invite", "invitation")
STUDY = Kind("p2pfl-study", "invitation to a study")
REQUEST_OF_0_1 = Kind("p2pfl-join", "certificate request", PUBLIC_BYTES, check_bytes=3)
KINDS = (SWARM, ADMISSION, REQUEST, REQUEST_OF_0_1, INVITATION, STUDY)

OFFLINE = (
    "this is an admission key, which stays offline, on no node; a node takes --cert with what "
    "`p2pfl cert issue` made for it"
)


def encode(kind: Kind, data: bytes) -> str:
    """Encode `data` with prefix and checksum, in groups of four characters."""
    letters = _letters(kind, data)
    return "-".join((kind.prefix, *(letters[at : at + 4] for at in range(0, len(letters), 4))))


def _letters(kind: Kind, data: bytes) -> str:
    check = hashlib.sha256(kind.prefix.encode() + data).digest()[: kind.check_bytes]
    return b32encode(data + check).decode().rstrip("=").translate(_TO_CROCKFORD)


def decode(kind: Kind, text: str) -> bytes:
    """Decode a text and verify its checksum.

    Raises:
        ConfigError: the text is of another kind or has a typo; the message never quotes it.
    """
    found = kind_of(text)
    if found is None:
        raise ConfigError(
            f"{kind.what}: it does not begin with '{kind.prefix}-'; give the whole text as printed"
        )
    if found is not kind:
        raise ConfigError(
            f"{found.what} given ({found.prefix}-...), expected: {kind.what} ({kind.prefix}-...)"
        )
    data = _checked(kind, _normalise(text))
    if data is None:
        raise ConfigError(
            f"{kind.what}: a letter is wrong, swapped or missing, its checksum does not match; "
            "copy all of it again as it was printed"
        )
    return data


def _checked(kind: Kind, bare: str) -> bytes | None:
    """Return the data of a normalised text, or None unless its checksum matches."""
    typed = bare.removeprefix(_normalise(kind.prefix)).translate(_LOOKALIKES)
    try:
        padded = typed.translate(_FROM_CROCKFORD) + "=" * (-len(typed) % 8)
        data = b32decode(padded)[: -kind.check_bytes]
    except ValueError:
        return None
    is_whole = _letters(kind, data) == typed and len(data) == (kind.nbytes or len(data))
    return data if is_whole else None


def kind_of(text: str) -> Kind | None:
    """Identify the kind of a text by its prefix."""
    bare = _normalise(text)
    return next((kind for kind in KINDS if bare.startswith(_normalise(kind.prefix))), None)


def typed_letters(text: str) -> str:
    """The letters of a text without a prefix, as `LETTERS` spells them."""
    return _normalise(text).translate(_LOOKALIKES)


def visible(text: str) -> str:
    """Return a pasted text with plain letters and dashes, and without invisible characters."""
    plain = unicodedata.normalize("NFKC", text[:PASTED_MAX]).replace("−", "-")
    kinds = zip(plain, map(unicodedata.category, plain), strict=True)
    return "".join("-" if kind == "Pd" else char for char, kind in kinds if kind != "Cf")


def _normalise(text: str) -> str:
    """Upper case, without dashes, blanks, invisible characters and what a mail puts around it."""
    plain = visible(text[:_TEXT_MAX])
    return "".join(
        char for char in plain if not char.isspace() and char not in _PUNCTUATION
    ).upper()


def read_key_file(path: Path) -> str:
    """Return the text of a key file without its comments.

    Raises:
        ConfigError: the file is unreadable or empty, or `path` is itself a key.
    """
    if kind_of(str(path)) is not None and not path.exists():
        raise ConfigError("a key was given where the path of a key file is expected")
    if not (text := uncommented(read_user_text(path, "key file", PASTED_MAX))):
        raise ConfigError(f"key file {path} holds no key; expected p2pfl-...")
    return text


def uncommented(text: str) -> str:
    """Return a text without the lines that begin with `#`, which may hold a former key."""
    return "\n".join(line for line in map(str.strip, text.splitlines()) if line and line[0] != "#")


def found_in(text: str, wanted: Kind) -> str:
    """Return the key or invitation in a text as people paste it, for `decode`.

    It may be wrapped or quoted, and have any words around it, since its checksum shows where it
    ends. If there is none of the wanted kind, the result is whatever lets `decode` say best what is
    wrong.

    Raises:
        ConfigError: the text holds two different ones.
    """
    candidates = list(islice(_candidates(visible(text)), _CANDIDATES_MAX))
    whole = list(dict.fromkeys(one for kind, one, is_whole in candidates if is_whole))
    fitting = [one for one in whole if kind_of(one) is wanted]
    if len(fitting) > 1:
        raise ConfigError(
            f"{wanted.what}: the text holds {len(fitting)} different ones; keep the current one"
        )
    broken = [one for kind, one, is_whole in candidates if kind is wanted and not is_whole]
    return next(iter((*fitting, *broken, *whole, *(one for _, one, _ in candidates))), text)


def _candidates(text: str) -> Iterator[tuple[Kind, str, bool]]:
    """Yield the kind and the text of all that has a prefix, and whether its checksum matches."""
    for start in re.finditer("(?i)p2pfl", text):
        words = re.findall("[0-9A-Z]+", text[start.start() : start.start() + _TEXT_MAX].upper())
        if (kind := kind_of("".join(words[:3]))) is None:
            continue
        found = (_checked(kind, letters) for letters in accumulate(words))
        if (data := next((one for one in found if one is not None), None)) is not None:
            yield kind, encode(kind, data), True
        elif not text[start.end() :].startswith(" "):  # which is a command, as `p2pfl invite`
            yield kind, "".join(words), False


# --- swarms --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class SwarmKey:
    """A swarm key or an admission key: the private key of the swarm's certificate authority.

    The Ed25519 key is derived with HKDF-SHA256 (RFC 5869), with a different label for each kind, so
    that one kind cannot be used as the other.

    Attributes:
        secret: 16 bytes.
        kind: `SWARM` or `ADMISSION`.
    """

    secret: bytes = field(repr=False)
    kind: Kind = SWARM

    @classmethod
    def new(cls, kind: Kind = SWARM) -> SwarmKey:
        """Generate a random key."""
        return cls(secrets.token_bytes(kind.nbytes), kind)

    @classmethod
    def parse(cls, text: str, kind: Kind = SWARM) -> SwarmKey:
        """Parse a key from its text.

        Raises:
            ConfigError: it is of another kind, or has a typo.
        """
        text = found_in(text, kind)
        if kind is SWARM and kind_of(text) is ADMISSION:
            raise ConfigError(OFFLINE)
        return cls(decode(kind, text), kind)

    @classmethod
    def load(cls, path: Path, kind: Kind = SWARM) -> SwarmKey:
        """Read a key from a file.

        Raises:
            ConfigError: it cannot be read, is of another kind, has a typo, or others can read it.
        """
        text = read_key_file(path)
        try:
            key = cls.parse(text, kind)
        except ConfigError as error:
            raise ConfigError(f"key file {path}: {error}") from None
        check_private(path)
        return key

    @cached_property
    def authority(self) -> Ed25519PrivateKey:
        """The private key of the certificate authority."""
        info = b"p2pfl admission ca 1" if self.is_admission else b"p2pfl member ca 1"
        seed = HKDF(SHA256(), 32, salt=None, info=info).derive(self.secret)
        return Ed25519PrivateKey.from_private_bytes(seed)

    @property
    def is_admission(self) -> bool:
        """Whether this is an admission key, which must stay offline."""
        return self.kind is ADMISSION

    @property
    def text(self) -> str:
        """The encoded key."""
        return encode(self.kind, self.secret)

    @cached_property
    def tag(self) -> str:
        """The swarm's public identifier, 16 hex digits."""
        return tag_of(self.authority.public_key().public_bytes_raw())


def tag_of(authority: bytes) -> str:
    """The tag of a swarm whose authority has this raw public key, 16 hex digits."""
    return hashlib.sha256(b"p2pfl tag 1" + authority).hexdigest()[:16]


# --- nodes ---------------------------------------------------------------------------------------


class NodeKey:
    """The signing key of one node.

    Attributes:
        node: its id, 32 hex digits.
        public: (32 bytes) the public key.
    """

    def __init__(self, private: Ed25519PrivateKey) -> None:
        self._private = private
        self.public = private.public_key().public_bytes_raw()
        self.node = fingerprint(self.public)

    @classmethod
    def new(cls) -> NodeKey:
        """Generate a key in memory."""
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def of_secret(cls, secret: bytes) -> NodeKey:
        """Return the key that 32 random bytes stand for."""
        return cls(Ed25519PrivateKey.from_private_bytes(secret))

    @classmethod
    def load(cls, path: Path) -> NodeKey:
        """Load a key from a PEM file.

        Raises:
            FileNotFoundError: there is none.
            OSError: it cannot be read.
            StateError: others can read it, or it is damaged.
        """
        with open_nonblocking(path) as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            data = file.read(_FILE_MAX)
        if is_open_to_others(mode):
            raise StateError(
                f"{path} has mode {mode:04o}, others could read it, expected 0600; "
                f"`chmod 600 {path}`, and replace the key if it may have leaked"
            )
        try:
            private = serialization.load_pem_private_key(data, None)
        except ValueError, TypeError, UnsupportedAlgorithm, InternalError:
            private = None
        if not isinstance(private, Ed25519PrivateKey):
            raise StateError(
                f"{path} is damaged: not the Ed25519 key in PEM that was written; put back a copy "
                "of it, or delete identity.json beside it: the node then starts as a new one and "
                "keeps the model of its checkpoint"
            )
        return cls(private)

    @classmethod
    def create(cls, path: Path) -> NodeKey:
        """Generate a key and save it durably with mode 0600.

        An existing key is kept with the suffix `.old`, since it cannot be recreated.

        Raises:
            OSError: it cannot be written.
        """
        key = cls.new()
        with atomic_write(path, keep=path.with_name(path.name + ".old"), private=True) as file:
            file.write(key.pem())
        return key

    def pem(self, password: bytes | None = None) -> bytes:
        """Encode the private key as PKCS8 PEM, encrypted if a password is given."""
        return self._private.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(password)
            if password
            else serialization.NoEncryption(),
        )

    @property
    def request(self) -> str:
        """The certificate request: the encoded public key."""
        return encode(REQUEST, self.public)

    def sign(self, message: bytes) -> bytes:
        """Return the public key followed by the signature of `message`, 96 bytes."""
        return self.public + self._private.sign(message)

    @staticmethod
    def is_signed(node: str, message: bytes, proof: bytes) -> bool:
        """Whether `proof` is the signature of `message` by the key whose fingerprint is `node`."""
        public, signature = proof[:PUBLIC_BYTES], proof[PUBLIC_BYTES:]
        return fingerprint(public) == node and is_signature(public, message, signature)


def is_signature(public: bytes, message: bytes, signature: bytes) -> bool:
    """Whether `signature` (64 bytes) is that of `message` by a raw public key (32 bytes)."""
    try:
        Ed25519PublicKey.from_public_bytes(public).verify(signature, message)
    except InvalidSignature, ValueError:
        return False
    return True


def fingerprint(public: bytes) -> str:
    """The node id of a raw public key, 32 hex digits."""
    return hashlib.sha256(public).hexdigest()[:NODE_DIGITS]


def group_digits(digits: str) -> str:
    """Group hex digits for reading: `3f2a 91c0 ...`."""
    return " ".join(digits[at : at + 4] for at in range(0, len(digits), 4))


def parse_node(text: str) -> str:
    """Parse a node id, ignoring spaces, dashes and case.

    Raises:
        ConfigError: the text is not a node id.
    """
    node = _normalise(text).lower()
    if len(node) != NODE_DIGITS or not set(node) <= set("0123456789abcdef"):
        kind = kind_of(text)
        what = f"'{text[:80]}'" if kind is None else f"what begins with {kind.prefix}-"
        raise ConfigError(
            f"{what} is not a node id, expected {NODE_DIGITS} hex digits, as `p2pfl id` prints them"
        )
    return node


def parse_request(text: str) -> bytes:
    """Decode a certificate request to its public key, 32 bytes.

    Raises:
        ConfigError: the text is not a request, or has a typo.
    """
    try:
        parse_node(text)
    except ConfigError:
        return decode(REQUEST_OF_0_1 if kind_of(text) is REQUEST_OF_0_1 else REQUEST, text)
    raise ConfigError(
        "this is a node id, only the fingerprint of the key that a certificate is for; give the "
        "request (p2pfl-request-...) that `p2pfl id` prints on that device"
    )
