"""Sets the files of a model aside, so that its node can go on with one of other shapes.

They become a folder of the state directory, which `p2pfl models`, `export` and `report` read like
one. The node keeps its id, its protection and its journal.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from itertools import count
from pathlib import Path

from p2pfl.core.parameters import Layout
from p2pfl.core.results.listing import Listed
from p2pfl.errors import StateError
from p2pfl.storage.checkpoint_file import FROZEN, MODELS, NEWEST, PREVIOUS
from p2pfl.storage.documents_file import DOCUMENTS
from p2pfl.storage.identity import layout_of
from p2pfl.storage.kept_models import list_models
from p2pfl.support.presence import exists
from p2pfl.support.system import make_folder

log = logging.getLogger(__name__)

_OF_THE_MODEL = DOCUMENTS, FROZEN, MODELS, PREVIOUS, NEWEST
"""The checkpoint goes last, so that a start after a crash finds the rest to be moved too."""


def has_other_model(state_dir: Path, layout: Layout) -> bool:
    """Whether a state directory was last used with another model; raises `StateError`."""
    fixed, latest = layout_of(state_dir), list_models(state_dir).latest
    return not {fixed, latest.layout if latest else ""} <= {"", layout.digest}


def set_aside(state_dir: Path) -> Listed | None:
    """Move them out of a locked state directory, say where they are, and return the checkpoint.

    Raises:
        StateError: they cannot be moved.
    """
    if not any(exists(state_dir / name) for name in _OF_THE_MODEL):
        return None
    latest = list_models(state_dir).latest
    folders = (state_dir / f"earlier-{number}" for number in count(1))
    folder = next(one for one in folders if not one.exists())
    try:
        make_folder(folder)
        for name in _OF_THE_MODEL:
            with suppress(FileNotFoundError):
                (state_dir / name).rename(folder / name)
    except OSError as error:
        raise StateError(
            f"the earlier model cannot be moved to {folder}: {error.strerror}; give another "
            "--state-dir"
        ) from None
    log.warning("this node had another model before; `p2pfl models %s` lists what is kept", folder)
    return latest
