"""Refuses a file with a swarm's key if other users of this device can read it.

A mode says nothing of a pipe, on Windows, or where a service manager or a container's runtime has
put the file in place for this program alone.
"""

from __future__ import annotations

import logging
import os
import stat
import sys
from pathlib import Path

from p2pfl.errors import ConfigError
from p2pfl.support.system import is_open_to_others

log = logging.getLogger(__name__)

_CONTAINER_SECRETS = Path("/run/secrets")
"""Docker and Podman mount secrets there, by default with mode 0444."""


def check_private(path: Path) -> None:
    """Check a file that holds a key.

    Raises:
        ConfigError: others can read it, and its mode could be changed here.
    """
    found = path.stat()
    mode = stat.S_IMODE(found.st_mode)
    if not (stat.S_ISREG(found.st_mode) and is_open_to_others(mode)):
        return
    if path.resolve().is_relative_to(_CONTAINER_SECRETS):
        return
    credentials = os.environ.get("CREDENTIALS_DIRECTORY")
    is_credential = credentials and path.resolve().parent == Path(credentials).resolve()
    # systemd lets its service in by an ACL, whose mask shows as the bits of the group; and root
    # hands a key to a service through its group
    is_handed_over = is_credential or (
        sys.platform != "win32" and found.st_uid == 0 != os.geteuid()
    )
    if is_handed_over and not mode & stat.S_IRWXO:
        return
    # as a secret of Kubernetes
    if sys.platform != "win32" and os.statvfs(path).f_flag & os.ST_RDONLY:
        log.warning("others can read key file %s; give it mode 0600 where it is mounted from", path)
        return
    from p2pfl.support import shell

    raise ConfigError(
        f"key file {path} has mode {mode:04o}, others could read it, expected 0600; `chmod 600 "
        f"{shell.quote(str(path))}` (from a USB stick, copy it first), and replace the key if it "
        "may have leaked"
    )
