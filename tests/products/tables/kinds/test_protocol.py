import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_a_new_kind_of_column_needs_its_own_file_and_one_line():
    command = [sys.executable, "-W", "error", "-m", "tests.products.tables.kinds.added_kind"]
    done = subprocess.run(command, cwd=Path(__file__).parents[4], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
