"""The cryptography of a secure sum: pairwise masks over a fixed roster, without drop-outs.

For one question, site i draws a secret s_i and publishes an X25519 key that is derived from it.
K_ij is the X25519 secret of sites i and j. Then, for the sums t = 0, 1, ...:

    T_0     = SHA-256(question, all ids, all public keys)                   the transcript
    m_ij    = ChaCha20(KDF(K_ij, T_t, "mask", i, j))                        for i < j
    y_i     = round(2^28 x_i) + sum of m_ij, j > i  -  sum of m_ji, j < i   mod 2^64
    c_i     = KDF(s_i, T_t, "seal")
    n_i     = KDF(s_i, T_t, "nonce", SHA-256(y_i)), 12 bytes
    answer  = AEAD(KDF(K_ij, T_t, "wrap", i, j), 0, c_i) for each j, n_i, AEAD(c_i, n_i, y_i)
    total   = sum of all y_i mod 2^64, in which the masks cancel
    T_(t+1) = SHA-256(T_t, total)

KDF is HKDF-SHA256 with the transcript as its salt. AEAD(key, nonce, message) is ChaCha20-Poly1305.
The masks hide a site's vector from the other sites, and the seal hides the total from everybody
else. Sites that were shown different questions, keys or totals have different transcripts: their
answers do not open, and their masks do not cancel. The ids are in every pair's key, or a site could
make two masks cancel by copying another's public key.

The caller has to ensure two things:

1. Keys and answers are authentic. They travel in signed documents (`messages.py`).
2. At most one answer leaves for each transcript, since two would share their masks. An answer is
   saved before it leaves, and never computed again (`respondent.py`). A restored backup defeats
   that. The seal's nonce and the noise depend on the vector, so that even then no key stream and no
   noise covers two vectors; the other sites, who hold the seal's key, would see their difference.

Nothing verifies a site's vector. The protocol has no proof, and has had no outside review.

Bonawitz et al., "Practical Secure Aggregation for Privacy-Preserving Machine Learning", CCS 2017,
without its recovery from drop-outs.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256

import msgpack
import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from numpy.typing import NDArray

from p2pfl.core.privacy.gaussian import RandomBytes
from p2pfl.errors import SumError
from p2pfl.products.sums.rules.question import VALUES_MAX, Roster, Values

SECRET_BYTES = 32
UNIT = 2.0**-28
LIMIT = 2.0**30
"""Of one site's values; 32 of them stay below 2^63 units, so a total cannot wrap around."""

_DOMAIN = "p2pfl-sum-1"
_NONCE_BYTES = 12
_WRAP_NONCE = bytes(_NONCE_BYTES)
"""A wrap key only ever seals one seal key."""
_TAG_BYTES = 16
_WRAP_BYTES = SECRET_BYTES + _TAG_BYTES
_WORD = np.dtype("<u8")


def public_key(secret: bytes) -> bytes:
    """What a site publishes to consent to a question."""
    return _private_key(secret).public_key().public_bytes_raw()


