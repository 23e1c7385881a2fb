"""Keeps transformers quiet while it loads a model that the user has not asked for."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def quiet_transformers() -> Iterator[None]:
    """Within the block, hide its reports and its progress bars."""
    from transformers.utils import logging

    reporting: Any = logging
    level, had_bar = reporting.get_verbosity(), reporting.is_progress_bar_enabled()
    reporting.set_verbosity_error()
    reporting.disable_progress_bar()
    try:
        yield
    finally:
        reporting.set_verbosity(level)
        if had_bar:
            reporting.enable_progress_bar()
