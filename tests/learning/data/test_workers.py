"""A task's worker processes can import it, and end with the node."""

import multiprocessing
import signal
import subprocess
import sys

import pytest

from p2pfl.learning.data.workers import end_workers
from p2pfl.learning.task import find_task

TASK = "def model(): return 'from the task'\ntrain_data = test_data = model\n"


@pytest.mark.parametrize("name", ["my-task.py", "json.py", "task.v2.py"])
def test_a_new_process_imports_a_task_file_of_any_name(name, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / name).write_text(TASK)
    module = find_task(str(tmp_path / name), allow_code=True).model.__module__
    del sys.modules[module]
    code = f"import sys; sys.path = {sys.path!r}; __import__({module!r})\n"
    code += f"print(sys.modules[{module!r}].model())"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "from the task\n"


def test_workers_are_ended():
    worker = multiprocessing.get_context("spawn").Process(target=signal.pause, daemon=True)
    worker.start()
    end_workers()
    worker.join(30)
    assert worker.exitcode < 0