class Party:
    """One site in one question.

    Args:
        me: its id.
        roster: all sites.
        question: the digest of what they have agreed to.
        secret: `SECRET_BYTES` random bytes, for this question alone.
        keys: the `public_key` of every site.

    Raises:
        SumError: a key is invalid.
    """

    def __init__(
        self, me: str, roster: Roster, question: bytes, secret: bytes, keys: Mapping[str, bytes]
    ) -> None:
        self._me = me
        self._roster = roster
        self._secret = secret
        self._transcript = digest(question, [(site, keys[site]) for site in roster.ids])
        self._shared: dict[str, bytes] = {}
        private = _private_key(secret)
        for site in self._others(me):
            try:
                self._shared[site] = private.exchange(X25519PublicKey.from_public_bytes(keys[site]))
            except ValueError:  # another length, or a point of low order
                raise SumError(f"{roster.names[site]} has published an invalid key") from None

    def noise_source(self, values: Values) -> RandomBytes:
        """Secret random bytes for the noise of this (d,) vector in the present sum."""
        return _stream(self._key(self._secret, "noise", digest(values.tobytes())))

    def answer(self, values: Values) -> bytes:
        """Mask and seal this site's (d,) vector for the present sum.

        Raises:
            SumError: as `encode`.
        """
        masked = encode(values)
        seal_key = self._key(self._secret, "seal")
        wraps = []
        for site in self._others(self._me):
            mask = self.mask(site, len(masked))
            masked = masked + mask if self._me < site else masked - mask
            wrap_key = self._key(self._shared[site], "wrap", self._me, site)
            wraps.append(_encrypt(wrap_key, _WRAP_NONCE, seal_key))
        message = masked.astype(_WORD).tobytes()
        nonce = self._key(self._secret, "nonce", digest(message))[:_NONCE_BYTES]
        return b"".join(wraps) + nonce + _encrypt(seal_key, nonce, message)

    def mask(self, site: str, size: int) -> NDArray[np.uint64]:
        """(size,) the mask that this site shares with another in the present sum."""
        key = self._key(self._shared[site], "mask", *sorted([self._me, site]))
        return np.frombuffer(_stream(key)(size * _WORD.itemsize), _WORD)

    def unseal(self, site: str, answer: bytes) -> NDArray[np.uint64]:
        """The masked vector in a site's answer to the present sum.

        Raises:
            SumError: it is no such answer.
        """
        readers = self._others(site)
        seal = answer[len(readers) * _WRAP_BYTES :]
        nonce, sealed = seal[:_NONCE_BYTES], seal[_NONCE_BYTES:]
        try:
            if site == self._me:
                seal_key = self._key(self._secret, "seal")
            else:
                start = readers.index(self._me) * _WRAP_BYTES
                wrap_key = self._key(self._shared[site], "wrap", site, self._me)
                seal_key = _decrypt(wrap_key, _WRAP_NONCE, answer[start : start + _WRAP_BYTES])
            return np.frombuffer(_decrypt(seal_key, nonce, sealed), _WORD)
        except InvalidTag, ValueError:
            raise SumError(
                f"the answer of {self._roster.names[site]} does not open: it is damaged, belongs "
                "to another sum, or that site was shown other keys or totals than this one"
            ) from None

    def total(self, answers: Mapping[str, bytes]) -> bytes:
        """Add up the answers of all sites to the present sum; `decode` reads the result.

        Raises:
            SumError: one does not open, or has another length than this site's.
        """
        total = self.unseal(self._me, answers[self._me])
        for site in self._others(self._me):
            masked = self.unseal(site, answers[site])
            if len(masked) != len(total):
                name = self._roster.names[site]
                raise SumError(f"{name} sent {len(masked):,} values, expected {len(total):,}")
            total = total + masked
        return total.astype(_WORD).tobytes()

    def advance(self, total: bytes) -> None:
        """Go on to the next sum, after the one with this total."""
        self._transcript = digest(self._transcript, total)

    def _others(self, site: str) -> list[str]:
        return [other for other in self._roster.ids if other != site]

    def _key(self, secret: bytes, *purpose: str | bytes) -> bytes:
        return _derive(secret, self._transcript, *purpose)


def encode(values: Values) -> NDArray[np.uint64]:
    """(d,) values as multiples of `UNIT`, in two's complement.

    Raises:
        SumError: there are none or too many, or one is out of range; nothing is ever clipped.
    """
    if values.ndim != 1 or not 1 <= values.size <= VALUES_MAX:
        raise SumError(f"a sum has {values.size:,} values, expected 1 to {VALUES_MAX:,} in a row")
    units = np.rint(values.clip(-LIMIT, LIMIT) / UNIT)
    if not (np.abs(units) < LIMIT / UNIT).all():
        raise SumError("a value is not finite, or beyond 2^30 (about 1e9); use a larger unit")
    return units.astype(np.int64).view(np.uint64)


def decode(total: bytes) -> Values:
    """(d,) the values of a total."""
    values: Values = np.frombuffer(total, "<i8") * UNIT
    return values


def digest(*fields: object) -> bytes:
    """SHA-256 of fields in msgpack, which encodes no two lists alike."""
    return sha256(msgpack.packb((_DOMAIN, *fields))).digest()


def _private_key(secret: bytes) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(_derive(secret, None, "x25519"))


def _derive(secret: bytes, salt: bytes | None, *purpose: str | bytes) -> bytes:
    return HKDF(SHA256(), SECRET_BYTES, salt, msgpack.packb((_DOMAIN, *purpose))).derive(secret)


def _stream(key: bytes) -> RandomBytes:
    encryptor = Cipher(algorithms.ChaCha20(key, bytes(16)), None).encryptor()
    return lambda size: encryptor.update(bytes(size))


def _encrypt(key: bytes, nonce: bytes, message: bytes) -> bytes:
    return ChaCha20Poly1305(key).encrypt(nonce, message, None)


def _decrypt(key: bytes, nonce: bytes, sealed: bytes) -> bytes:
    return ChaCha20Poly1305(key).decrypt(nonce, sealed, None)
