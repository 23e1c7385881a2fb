"""Describes how this process was started, which is all that tells two folds without known rows.

A script learns its fold from its own text, its command line, the environment, a file of settings,
or from a parent that starts one worker for each. A crashed run and a service are started again with
all of these unchanged. Only hashes are kept, and credentials are left out.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from p2pfl.core.results.experiment import Facts

_NO_FOLD = re.compile(
    r"(no.)?resume|join|(api.|swarm.)?key|hostname|(.*[-_])?(token|secret|password)", re.IGNORECASE
)
"""The names of options and variables that choose no data, and may differ at a restart."""
_SETTINGS = ".toml", ".yaml", ".yml", ".ini"


def this_program(credentials: Collection[str | None] = ()) -> Facts:
    """Return a hash of each thing that may choose the data, by its name in a message."""
    words = [word for word in _arguments(sys.argv[1:]) if word not in credentials]
    script = _script()
    found = {"script": script, "command line": repr(words).encode()}
    if not script:  # nothing shows what was typed there
        found = {"interactive session": os.urandom(8)}
    for name in map(bytes.decode, re.findall(rb"""["']([A-Z][A-Z0-9_]*)["']""", script)):
        value = os.environ.get(name)
        if value and value not in credentials and not _NO_FOLD.fullmatch(name):
            found[f"value of {name}"] = os.fsencode(value)
    for path in (Path(word.rpartition("=")[2]) for word in words if word.endswith(_SETTINGS)):
        with suppress(OSError):
            found[f"version of {path.name}"] = path.read_bytes()
    if (workers := sys.modules.get("multiprocessing")) and workers.parent_process():
        found["worker process"] = workers.current_process().name.encode()
    return tuple((name, blake2b(data, digest_size=4).hexdigest()) for name, data in found.items())


def _arguments(words: list[str]) -> Iterator[str]:
    """Yield the words of a command line, but for the options of `_NO_FOLD` and their values."""
    is_value = False
    for word in words:
        name, equals, _ = word.partition("=")
        if name.startswith("--") and _NO_FOLD.fullmatch(name[2:]):
            is_value = not (equals or name.endswith("resume"))
            continue
        if not is_value or word.startswith("--"):
            yield word
        is_value = False


def _script() -> bytes:
    """Return the text of the main program; empty at a prompt or in a notebook."""
    if sys.argv[:1] == ["-c"]:
        return os.fsencode(" ".join(sys.orig_argv[: len(sys.orig_argv) - len(sys.argv) + 1]))
    path = getattr(sys.modules.get("__main__"), "__file__", None) or "<stdin>"
    try:
        return b"" if path == "<stdin>" else Path(path).read_bytes()
    except OSError:  # it is in an archive
        return os.fsencode(path)
