"""Writes the output file of a command, and replaces none unasked."""

from __future__ import annotations

import os
from pathlib import Path

import click

from p2pfl.errors import ConfigError

overwrite_option = click.option("--overwrite", is_flag=True, help="Replace files that exist.")


def check_new(path: Path, *, overwrite: bool, inputs: tuple[Path, ...] = ()) -> None:
    """Raises `ConfigError` unless the file may be written."""
    if os.path.realpath(path) in map(os.path.realpath, inputs):
        raise ConfigError(f"{path} is the input; give another --out")
    if os.path.isdir(path):
        raise ConfigError(f"{path} is a folder; give the name of a file")
    if os.path.lexists(path) and not overwrite:
        raise ConfigError(f"{path} exists; give another name, or --overwrite")
    if not os.path.isdir(path.parent):
        raise ConfigError(f"there is no folder {path.parent} to write {path.name} to; make it")


def write_new(path: Path, data: bytes, *, private: bool = True) -> None:
    """Write it atomically, or raise `ConfigError`.

    Args:
        private: only this user may read it. False is for a file that holds no row and no model.
    """
    from p2pfl.support.atomic_write import atomic_write

    try:
        with atomic_write(path, private=private) as file:
            file.write(data)
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from None
