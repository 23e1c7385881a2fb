"""Follows the `--key-file` of a running node, over which an operator may write a new key."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from p2pfl.access.ring import Ring
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.keys import SwarmKey, read_key_file
from p2pfl.support.files import user_path


def watched_path(key_file: str | None) -> Path | None:
    """Return the path of a key file that can be read again, which a pipe cannot."""
    if key_file is None:
        return None
    path = user_path(key_file).absolute()
    is_stream = path.is_relative_to("/dev/fd") or path == Path("/dev/stdin")
    return path if os.path.isfile(path) and not is_stream else None


def new_key_in(path: Path, ring: Ring) -> SwarmKey | None:
    """Return the key in a file if the ring lacks it; a file that was deleted has none.

    Raises:
        ConfigError: the file has changed, and cannot be used.
    """
    if not os.path.isfile(path):
        return None
    with suppress(ConfigError):  # loading says what is wrong, with the file's name
        if ring.knows(SwarmKey.parse(read_key_file(path))):
            return None
    return SwarmKey.load(path)
