"""The node of the last release, from this repository's history, to run beside today's.

Its package gets another name. It shares with today's what crosses the ports of a simulated node:
messages, checkpoints, settings and errors. All that decides is its own.
"""

import importlib
import importlib.util
import io
import re
import subprocess
import sys
import tarfile
from dataclasses import fields, replace
from functools import cache
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

COMMIT = "93568789"
"""Release 0.19.0."""
TODAY, LAST = "p2pfl", "p2pfl_last"
_SHARED = re.compile(
    r"(config|errors|ports|support|lan|machine|storage|topology_files|learning|dashboard|sim"
    r"|core\.(codecs|cycle\.cues|events|parameters(?!\.initial)|wire(?!\.capabilities))"
    r"|core\.results\.(?!origin|experiment)\w+)(\.|$)"
)
_OF_LOCKSTEP = {name: type(name, (), {}) for name in ("RoundSync", "RoundSynced")}
"""It imports these messages, which today's wire lacks; only its lockstep would send them."""


@cache
def _sources():
    command = ["git", "-C", Path(__file__).parents[2], "archive", COMMIT, TODAY]
    try:
        archive = subprocess.run(command, capture_output=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        return {}
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        names = [name for name in files.getnames() if name.endswith(".py")]
        return {name: files.extractfile(name).read().decode() for name in names}


def is_available():
    """Whether git and the commit are there; if so, `module` can then import it."""
    if _sources() and _Importer not in sys.meta_path:
        sys.meta_path.insert(0, _Importer)
    return bool(_sources())


def module(package, name):
    return importlib.import_module(f"{package}.{name}")


def commands(package, name):
    """Return the module of the commands of "retiring" or "restoring"."""
    homes = {"retiring": "fleet.member_commands", "restoring": "fleet.restore_command"}
    return module(package, homes[name])


def node_of(package, **arguments):
    """Build a node from today's arguments; one of the last release chooses among its own modes."""
    if package == LAST:
        arguments["mode"] = module(LAST, "modes").choose_mode
        if (saved := arguments.get("saved")) and (read := saved.provenance.node_state.experiment):
            # today's reader of files may have made it, and its rules are the release's own
            values = {one.name: getattr(read, one.name) for one in fields(read)}
            own = module(LAST, "core.results.experiment").Experiment(**values)
            arguments["saved"] = replace(
                saved, provenance=saved.provenance.with_node_state(experiment=own)
            )
    return module(package, "node").Node(**arguments)


class _Importer:
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        package, _, inner = name.partition(".")
        if package != LAST:
            return None
        stem = "/".join([TODAY, *filter(None, inner.split("."))])
        for file in (f"{stem}/__init__.py", f"{stem}.py"):
            if file in _sources():
                return ModuleSpec(name, cls, origin=file, is_package=file != f"{stem}.py")
        return None

    @staticmethod
    def create_module(spec):
        return None

    @staticmethod
    def exec_module(made):
        inner, file = made.__name__.partition(".")[2], made.__spec__.origin
        if _SHARED.match(inner):
            sys.modules[made.__name__] = module(TODAY, inner)
            return
        _execute(file, made)
        if inner == "core.results.origin":  # its rules are its own, but a checkpoint holds this
            made.Origin = module(TODAY, inner).Origin
        if inner == "node.peers.incompatible":  # it judges our packets by its own rule
            made.releases = _execute(f"{TODAY}/core/wire/releases.py", ModuleType("releases"))


def _execute(file, made):
    source = re.sub(rf'(from |"){TODAY}(?=[. ]\w)', _renamed, _sources()[file])
    with patch.multiple(f"{TODAY}.core.wire.messages", create=True, **_OF_LOCKSTEP):
        exec(compile(source, f"{COMMIT}/{file}", "exec"), vars(made))
    return made


def _renamed(found):
    """Rename the package in an import, and in a text that names a module."""
    inner = found.string[found.end() :]
    is_text = found[1] == '"' and inner[0] == " "
    return (
        found[0] if is_text or _SHARED.match(re.match(r"[\w.]*", inner[1:])[0]) else found[1] + LAST
    )
