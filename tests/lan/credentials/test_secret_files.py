"""A file with a swarm's key is refused if others can read it, wherever its mode can say so."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl.errors import ConfigError
from p2pfl.lan.credentials import secret_files
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.credentials.keys import SwarmKey
from tests.platforms import needs_posix

pytestmark = needs_posix

KEY = SwarmKey(b"k" * 16)


def readable(folder, text):
    file = folder / "file"
    file.write_text(text)
    file.chmod(0o444)
    return file


def test_an_invitation_is_refused_only_if_it_holds_a_key(tmp_path_factory):
    keyed, open_ = Invitation("s", "0" * 16, 1, KEY), Invitation("s", "0" * 16, 1)
    assert Invitation.parse(str(readable(tmp_path_factory.mktemp("a"), open_.text))) == open_
    with pytest.raises(ConfigError, match="chmod 600"):
        Invitation.parse(str(readable(tmp_path_factory.mktemp("b"), keyed.text)))


def test_a_key_comes_through_a_pipe():
    ours, theirs = os.pipe()
    with os.fdopen(ours, "rb"):
        with os.fdopen(theirs, "w") as writer:
            writer.write(KEY.text)
        assert SwarmKey.load(Path(f"/dev/fd/{ours}")) == KEY


def test_a_containers_secret_is_taken(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(secret_files, "_CONTAINER_SECRETS", tmp_path.resolve())
    assert SwarmKey.load(readable(tmp_path, KEY.text)) == KEY
    assert caplog.text == ""


def test_a_key_on_a_read_only_mount_gets_a_warning(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    assert SwarmKey.load(readable(tmp_path, KEY.text)) == KEY
    assert "where it is mounted from" in caplog.text
