"""A file that may not be read is not damaged, so nobody is advised to delete it."""

import errno

import pytest

from p2pfl.errors import StateError
from p2pfl.lan.credentials.revocations import RevocationFiles
from p2pfl.storage.checkpoint_file import newest
from p2pfl.storage.kept_models import choose_model
from p2pfl.storage.protection import has_roster
from p2pfl.storage.state_files import load_plan


@pytest.mark.parametrize(
    "read",
    [
        newest,
        choose_model,
        has_roster,
        lambda path: load_plan(path, "1GB/month"),
        lambda path: RevocationFiles(path, lambda *_: True),
    ],
)
def test_the_advice_is_about_the_owner(read, tmp_path, monkeypatch, caplog):
    def forbid(path):
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr("p2pfl.support.files.open_nonblocking", forbid)
    with pytest.raises(StateError, match="change its owner") as raised:
        read(tmp_path)
    assert "delete" not in f"{raised.value} {caplog.text}"
