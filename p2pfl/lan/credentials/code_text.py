"""The text of a pairing code, such as 0XVW-XF5C-SKNW-4: sixty random bits and a check character."""

from __future__ import annotations

import re
import secrets

from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.keys import LETTERS, typed_letters, visible

_RANDOM_LETTERS = 12
_LENGTHS = range(9, 18)
"""A text with so many letters and nothing else is taken for a code, if a mistyped one."""
_CRC_5 = 0b100101
"""Its remainder finds every wrong letter, and every swap of two neighbours."""
_DASHED = re.compile(r"(?i)(?<![0-9a-z])(?<![0-9a-z]-)[0-9a-z]+(?:-[\s>]*[0-9a-z]+){3,}")
_CAPITALS = re.compile(r"(?<![0-9A-Za-z-])(?:[0-9A-Z]{4} ?){3}[0-9A-Z](?![0-9A-Za-z-])")
"""Five bits of check would take too many words of a sentence for a code, so among other words it
needs its dashes or its capitals."""


def new_code() -> str:
    """Return a random code."""
    letters = "".join(secrets.choice(LETTERS) for _ in range(_RANDOM_LETTERS))
    return f"{letters[:4]}-{letters[4:8]}-{letters[8:]}-{_check_letter(letters)}"


def codes_in(text: str) -> list[str]:
    """Return the letters of each intact code in a text, without the check character."""
    return list(dict.fromkeys(one[:-1] for one in _candidates(text) if _is_intact(one)))


def is_code(text: str) -> bool:
    """Return whether a text holds a code, or what may be a mistyped one."""
    return any(len(one) in _LENGTHS for one in _candidates(text))


def letters_of(text: str) -> str:
    """Return the random letters of the code in a text, in any case and with any words around it.

    Raises:
        ConfigError: it is mistyped, or there are several; the message never quotes it.
    """
    found = codes_in(text)
    if len(found) > 1:
        raise ConfigError(f"there are {len(found)} pairing codes in it; give only one")
    if not found:
        raise ConfigError(
            "the pairing code has a wrong, swapped or missing letter; type all 13 again as "
            "`p2pfl pair` printed them"
        )
    return found[0]


def _candidates(text: str) -> list[str]:
    plain = visible(text)
    parts = [plain, *_DASHED.findall(plain), *_CAPITALS.findall(plain)]
    return [typed_letters(re.sub(r"[\W_]", "", one)) for one in parts]


def _is_intact(typed: str) -> bool:
    is_spelt = len(typed) == _RANDOM_LETTERS + 1 and set(typed) <= set(LETTERS)
    return is_spelt and typed[-1] == _check_letter(typed[:-1])


def _check_letter(letters: str) -> str:
    remainder = 0
    for letter in letters:
        remainder = (remainder ^ LETTERS.index(letter)) << 1
        if remainder >= len(LETTERS):
            remainder ^= _CRC_5
    return LETTERS[remainder]
