from __future__ import annotations

import pytest

from tests.access.devices import Devices


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    """This user's state folder, which holds the keys that nodes make."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    return tmp_path / "home" / "p2pfl"


@pytest.fixture
async def devices(tmp_path):
    async with Devices(tmp_path) as made:
        yield made
