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


def test_workers_are_ended(monkeypatch):
    monkeypatch.setattr("multiprocessing.util._finalizer_registry", {})  # those of other tests
    worker = multiprocessing.get_context("spawn").Process(target=signal.pause, daemon=True)
    worker.start()
    end_workers()
    worker.join(30)
    assert worker.exitcode < 0


WITH_WORKERS = """
import sys

if "torch" not in sys.modules:  # in the node, and in each worker that has to import it anew
    with open("imports", "a") as file:
        file.write(".")

from torch import nn, ones
from torch.utils.data import DataLoader

epochs = 3

class Rows:
    def __len__(self): return 8
    def __getitem__(self, at): return ones(2) * at, at % 2

def model(): return nn.Linear(2, 2)
def train_data(): return DataLoader(Rows(), 4, num_workers=1)
test_data = Rows
"""


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="needs the fork server of Linux")
def test_a_nodes_workers_do_not_import_torch_for_each_pass_and_leave_no_warning(tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "task.py").write_text(WITH_WORKERS)
    line = "-m p2pfl node task.py --members 1 --state-dir state --no-mdns --bind 127.0.0.1"
    command = [sys.executable, *line.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "all epochs are done" in done.stdout
    assert (tmp_path / "imports").read_text() == "."
    assert "leaked" not in done.stderr
