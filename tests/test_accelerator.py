"""Runs `tests/accelerator` in a process of its own, since torch cannot remove a device again."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_every_way_of_training_works_on_a_stand_in_for_an_accelerator(tmp_path):
    from torch.utils import backend_registration

    if not hasattr(backend_registration, "_setup_privateuseone_for_python_backend"):
        pytest.skip("this release of torch cannot add a device from Python")
    folder = Path(__file__).with_name("accelerator")
    command = [sys.executable, "-m", "pytest", folder, "--basetemp", tmp_path / "tests"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
