"""A study with secure sums as docs/sums.md has it, with every site behind a NAT of its own.

    python -m tests.integration.study_sums STUDY.toml FOLDER

FOLDER has SITE.csv for each site of the study. The first site sits at a terminal, and the others
are scripts. It prints the first site's screen, and each site's result of the first question as
JSON. Needs root, iproute2 and nftables.
"""

from __future__ import annotations

import json
import os
import pty
import re
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pfl.products.study import read_invitation
from tests.integration.internet import Internet
from tests.integration.nodes import PATIENCE_S

P2PFL = [sys.executable, "-m", "p2pfl"]


def _surroundings(folder):
    folder.mkdir(exist_ok=True)
    return {"cwd": folder, "env": os.environ | {"XDG_STATE_HOME": str(folder / "home")}}


def run(folder, *words):
    command = [*P2PFL, *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, **_surroundings(folder))
    assert done.returncode == 0, done.stderr
    return done.stdout


class Screen:
    """A command in its own folder that prints to a terminal, and may read from it."""

    def __init__(self, stack, internet, host, folder, *words, has_keyboard=False):
        self.text = ""
        self._ours, theirs = pty.openpty()
        streams = {"stdin": theirs if has_keyboard else subprocess.DEVNULL}
        streams |= {"stdout": theirs, "stderr": theirs}
        command = [*P2PFL, *map(str, words)]
        self.process = internet.popen(host, command, **streams, **_surroundings(folder))
        os.close(theirs)
        self._reader = threading.Thread(target=self._read)
        self._reader.start()
        stack.callback(self._close)

    def _read(self):
        with suppress(OSError):  # the process has ended
            while data := os.read(self._ours, 4096):
                self.text += data.decode(errors="replace").replace("\r", "")

    def _close(self):
        self.process.kill()
        self._reader.join()
        os.close(self._ours)

    def shows(self, pattern):
        gives_up_at = time.monotonic() + PATIENCE_S
        while not (found := re.search(pattern, self.text)):
            assert time.monotonic() < gives_up_at, self.text
            threading.Event().wait(0.1)
        return found

    def answer(self, pattern, line):
        self.shows(pattern)
        os.write(self._ours, f"{line}\n".encode())


def play(study_file, tables, folder):
    """Return the first site's screen, and each site's result of the first question."""
    names = [table.stem for table in tables]
    invitation = folder / "invitation.study"
    with Internet(1, len(tables)) as internet, ExitStack() as stack:
        run(
            folder,
            "invite",
            study_file,
            "--host",
            f"{internet.address(0)}:443",
            "--out",
            invitation,
        )
        hosting = "node", "--no-data", "--join", invitation, "--port", 443
        Screen(stack, internet, 0, folder / "host", *hosting)
        screens = {}
        for at, (name, table) in enumerate(zip(names, tables, strict=True)):
            words = ["join", invitation, table, "--name", name, "--state-dir", name]
            if at:
                words += ["--approve", read_invitation(invitation)[0].digest]
            place = internet, internet.site(at), folder / name
            screens[name] = Screen(stack, *place, *words, has_keyboard=at == 0)
        first = screens[names[0]]
        first.answer(r"Take part\?", "y")
        digits = {name: one.shows(r"digits of \w+: (\d+ \d+)")[1] for name, one in screens.items()}
        first.answer(f"What does {names[1]} say", "12 34")
        first.answer(r"(?s)has 6 digits.*\nWhat does", digits[names[1]])  # news may come between
        for name in names[2:]:
            first.answer(f"What does {name} say", digits[name])
        for name in names[1:]:
            heard = [f"--heard={other}={digits[other]}" for other in names if other != name]
            assert "is complete" in run(folder / name, "roll-call", name, *heard)
        for one in screens.values():
            assert one.process.wait(2 * PATIENCE_S) == 0, one.text
        first.shows("stopped: ")
    shown = [run(folder / name, "questions", name, "--show", 1, "--json") for name in names]
    return first.text, [json.loads(one) for one in shown]


if __name__ == "__main__":
    study_file, data = (Path(word).absolute() for word in sys.argv[1:])
    with TemporaryDirectory() as scratch:
        screen, results = play(study_file, sorted(data.glob("*.csv")), Path(scratch))
    sys.stdout.write("\n".join([screen, *map(json.dumps, results), ""]))
