"""Prepares a command to run for days without anybody watching."""

from __future__ import annotations

import logging
import time

from p2pfl.cli.output import spool_streams
from p2pfl.support.pinned import pin_package


def run_unattended(what: str = "node") -> None:
    """Let neither its output nor an upgrade harm this process, and no warning flood its log.

    Args:
        what: names the process in the warning that standard output is full.
    """
    from p2pfl.cli.log_repeats import RepeatFilter

    pin_package()
    root = logging.getLogger()
    if spool_streams(what) and not root.isEnabledFor(logging.INFO):
        for handler in root.handlers:
            handler.addFilter(RepeatFilter(time.monotonic))
