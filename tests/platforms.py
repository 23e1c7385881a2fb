"""Guards for what Windows or macOS lacks."""

import stat
import sys

import pytest

from p2pfl.support.system import HAS_MODE_BITS

needs_posix = pytest.mark.skipif(
    sys.platform == "win32", reason="needs the signals, users, links, pipes or mode bits of POSIX"
)
needs_loopback_network = pytest.mark.skipif(
    sys.platform == "darwin", reason="needs loopback addresses besides 127.0.0.1"
)


def has_mode(path, mode):
    """Whether a file has these permissions; on Windows, whether it exists."""
    return stat.S_IMODE(path.stat().st_mode) == mode or not HAS_MODE_BITS
