"""The one key of a study. Sites compare the digest, so equal digests must mean that they meet.

The study's file holds no secret, so its author's keys are kept beside the state directories, as
`study-keys/DIGEST`. Release 0.5 kept a key only in its invitations.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.products.study.inviting import read_invitation
from p2pfl.products.study.study import Study
from p2pfl.storage.identity import default_path
from p2pfl.support.atomic_write import write_private

log = logging.getLogger(__name__)

_FOLDER = "study-keys"


def earlier_key(study: Study, out: Path) -> SwarmKey | None:
    """Return the key that this user has given to this very text, for an invitation at `out`."""
    with suppress(ConfigError, StateError):
        return SwarmKey.load(default_path(_FOLDER, study.digest))
    for path in (out, *sorted(out.parent.glob("*.study"))):
        with suppress(ConfigError):
            found, invitation = read_invitation(path)
            if found.digest == study.digest:
                return invitation.key
    return None


def keep_key(study: Study, key: SwarmKey) -> None:
    """Store the key for later invitations, or warn that they will not have it."""
    try:
        path = default_path(_FOLDER, study.digest)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private(path, f"{key.text}\n")
    except OSError, StateError:
        log.warning("the key cannot be kept for further invitations; give all sites this one")
