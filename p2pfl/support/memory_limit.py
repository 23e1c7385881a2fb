"""Limits the memory of a helper process, which may end at the limit.

Linux refuses an allocation beyond the limit before any of it is taken. Other systems have no such
limit that holds, so a thread watches the process there.
"""

from __future__ import annotations

import os
import sys
import threading
from contextlib import suppress
from pathlib import Path

OUT_OF_MEMORY = 12
"""The exit status of a process that the thread has ended."""

_WATCH_PERIOD_S = 0.01


def limit_memory(more_bytes: int) -> None:
    """Let this process take so many bytes more than it has now."""
    if sys.platform == "linux":
        with suppress(OSError):
            _limit_address_space(more_bytes)
            return
    watch_memory(more_bytes)


def watch_memory(more_bytes: int) -> None:
    """End this process with `OUT_OF_MEMORY` once its peak has grown by so many bytes."""
    limit = _peak_bytes() + more_bytes

    def watch() -> None:
        never = threading.Event()
        while _peak_bytes() <= limit:
            never.wait(_WATCH_PERIOD_S)
        os._exit(OUT_OF_MEMORY)

    threading.Thread(target=watch, name="memory limit", daemon=True).start()


def _limit_address_space(more_bytes: int) -> None:
    if sys.platform == "linux":
        import resource

        pages = int(Path("/proc/self/statm").read_bytes().split()[0])
        wanted = pages * resource.getpagesize() + more_bytes
        soft, hard = resource.getrlimit(resource.RLIMIT_AS)
        if soft == resource.RLIM_INFINITY or wanted < soft:
            resource.setrlimit(resource.RLIMIT_AS, (wanted, hard))
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a dump would hold the user's data


def _peak_bytes() -> int:
    if sys.platform == "win32":
        import psutil

        peak = int(psutil.Process().memory_info().peak_wset)
    else:
        import resource

        unit = 1 if sys.platform == "darwin" else 1024
        peak = unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak
