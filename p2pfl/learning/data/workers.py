"""What the worker processes of a task's `DataLoader` need from the node.

A worker that is spawned, as on macOS, imports the task file by its module's name. A file whose own
name is taken or not importable gets one below this module that spells out its path.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path

__path__: list[str] = []  # makes this a package, whose modules only `_Finder` knows

_EXIT_S = 1.0


def module_name(path: Path) -> str:
    """A name under which any process with this `sys.path` imports the file at an absolute path."""
    is_free = "." not in path.stem and path.stem not in sys.modules
    spec = importlib.util.find_spec(path.stem) if is_free else None
    if spec is not None and spec.origin == str(path):
        return path.stem
    return f"{__name__}.{os.fsencode(path).hex()}"


class _Finder:
    """Finds the file of a `module_name`."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        package, _, encoded = name.rpartition(".")
        if package != __name__:
            return None
        try:
            file = os.fsdecode(bytes.fromhex(encoded))
        except ValueError:
            return None
        return importlib.util.spec_from_file_location(name, file)


sys.meta_path.append(_Finder)


def preload_torch() -> None:
    """Let a fork server import torch once, or each pass of a loader would take seconds for that.

    The server otherwise imports only the main script, and a node's has no torch.
    """
    import multiprocessing

    if "forkserver" in multiprocessing.get_all_start_methods():
        multiprocessing.set_forkserver_preload(["__main__", "torch"])


def end_workers() -> None:
    """End this process's daemonic children, as Python does at exit and `os._exit` does not.

    torch's workers only watch their parent. Under `forkserver` that is the server, which in turn
    waits for them.
    """
    if (multiprocessing := sys.modules.get("multiprocessing")) is None:
        return
    workers = [child for child in multiprocessing.active_children() if child.daemon]
    for worker in workers:
        worker.terminate()
    for worker in workers:
        worker.join(_EXIT_S)
        if worker.is_alive():
            worker.kill()
    if (util := sys.modules.get("multiprocessing.util")) is not None:
        util._run_finalizers(0)  # or the semaphores of their queues are reported as leaked
