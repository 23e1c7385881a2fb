"""Expands the `~` of a path. It works on text, since the pure core may not import pathlib."""

from __future__ import annotations

import os


def user_text_path(given: str) -> str:
    """Take a leading `~` for a home directory, as a shell does; other texts stay as they are."""
    if not os.path.normpath(given).startswith("~"):
        return given
    # absolute, since pathlib drops the dot of `./~`, which would then be expanded the next time
    return os.path.abspath(os.path.expanduser(given))  # noqa: PTH100, PTH111
