"""What a study's task file finds beside itself at a site: the site's data, and no other module."""

from __future__ import annotations

import ast
import logging
import shutil
import sys
from collections.abc import Iterable, Iterator
from importlib.util import find_spec
from pathlib import Path

from p2pfl.errors import ConfigError

log = logging.getLogger(__name__)


def check_stands_alone(code: str, path: Path) -> None:
    """Raise `ConfigError` if the author's task file at `path` could not be loaded at a site."""
    try:
        modules = _imported(ast.walk(ast.parse(code)))
    except (SyntaxError, ValueError, RecursionError) as error:
        raise ConfigError(f"{path} is not valid Python: {error}") from None
    at_every_site = {*sys.stdlib_module_names, "p2pfl", path.stem}
    for name in sorted(modules - at_every_site):
        if path.with_name(f"{name}.py").is_file() or any(path.with_name(name).glob("*.py")):
            raise ConfigError(
                f"{path.name} imports '{name}', which lies beside it, but the sites get only "
                f"{path.name}; copy that code into it. If they have '{name}' installed, move the "
                "task file to another folder"
            )


def foreseen_faults(code: str, data_name: str | None, data: Path | None) -> Iterator[str]:
    """Say what is likely to stop the program at this site, without running any of it.

    They refuse nothing, since a program can extend its path, and read a file whatever its name.
    """
    try:
        program = ast.parse(code)
    except SyntaxError, ValueError, RecursionError:
        program = ast.parse("")
        yield "The program is not valid in this computer's version of Python."
    modules = _imported(program.body)  # a nested import may be optional
    for name in sorted(modules - sys.modules.keys()):
        if find_spec(name) is None:
            yield f"The program imports {name}, which is not installed here."
    if data is None:
        return
    if not (any(data.iterdir()) if data.is_dir() else data.stat().st_size):
        yield f"{data.name} is empty."
    elif (ending := Path(data_name or "").suffix.lower()) not in ("", data.suffix.lower()):
        yield f"The program expects a {ending} file, but you gave {data.name}."


def _imported(nodes: Iterable[ast.AST]) -> set[str]:
    """The top-level packages that these statements import."""
    modules = []
    for node in nodes:
        if isinstance(node, ast.Import):
            modules += [one.name for one in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            modules.append(node.module)
    return {one.partition(".")[0] for one in modules}


def place_data(place: Path, data: Path) -> None:
    """Make the site's data appear at `place`, by a link or else as a copy; raises `OSError`."""
    if data.is_relative_to(place.absolute()):
        return
    if place.is_dir() and not place.is_symlink():
        shutil.rmtree(place)
    place.unlink(missing_ok=True)
    try:
        place.symlink_to(data, target_is_directory=data.is_dir())
    except OSError:  # Windows allows symbolic links only in its developer mode
        log.warning("%s cannot be linked, so every start mirrors it as %s", data, place)
        _mirror(data, place)


def _mirror(data: Path, place: Path) -> None:
    def holding_the_mirror(folder: str, names: list[str]) -> list[str]:
        return [name for name in names if place.absolute().is_relative_to(Path(folder, name))]

    if data.is_dir():
        shutil.copytree(data, place, ignore=holding_the_mirror, copy_function=_link_or_copy)
    else:
        _link_or_copy(data, place)


def _link_or_copy(source: str | Path, target: str | Path) -> None:
    try:
        Path(target).hardlink_to(source)
    except OSError:  # another drive, or a file system without hard links
        shutil.copyfile(source, target)
