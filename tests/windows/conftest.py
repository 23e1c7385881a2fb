"""Programs of Windows under Wine, and of Linux, as `make test-windows` runs them side by side."""

import os
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

PYTHONS = {"windows": Path(__file__).with_name("python.sh"), "linux": sys.executable}
PATIENCE_S = 400.0


class Program:
    """Python with these arguments; on Windows its output has a legacy code page."""

    def __init__(self, system, arguments, folder):
        self._mark = f"{folder} {id(self)}"
        env = os.environ | {"TESTED_PROGRAM": self._mark}
        if system == "windows":
            env |= {"PYTHONPATH": f"Z:{env['WINE_DIR']}/torch", "PYTHONUTF8": "0"}
        self.process = subprocess.Popen(
            [PYTHONS[system], *arguments],
            cwd=folder,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="cp1252" if system == "windows" else "utf-8",
            process_group=0,
        )
        self.output = ""
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        with self.process.stdout as lines:
            for line in lines:
                self.output += line

    def until(self, words):
        for _ in range(int(PATIENCE_S * 10)):
            if words in self.output or self.process.poll() is not None:
                break
            self._reader.join(0.1)
        assert words in self.output, self.output

    def ends_with(self, code):
        self.process.wait(PATIENCE_S)
        self._reader.join(2)  # Wine's services may keep the pipe open
        assert self.process.returncode == code, self.output
        assert "Traceback" not in self.output, self.output
        assert psutil.wait_procs(self.family(), PATIENCE_S)[1] == []

    def family(self):
        """Return its Python processes, which under Wine are not each other's children."""
        return [
            one
            for one in psutil.process_iter(["name", "environ"])
            if (one.info["environ"] or {}).get("TESTED_PROGRAM") == self._mark
            if one.info["name"].startswith("python")
        ]


@pytest.fixture
def start(tmp_path):
    if "WINE_DIR" not in os.environ:
        pytest.skip("needs the Wine of `make test-windows`")
    programs = []

    def start(system, *arguments):
        programs.append(Program(system, arguments, tmp_path))
        return programs[-1]

    yield start
    for program in programs:
        program.process.kill()
        program.process.wait()
        for one in program.family():
            with suppress(psutil.NoSuchProcess):
                one.kill()
        print(program.output)
