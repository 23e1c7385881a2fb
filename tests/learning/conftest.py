import sys

import pytest


@pytest.fixture(autouse=True)
def _unload_tasks(monkeypatch):
    """Undo what loading a task file does to the interpreter."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    for name in [name for name in sys.modules if name.startswith("p2pfl_task_")]:
        del sys.modules[name]
