"""Each folder such as `0.1/` holds what that release wrote. Its keys protect nothing.

Where a JSON file had the absolute path of the folder, it has `$HERE/`.
"""

import json
import os
import shutil
from pathlib import Path

import pytest

HERE = Path(__file__).parent
IN_THE_SLOW_TIER = {
    "0.13": {
        "test_a_site_whose_run_has_ended_starts_with_its_result",  # seal and data mark
        "test_an_unfinished_private_run_spends_only_the_rest",  # quota, marks and ledger count
    },
    "0.14": set(),
    "0.15": set(),
    "0.16": set(),
    "0.17": set(),
    "0.18": set(),
}
"""Of the slow tests that repeat per release, these cover a format that the release has changed."""


def pytest_itemcollected(item):
    """Move the other repeated slow cases of those releases to the extended tests."""
    release = item.callspec.params.get("release") if hasattr(item, "callspec") else None
    if release in IN_THE_SLOW_TIER and item.get_closest_marker("slow"):
        is_its_own = item.path.stem.endswith(f"_of_{release.replace('.', '_')}")
        if not is_its_own and item.originalname not in IN_THE_SLOW_TIER[release]:
            item.add_marker(pytest.mark.extended)


@pytest.fixture(params=["0.1", "0.2"])
def release(request, tmp_path, monkeypatch):
    """The name of a release, in a working directory with a copy of its files."""
    folder = shutil.copytree(HERE / request.param, tmp_path / "files")
    for finished in folder.glob("sweep/finished"):
        finished.rename(folder / "sweep/runs")  # git ignores the name
    here = json.dumps(f"{folder}{os.sep}").strip('"').encode()
    for file in folder.rglob("*.json"):
        file.write_bytes(file.read_bytes().replace(b"$HERE/", here))
    for pattern in "*.key", "*keyring*.json", ".code-*", ".changed-*", ".desk-*":
        for secret in folder.rglob(pattern):
            secret.chmod(0o600)  # git keeps no mode
    monkeypatch.chdir(folder)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("P2PFL_RESUME", "1")  # the stored scripts stay as they were
    return request.param
