"""Each folder such as `0.1/` holds what that release wrote. Its keys protect nothing.

Where a JSON file had the absolute path of the folder, it has `$HERE/`.
"""

import json
import logging
import os
import shutil
from pathlib import Path

import pytest

from p2pfl.compat import notice

HERE = Path(__file__).parent


@pytest.fixture(autouse=True)
def notices(caplog):
    """A function that gives the deprecation warnings so far, as in a new process."""
    notice.reported.clear()
    return lambda: [
        record.getMessage()
        for record in caplog.records
        if record.name == "p2pfl.compat" and record.levelno == logging.WARNING
    ]


@pytest.fixture(params=["0.1", "0.2"])
def release(request, tmp_path, monkeypatch):
    """The name of a release, in a working directory with a copy of its files."""
    folder = shutil.copytree(HERE / request.param, tmp_path / "files")
    for finished in folder.glob("sweep/finished"):
        finished.rename(folder / "sweep/runs")  # git ignores the name
    here = json.dumps(f"{folder}{os.sep}").strip('"').encode()
    for file in folder.rglob("*.json"):
        file.write_bytes(file.read_bytes().replace(b"$HERE/", here))
    for key in folder.rglob("*.key"):
        key.chmod(0o600)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return request.param
