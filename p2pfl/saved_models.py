"""Reads the model at a path that a user has named, whichever kind of node has saved it."""

from pathlib import Path

from p2pfl import product_loader
from p2pfl.storage.model_file import SavedModel, read_stored
from p2pfl.storage.protection import has_roster


def read_model(path: Path, choice: str | None = None, *, saves_first: bool = True) -> SavedModel:
    """As `read_stored`; a roster's site has no checkpoints, but models among its answers."""
    if path.is_dir() and has_roster(path):
        return product_loader.newest_model(path, choice)
    return read_stored(path, choice, saves_first=saves_first)
