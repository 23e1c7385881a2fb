"""The event loops that an application may run a node in."""

import asyncio
import sys

import pytest


class WithoutReaders(asyncio.SelectorEventLoop):
    """Like Windows's default loop, it lets nobody watch a socket."""

    def add_reader(self, *_):
        raise NotImplementedError

    remove_reader = add_reader


def other_loops():
    """Return the factories of the loops that are not this system's default, by name."""
    if sys.platform == "win32":
        return {"selector": asyncio.SelectorEventLoop}
    return {"without-readers": WithoutReaders, "uvloop": _uvloop}


def _uvloop():
    return pytest.importorskip("uvloop", reason="needs uvloop").new_event_loop()
