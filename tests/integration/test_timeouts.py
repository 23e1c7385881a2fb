"""The limit on a test's time holds until its teardown is over."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

FAILING = """
import signal
import pytest

@pytest.fixture
def thing():
    yield
    left_s, repeat_s = signal.getitimer(signal.ITIMER_REAL)
    print(f"armed: {left_s > 0}, repeated after {repeat_s:g} s")

def test_fails(thing):
    assert False
"""


@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs SIGALRM")
def test_the_alarm_repeats_and_covers_the_teardown_of_a_failed_test(tmp_path, monkeypatch):
    (tmp_path / "test_failing.py").write_text(FAILING, encoding="utf-8")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    plugins = "-p", "pytest_timeout", "-p", "tests.timeouts"
    command = [sys.executable, "-m", "pytest", *plugins, "--timeout=500", "-s"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "armed: True, repeated after 500 s" in done.stdout
    assert done.returncode == 1
