"""What root writes in the state directory of a service belongs to that service."""

import os

import pytest

from p2pfl.errors import StateError
from p2pfl.storage import identity
from p2pfl.storage.identity import StateDir
from p2pfl.support.atomic_write import atomic_write
from tests.cli.commands import output
from tests.storage.test_kept_models import Disk

SERVICE = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give files away")


def owners(folder):
    return {file.name: file.stat().st_uid for file in folder.rglob("*")}


@needs_root
def test_a_node_and_restore_leave_no_file_of_root(tmp_path):
    os.chown(tmp_path, SERVICE, SERVICE)
    with StateDir.open(tmp_path, swarm="s", layout=None):
        disk = Disk(tmp_path)
        disk.add("best", 100, 0.9)
        disk.add("latest", 200)
    output("restore", tmp_path, "best")
    assert set(owners(tmp_path).values()) == {SERVICE}, owners(tmp_path)


@needs_root
@pytest.mark.parametrize(("mode", "owner"), [(0o755, SERVICE), (0o1777, 0)])
def test_a_replaced_file_keeps_its_owner_unless_anybody_could_have_made_it(tmp_path, mode, owner):
    tmp_path.chmod(mode)
    (tmp_path / "deny.txt").touch()
    os.chown(tmp_path / "deny.txt", SERVICE, SERVICE)
    with atomic_write(tmp_path / "deny.txt", private=True):
        pass
    assert owners(tmp_path) == {"deny.txt": owner}


def test_a_file_of_another_owner_is_named_in_place_of_its_directory(tmp_path, monkeypatch):
    def refuse(path):
        raise PermissionError(1, "Operation not permitted", str(path / "checkpoint.safetensors"))

    monkeypatch.setattr(identity, "_clean_up", refuse)
    with pytest.raises(StateError, match=r"no permission for \S+checkpoint.safetensors; give it"):
        StateDir.open(tmp_path, swarm="s", layout=None)
