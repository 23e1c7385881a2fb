"""A file that may not be read is not damaged, so nobody is advised to delete it."""

import errno
import os

import pytest

from p2pfl.config import PrivacyConfig
from p2pfl.errors import StateError
from p2pfl.lan.credentials.revocations import RevocationFiles, evidence_paths
from p2pfl.storage.budget_file import spending
from p2pfl.storage.checkpoint_file import newest
from p2pfl.storage.kept_models import choose_model
from p2pfl.storage.model_file import read_stored
from p2pfl.storage.protection import has_roster
from p2pfl.storage.state_files import load_plan
from tests.cli.commands import failure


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


@pytest.fixture
def forbidden(tmp_path, monkeypatch):
    def stat(path, *, real=os.stat, **options):
        if str(path).startswith(str(tmp_path / "locked")):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return real(path, **options)

    monkeypatch.setattr(os, "stat", stat)
    return tmp_path / "locked" / "anna"


@pytest.mark.parametrize(
    "read",
    [
        choose_model,
        read_stored,
        lambda path: spending(PrivacyConfig(directory=str(path)), "rows"),
        lambda path: list(evidence_paths(path)),
        lambda path: RevocationFiles(path, lambda *_: True),
    ],
)
def test_what_lies_in_a_forbidden_folder_is_not_taken_for_absent(read, forbidden):
    with pytest.raises(PermissionError):
        read(forbidden)


def test_a_command_names_the_forbidden_path(forbidden):
    assert f"no permission for {forbidden}; run as" in failure("models", forbidden)
