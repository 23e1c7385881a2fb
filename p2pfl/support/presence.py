"""Tells a path that is absent from one that cannot be looked at.

`Path.exists` and its kin answer False to both. A ledger or a deny list in a folder without
permission, or on a failing disk, would then count as none.
"""

import errno
import stat
from pathlib import Path

_ABSENT = errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EINVAL
"""Windows gives the last for a name that no file can have."""


def exists(path: Path) -> bool:
    """Whether anything is there; an `OSError` means that this is unknown."""
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    """Whether a folder is there; an `OSError` means that this is unknown."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Whether a regular file is there; an `OSError` means that this is unknown."""
    return stat.S_ISREG(_mode(path) or 0)


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # a name with a zero byte
        return None
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise
