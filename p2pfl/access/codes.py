"""The keys of pairing codes, and the codes that a node has given out.

A code stands for a temporary swarm key, under which a member and a new device meet once. That
key's tag is visible on the network and allows guessing offline, so the key is derived with scrypt
(RFC 7914), expires soon, and never becomes the swarm's key.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from p2pfl.access.holder import RefusedError, Why
from p2pfl.core.limits import put_bounded
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.code_text import is_code, letters_of
from p2pfl.lan.credentials.invitation import Invitation, read_given
from p2pfl.lan.credentials.keys import INVITATION, SwarmKey, found_in, kind_of, uncommented

VALID_S = 600.0
CODES_KEPT = 64
"""Used and expired codes are kept too, so that the error can say which of the two it is."""


def read_join(given: str) -> Invitation | SwarmKey:
    """Return the invitation that `--join` gives, or the key of its code; as text, file or pipe.

    Raises:
        ConfigError: it gives neither, or a mistyped one.
    """
    text, file = read_given(given)
    bare = text if file is None else uncommented(text)
    if kind_of(found_in(bare, INVITATION)) is not None:
        return Invitation.from_text(text, file)
    if not is_code(bare):
        seen = "is no file, and holds" if file is None else f"{file} holds"
        raise ConfigError(
            f"--join {seen} neither a code from `p2pfl pair` nor an invitation (p2pfl-invite-...); "
            "give the whole text as printed"
        )
    try:
        return key_of(bare)
    except ConfigError as error:
        where = "--join is no file" if file is None else f"--join {file} holds no invitation"
        raise ConfigError(f"{where}, and {error}") from None


def key_of(code: str) -> SwarmKey:
    """Derive the temporary key of the code in a text; takes about 0.1 s.

    Raises:
        ConfigError: it is mistyped; the message never quotes it.
    """
    letters = letters_of(code).encode()
    return SwarmKey(Scrypt(b"p2pfl pairing 1", 16, n=2**14, r=8, p=1).derive(letters))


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
