"""Pairing codes, such as 7KQ2-M9XD-4TBR-C: sixty random bits and a check character.

A code stands for a temporary swarm key, under which a member and a new device meet once. That
key's tag is visible on the network and allows guessing offline, so the key is derived with scrypt
(RFC 7914), expires soon, and never becomes the swarm's key.
"""

from __future__ import annotations

import os
import secrets
import time
from dataclasses import dataclass

from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from p2pfl.access.holder import RefusedError, Why
from p2pfl.core.limits import put_bounded
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.keys import LETTERS, SwarmKey, kind_of, typed_letters

VALID_S = 600.0
CODES_KEPT = 64
"""Used and expired codes are kept too, so that the error can say which of the two it is."""
_RANDOM_LETTERS = 12
_LENGTHS = range(9, 18)
"""A text with so many letters is taken for a code, if a mistyped one."""
_CRC_5 = 0b100101
"""Its remainder finds every wrong letter, and every swap of two neighbours."""


def new_code() -> str:
    """Return a random code."""
    letters = "".join(secrets.choice(LETTERS) for _ in range(_RANDOM_LETTERS))
    return f"{letters[:4]}-{letters[4:8]}-{letters[8:]}-{_check_letter(letters)}"


def is_code(text: str) -> bool:
    """Return whether a text is meant as a code, rather than as an invitation or a path."""
    if kind_of(text) is not None or len(typed_letters(text)) not in _LENGTHS:
        return False
    return not ("/" in text or "." in text.strip().strip(".") or os.path.isfile(text))


def key_of(code: str) -> SwarmKey:
    """Derive the temporary key of a code, in any case and with any dashes; takes about 0.1 s.

    Raises:
        ConfigError: it is mistyped; the message never quotes it.
    """
    typed = typed_letters(code)
    letters, check = typed[:-1], typed[-1:]
    is_spelt = len(letters) == _RANDOM_LETTERS and set(typed) <= set(LETTERS)
    if not is_spelt or check != _check_letter(letters):
        raise ConfigError(
            "--join is no file, and as a pairing code it has a wrong, swapped or missing letter; "
            "type all 13 again as `p2pfl pair` printed them"
        )
    return SwarmKey(Scrypt(b"p2pfl pairing 1", 16, n=2**14, r=8, p=1).derive(letters.encode()))


def _check_letter(letters: str) -> str:
    remainder = 0
    for letter in letters:
        remainder = (remainder ^ LETTERS.index(letter)) << 1
        if remainder >= len(LETTERS):
            remainder ^= _CRC_5
    return LETTERS[remainder]


@dataclass(slots=True)
class _Given:
    """Both clocks count, since the wall clock can be set and the other stands still in a sleep."""

    key: SwarmKey
    given_at: tuple[float, float]
    used_by: str = ""
    ended: Why | None = None


class GivenCodes:
    """The codes that a running node has given out, by the tags of their keys."""

    def __init__(self) -> None:
        self._codes: dict[str, _Given] = {}

    def add(self, key: SwarmKey) -> None:
        """Make the code with this key good for one device."""
        put_bounded(self._codes, key.tag, _Given(key, _now()), CODES_KEPT)

    def find(self, tag: str) -> SwarmKey | None:
        """Return the key of a code, even of one that is no longer good."""
        given = self._codes.get(tag)
        return None if given is None else given.key

    def use(self, tag: str, node: str) -> None:
        """Spend a code. The same caller may ask again, since its answer may have been lost.

        Raises:
            RefusedError: the code is no longer good.
        """
        given = self._codes.get(tag)
        if given is None:
            raise RefusedError("expired")
        if given.used_by not in ("", node):
            raise RefusedError("used")
        if any(now - then > VALID_S for now, then in zip(_now(), given.given_at, strict=True)):
            given.ended = "expired"
        if given.ended is not None:
            raise RefusedError(given.ended)
        given.used_by = node

    def cancel(self) -> None:
        """End all codes, since a device that was just locked out may have seen one."""
        for given in self._codes.values():
            given.ended = given.ended or "cancelled"


def _now() -> tuple[float, float]:
    return time.monotonic(), time.time()
