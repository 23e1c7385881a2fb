"""Keeps a running node on the release that it began with, while another one is installed.

Modules are imported when they are first needed, some only at the end of a run, and those of a new
release would not fit the ones in memory. So the package's unread files are kept, compressed, which
takes far less time and memory than importing them. A copy is used only if its file has changed.
"""

from __future__ import annotations

import logging
import os
import sys
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import TYPE_CHECKING

import p2pfl

if TYPE_CHECKING:
    from importlib.resources.abc import Traversable

log = logging.getLogger(__name__)

_ROOT = Path(__file__).parents[1]
_SUFFIXES = (".py", ".css", ".html", ".js", ".svg")
_UNUSED_FOLDERS = {"__pycache__", "scenario", "shipped", "sim", "templates"}
"""A running node needs nothing of these."""

_copies: dict[str, bytes] = {}


def pin_package() -> None:
    """Keep the files that are not imported yet; a later call frees those imported since."""
    modules = [one for name, one in sys.modules.copy().items() if name.startswith("p2pfl.")]
    imported = {getattr(module, "__file__", None) for module in modules}
    if _Finder in sys.meta_path:
        for file in _copies.keys() & imported:
            _copies.pop(file, None)
    elif PathFinder in sys.meta_path:
        for file in set(_files()) - imported:
            with suppress(OSError):
                _copies[file] = zlib.compress(Path(file).read_bytes(), 1)
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder)


def page_files(folder: Traversable) -> dict[str, bytes]:
    """Return what a folder has besides modules, by name, as it was when the package was pinned."""
    kept = {
        Path(file).name: zlib.decompress(data)
        for file, data in _copies.copy().items()
        if not file.endswith(".py") and str(Path(file).parent) == str(folder)
    }
    return kept or {
        one.name: one.read_bytes()
        for one in folder.iterdir()
        if one.is_file() and not one.name.endswith(".py")
    }


def _files() -> Iterator[str]:
    for folder, folders, names in os.walk(_ROOT):
        folders[:] = set(folders) - _UNUSED_FOLDERS
        yield from (f"{folder}{os.sep}{name}" for name in names if name.endswith(_SUFFIXES))


class _Finder:
    has_warned = False

    @classmethod
    def find_spec(
        cls, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("p2pfl.") or target is not None:  # a reload wants the new file
            return None
        stem = _ROOT.joinpath(*name.split(".")[1:])
        for file in (stem / "__init__.py", stem.with_suffix(".py")):
            if (copy := _copies.get(str(file))) is not None:
                return cls._spec_if_changed(name, file, zlib.decompress(copy))
        return None

    @classmethod
    def _spec_if_changed(cls, name: str, file: Path, source: bytes) -> ModuleSpec | None:
        with suppress(OSError):
            if file.read_bytes() == source:
                return None
        if not cls.has_warned:
            cls.has_warned = True
            log.warning(
                "the installed p2pfl has changed; this process goes on with %s until its restart",
                p2pfl.__version__,
            )
        return spec_from_file_location(name, file, loader=_Loader(name, str(file), source))


class _Loader(SourceFileLoader):
    """Compiles a kept source; it neither reads nor writes the new release's bytecode."""

    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._source, self.path, "exec", dont_inherit=True)
