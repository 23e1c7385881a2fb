"""The type of every configured path."""

from __future__ import annotations

import os
from typing import Annotated

from pydantic import BeforeValidator, Field

from p2pfl.support.home import user_text_path


def _expanded(given: object) -> object:
    return user_text_path(os.fspath(given)) if isinstance(given, str | os.PathLike) else given


UserPath = Annotated[str, Field(min_length=1), BeforeValidator(_expanded)]
"""A leading `~` is a home directory, also where no shell has seen it."""


def check_not_misplaced(given: object) -> None:
    """Refuse a state directory that p2pfl 0.17 has made in a folder named `~`.

    Raises:
        ValueError: the node would begin anew in the home directory, without its protection.
    """
    if isinstance(given, str) and given.startswith("~") and os.path.isdir(given):
        meant = user_text_path(given)
        if meant != os.path.abspath(given) and not os.path.exists(meant):  # noqa: PTH100, PTH110
            raise ValueError(
                f"it means {meant}, but the node's state is in a folder named ~; move "
                f"{os.path.abspath(given)} there"  # noqa: PTH100
            )
