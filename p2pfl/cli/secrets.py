"""Refuses a key or an invitation in an argument that is not made for one.

As a host it would be sent to the name server, and as a path or a name it would be printed.
"""

from __future__ import annotations

from itertools import pairwise

from p2pfl.errors import ConfigError
from p2pfl.errors.redaction import misplaced_secret

_CAREFUL = ("--key", "--key-file", "--join", "--deny", "--set", "issue", "revoke")
"""What follows these is parsed by code that expects a secret, and never quotes it."""


def check_arguments(args: list[str]) -> None:
    """Check the words of a command line.

    Raises:
        ConfigError: one holds a secret where none belongs.
    """
    for before, word in pairwise(["p2pfl", *args]):
        is_expected = before in _CAREFUL or word.partition("=")[0] in _CAREFUL
        if not is_expected and (advice := misplaced_secret(word)):
            raise ConfigError(f"the argument after '{before}' holds {advice}")
