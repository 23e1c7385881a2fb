"""Runs a user's Python file as a module that can import the files beside it.

Python keeps one module of each name. Two tasks in one process would thus share a `dataset.py`, and
a second run would get the data of the first. So before a file runs, its neighbours are forgotten,
and so are the user's other modules of the same names. Installed packages are left alone, and
what the program has set on a module is kept (`set_values.py`).
"""

from __future__ import annotations

import importlib.util
import os
import pkgutil
import site
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from glob import glob
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType

from p2pfl.errors import TaskError
from p2pfl.learning.data.workers import module_name
from p2pfl.learning.import_hook import import_hook
from p2pfl.learning.task.set_values import RecordingLoader
from p2pfl.learning.user_code import user_errors

_imported_before: dict[Path, dict[str, ModuleType]] = {}
"""By folder, the neighbours that the program has imported itself; they stay."""
_all_neighbours: set[str] = set()
_added_by_tasks: dict[str, set[str]] = {}
"""The folders that task files have put on `sys.path`, each with the packages imported by then."""


def run_file(path: Path) -> ModuleType:
    """Run the file at an absolute path.

    Raises:
        TaskError: it is no Python file, or it raised.
    """
    _prefer_neighbours(path)
    name = module_name(path)
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise TaskError(f"{path.name}: is not a Python file; its name must end in .py")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module  # dataclasses look their module up there
    try:
        with import_hook(_find_recording), user_errors("running the file", path):
            spec.loader.exec_module(module)
    except TaskError:
        del sys.modules[name]
        raise
    return module


@contextmanager
def own_search_path(task: Path) -> Iterator[None]:
    """Run a task file without the modules from folders that earlier tasks put on `sys.path`.

    Those folders may still be needed, so they are searched last, even after what this task appends.
    """
    hidden = [entry for entry in sys.path if entry in _added_by_tasks]
    sys.path[:] = [entry for entry in sys.path if entry not in hidden]
    for entry, kept in _added_by_tasks.items():
        _forget(Path(entry).absolute(), kept)
    before, imported = {*sys.path, str(task.parent)}, list(sys.modules)

    def find_hidden(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, hidden) if path is None else None

    try:
        with import_hook(find_hidden, is_last=True):
            yield
    finally:
        for entry in set(sys.path) - before:
            if not is_installed(entry):
                _added_by_tasks[entry] = _packages(imported)
        sys.path.extend([entry for entry in hidden if entry not in sys.path])


@contextmanager
def late_imports() -> Iterator[None]:
    """Treat the neighbours that a task's functions import like those at the top of its file."""

    def find(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
        return _find_recording(name, path) if name.partition(".")[0] in _all_neighbours else None

    with import_hook(find):
        yield


def _find_recording(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
    """Give a user's module a `RecordingLoader`, since it may be imported anew."""
    spec = PathFinder.find_spec(name, path)
    if spec and type(spec.loader) is SourceFileLoader and not is_installed(spec.loader.path):
        spec.loader = RecordingLoader(name, spec.loader.path)
    return spec


def _forget(folder: Path, kept: set[str]) -> None:
    """Forget the packages from a folder, except compiled ones, which cannot be imported twice."""
    names = _neighbours(folder) - kept
    files = {name: file for name, file in _files(names).items() if _is_from(folder, name, file)}
    fixed = (name for name, file in files.items() if is_installed(file) or not file.endswith(".py"))
    _unload(_packages(files) - _packages(fixed))


def is_installed(path: str) -> bool:
    """Whether an absolute path belongs to Python, to an installed package or to p2pfl."""
    return f"{path}{os.sep}".startswith(_installed_folders())


@cache
def _installed_folders() -> tuple[str, ...]:
    folders = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    return tuple(f"{folder}{os.sep}" for folder in (*folders, Path(__file__).parents[2]))


def _prefer_neighbours(path: Path) -> None:
    folder = path.parent
    importlib.invalidate_caches()
    names = _neighbours(folder) - {path.stem, "p2pfl", "__main__", "conftest"}
    files = _files(names)
    here = {name for name, file in files.items() if _is_from(folder, name, file)}
    before = _imported_before.setdefault(folder, {name: sys.modules[name] for name in here})
    for name in here:
        if not isinstance(getattr(sys.modules[name], "__loader__", None), RecordingLoader):
            before[name] = sys.modules[name]
    kept = here & before.keys()
    kept |= {name for name, file in files.items() if is_installed(file)}
    _unload(_packages(files) - _packages(kept))
    for name, module in before.items():
        sys.modules.setdefault(name, module)  # another task's namesake may have displaced it
    _all_neighbours.update(names)
    _add_to_path(folder, names)


def _files(packages: set[str]) -> dict[str, str]:
    """The file of each imported module of these packages."""
    loaded = {name: sys.modules.get(name) for name in _modules_of(packages)}
    return {name: file for name, one in loaded.items() if (file := getattr(one, "__file__", ""))}


def _unload(packages: set[str]) -> None:
    for name in _modules_of(packages):
        del sys.modules[name]


def _modules_of(packages: set[str]) -> list[str]:
    if not packages:  # as for most tasks, while torch alone has thousands of modules
        return []
    return [name for name in list(sys.modules) if name.partition(".")[0] in packages]


def _neighbours(folder: Path) -> set[str]:
    """The modules and packages in a folder; those without `__init__.py` if their name is in use."""
    names = {found.name for found in pkgutil.iter_modules([str(folder)])}
    for name in glob("*", root_dir=folder):  # noqa: PTH207
        # any other subfolder may hold a million images, and is not looked into
        is_in_use = name.isidentifier() and (name in sys.modules or PathFinder.find_spec(name))
        if is_in_use and glob("*.py", root_dir=folder / name):  # noqa: PTH207
            names.add(name)
    return names


def _packages(modules: Iterable[str]) -> set[str]:
    return {name.partition(".")[0] for name in modules}


def _is_from(folder: Path, module: str, file: str) -> bool:
    package = folder / module.partition(".")[0]
    return file.startswith((f"{package}.", f"{package}{os.sep}"))


def _add_to_path(folder: Path, names: set[str]) -> None:
    """Put a folder as late as possible, so that a stray `numpy.py` in it hides no package."""

    def has_namesake(entry: str) -> bool:
        return not is_installed(entry) and any(PathFinder.find_spec(one, [entry]) for one in names)

    rivals = (at for at, one in enumerate(sys.path) if one == str(folder) or has_namesake(one))
    place = next(rivals, len(sys.path))
    sys.path[place:] = [str(folder), *(one for one in sys.path[place:] if one != str(folder))]
