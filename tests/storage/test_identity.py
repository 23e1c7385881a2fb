"""The state directory: one node, one process, one swarm and model; incarnations only rise."""

from __future__ import annotations

import hashlib
import json
import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from hypothesis import example, given
from hypothesis import strategies as st

from p2pfl.core.parameters import Entry, Layout
from p2pfl.errors import StateError
from p2pfl.lan.credentials.keys import NODE_KEY, NodeKey
from p2pfl.storage import identity
from p2pfl.storage.identity import (
    IDENTITY,
    LOCK,
    NAME_BYTES_MAX,
    StateDir,
    default_path,
    device_path,
    node_key,
)
from p2pfl.support.atomic_write import FileWatch, atomic_write
from tests.platforms import has_mode, needs_posix

SMALL = Layout((Entry("w", (3, 2)), Entry("b", (2,))))
OTHER = Layout((Entry("w", (3, 3)), Entry("b", (3,))))


def opened(path: Path, swarm: str = "digits", layout: Layout = SMALL) -> tuple[str, int]:
    with StateDir.open(path, swarm=swarm, layout=layout) as state:
        return state.node, state.incarnation


def contents(path: Path) -> dict[str, bytes]:
    """All files but the lock, whose owner may change."""
    return {file.name: file.read_bytes() for file in path.iterdir() if file.name != LOCK}


# --- identity and incarnation --------------------------------------------------------------------


def test_every_start_keeps_the_id_and_has_raised_the_incarnation_on_the_disk(
    tmp_path: Path,
) -> None:
    path, seen = tmp_path / "a" / "b", set()
    for expected in (1, 2, 3):
        with StateDir.open(path, swarm="digits", layout=SMALL) as state:
            assert state.incarnation == expected
            assert json.loads((path / IDENTITY).read_text())["incarnation"] == expected
            seen.add(state.node)
    key = NodeKey.load(path / NODE_KEY)
    assert seen == {key.node} == {hashlib.sha256(key.public).hexdigest()[:32]}
    assert has_mode(path / NODE_KEY, 0o600)
    assert opened(tmp_path / "other")[0] != key.node


def test_a_crash_before_the_identity_names_the_key_costs_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as crash, pytest.raises(ZeroDivisionError):
        crash.setattr(identity, "_write", lambda *_: 1 / 0)
        opened(tmp_path)
    assert sorted(file.name for file in tmp_path.iterdir()) == [LOCK, NODE_KEY]
    assert [opened(tmp_path)[1] for _ in range(2)] == [1, 2]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "is damaged"),
        (b"null", "is damaged"),
        (b"\xff\xfe", "is damaged"),
        (b"[" * 100_000, "is damaged"),
        (b'{"node": 7}', "'node' is 7"),
        (b'{"format": 1}', "'format' is 1: Input should be 2"),
    ],
)
def test_an_identity_that_is_nonsense_or_of_another_format_is_an_error_with_the_fix_and_stays(
    tmp_path: Path, data: bytes, message: str
) -> None:
    opened(tmp_path)
    (tmp_path / IDENTITY).write_bytes(data)
    before = contents(tmp_path)
    with pytest.raises(StateError, match=rf"identity\.json.*{message}.*delete it"):
        opened(tmp_path)
    assert contents(tmp_path) == before


def test_any_changed_byte_of_the_identity_is_noticed(tmp_path: Path) -> None:
    opened(tmp_path)
    good = (tmp_path / IDENTITY).read_bytes()
    for at in range(len(good)):
        (tmp_path / IDENTITY).write_bytes(good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :])
        with pytest.raises(StateError):
            opened(tmp_path)
    (tmp_path / IDENTITY).write_bytes(good)
    assert opened(tmp_path)[1] == 2


# --- the node's key ------------------------------------------------------------------------------


@needs_posix
def test_opening_restricts_permissions_and_removes_temporary_files(
    tmp_path: Path,
) -> None:
    path = tmp_path / "made-by-hand"
    path.mkdir(mode=0o755)
    with StateDir.open(path, swarm="digits", layout=SMALL):
        assert has_mode(path, 0o700)
    others = tmp_path / "thesis.txt"
    others.write_text("ten years")
    for name in ("checkpoint.safetensors", "journal.sqlite-wal", ".p2pfl-0123.tmp"):
        (path / name).touch(0o644)
    (path / "journal.sqlite").symlink_to(others)
    mode = others.stat().st_mode
    with StateDir.open(path, swarm="digits", layout=SMALL):
        modes = {file.name: stat.S_IMODE(file.lstat().st_mode) for file in path.iterdir()}
    assert modes.pop("journal.sqlite") == 0o777
    assert set(modes.values()) == {0o600}
    assert ".p2pfl-0123.tmp" not in modes
    assert others.stat().st_mode == mode


def spoilt(data: bytes) -> Callable[[Path], object]:
    return lambda file: file.write_bytes(data)


def other_kind(file: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    file.write_bytes(key.private_bytes(*form, serialization.NoEncryption()))


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda file: file.chmod(0o640), r"has mode 0640.*chmod 600"),
        (lambda file: file.chmod(0o604), r"has mode 0604.*chmod 600"),
        (spoilt(b""), "is damaged.*put back a copy"),
        (spoilt(b"\0" * 119), "is damaged.*put back a copy"),
        (lambda file: file.write_bytes(file.read_bytes()[:60]), "is damaged"),
        (lambda file: file.write_bytes(NodeKey.load(file).pem(b"word")), "is damaged"),
        (other_kind, "is damaged: not the Ed25519 key"),
        (lambda file: file.unlink(), r"is missing.*put back a copy of it \(mode 0600\)"),
        (lambda file: file.write_bytes(NodeKey.new().pem()), "is the key of node .*but"),
    ],
)
@needs_posix
def test_a_key_that_cannot_be_used_is_refused_with_the_fix_and_no_new_one_is_made(
    tmp_path: Path, spoil: Callable[[Path], object], message: str
) -> None:
    opened(tmp_path)
    spoil(tmp_path / NODE_KEY)
    before = contents(tmp_path)
    with pytest.raises(StateError, match=rf"node\.key {message}"):
        opened(tmp_path)
    assert contents(tmp_path) == before


def test_a_key_without_its_identity_file_is_moved_aside(tmp_path: Path) -> None:
    node, _ = opened(tmp_path)
    (tmp_path / IDENTITY).unlink()
    new, incarnation = opened(tmp_path)
    assert new != node
    assert incarnation == 1
    assert NodeKey.load(tmp_path / (NODE_KEY + ".old")).node == node


def test_a_node_that_never_ran_has_a_key_to_be_admitted_with_and_starts_with_it(
    tmp_path: Path,
) -> None:
    key = node_key(tmp_path, swarm="digits")
    with pytest.raises(StateError, match=r"belongs to swarm 'digits', but this node has swarm 'x'"):
        opened(tmp_path, swarm="x")
    with StateDir.open(tmp_path, swarm="digits", layout=SMALL) as state:
        assert (state.node, state.incarnation) == (key.node, 1)
        before = contents(tmp_path)
        assert node_key(tmp_path, swarm="digits").node == key.node
        assert contents(tmp_path) == before, "it runs, and is not disturbed"


def test_a_key_that_was_made_without_a_swarm_serves_the_swarm_of_the_first_start(tmp_path):
    key = node_key(tmp_path, swarm="default")
    assert opened(tmp_path, swarm="attic") == (key.node, 1)
    with pytest.raises(StateError, match="belongs to swarm 'attic'"):
        opened(tmp_path, swarm="default")


# --- one swarm and model, one process -------------------------------------------------------------


@pytest.mark.parametrize(("swarm", "layout"), [("digits", OTHER), ("mnist", SMALL)])
def test_a_directory_of_another_swarm_or_model_is_refused_names_both_and_nothing_changes(
    tmp_path: Path, swarm: str, layout: Layout
) -> None:
    opened(tmp_path)
    before = contents(tmp_path)
    with pytest.raises(StateError) as caught:
        opened(tmp_path, swarm, layout)
    both = ("8 values", f"({layout.size})") if swarm == "digits" else ("'digits'", f"'{swarm}'")
    for part in (str(tmp_path), *both, "--state-dir"):
        assert part in str(caught.value)
    assert contents(tmp_path) == before
    assert opened(tmp_path)[1] == 2


def test_a_directory_in_use_is_refused_names_the_process_and_is_free_once_closed(
    tmp_path: Path,
) -> None:
    opened(tmp_path)
    (tmp_path / LOCK).write_text("4194304999\n")  # of a process that died
    state = StateDir.open(tmp_path, swarm="digits", layout=SMALL)
    before = contents(tmp_path)
    message = rf"in use by process {os.getpid()}; stop it"
    with pytest.raises(StateError, match=message):
        opened(tmp_path)
    assert contents(tmp_path) == before
    state.close()
    state.close()
    assert opened(tmp_path)[1] == 3


# --- places that cannot be used ------------------------------------------------------------------


@needs_posix
def test_a_file_in_place_of_the_directory_or_a_link_in_place_of_the_lock_harms_nothing(
    tmp_path: Path,
) -> None:
    file = tmp_path / "thesis.txt"
    file.write_text("ten years")
    for path in (file, file / "below"):
        with pytest.raises(StateError, match=r"is a file; give another with --state-dir"):
            opened(path)
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / LOCK).symlink_to(file)
    with pytest.raises(StateError, match="'lock', is a symbolic link"):
        opened(tmp_path / "state")
    assert file.read_text() == "ten years"


@pytest.mark.skipif(not hasattr(os, "seteuid"), reason="needs the users of POSIX")
def test_a_directory_without_permission_is_one_clear_sentence(tmp_path: Path) -> None:
    locked = tmp_path / "locked"
    locked.mkdir(mode=0o555)
    place = locked / "state"  # a node would mend the permissions of its own directory
    user = os.geteuid()
    os.seteuid(user or 65534)  # root may do everything
    try:
        with pytest.raises(StateError, match=f"{place} cannot be used: no permission;"):
            opened(place)
    finally:
        os.seteuid(user)
    assert list(locked.iterdir()) == []


def test_a_directory_that_cannot_grow_keeps_its_incarnation(tmp_path: Path) -> None:
    resource = pytest.importorskip("resource", reason="needs POSIX, to limit the size of files")
    opened(tmp_path)
    bounds = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (64, bounds[1]))
    try:
        with pytest.raises(StateError, match="cannot be used: File too large"):
            opened(tmp_path)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, bounds)
    assert sorted(file.name for file in tmp_path.iterdir()) == [IDENTITY, LOCK, NODE_KEY]
    assert opened(tmp_path)[1] == 2


# --- paths ---------------------------------------------------------------------------------------


def test_a_missing_home_directory_is_an_error_that_names_the_option(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pwd = pytest.importorskip("pwd", reason="needs the user database of POSIX")
    for name in ("HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    with pytest.raises(StateError, match=r"no home directory .* give --state-dir DIR"):
        default_path("digits", "pi")


@given(st.text(min_size=1, max_size=64), st.text(min_size=1, max_size=64))
@example("digits", "kitchen pi.2")
@example(".", "..")
@example("../..", "/etc")
@example(".hidden", "a\0b")
@example("ä" * 64, "\U0001f600" * 64)
def test_every_swarm_and_name_has_a_directory_of_its_own_below_the_users(
    swarm: str, name: str
) -> None:
    root, path = default_path("r", "n").parent.parent, default_path(swarm, name)
    assert path.parent.parent == root
    assert Path(os.path.normpath(path)) == path
    for part in (path.name, path.parent.name):
        assert not part.startswith(".")
        assert "\0" not in part
        assert len(part.encode()) <= NAME_BYTES_MAX
    assert (default_path("r", swarm) == default_path("r", name)) == (swarm == name)


def test_a_device_that_changed_its_host_name_continues_its_only_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    mac, dhcp = default_path("r", "mac.local"), default_path("r", "dhcp-10")
    assert mac.parts[-3:] == ("p2pfl", "r", "mac.local")
    assert device_path("r", "mac.local", SMALL) == (mac, "")
    with StateDir.open(mac, swarm="r", layout=SMALL):
        assert device_path("r", "mac.local", SMALL) == (mac, "")
        path, message = device_path("r", "dhcp-10", SMALL)
        assert path == dhcp, "that one runs"
        assert "a new node; 'mac.local' had" in message
        assert device_path("r", "dhcp-10")[0] == mac, "who asks for its id gets no new node"
    path, message = device_path("r", "dhcp-10", SMALL)
    assert path == mac
    assert "under another host name" in message
    assert device_path("r", "dhcp-10", OTHER)[0] == dhcp, "that one has another model"
    StateDir.open(default_path("r", "second"), swarm="r", layout=SMALL).close()
    path, message = device_path("r", "dhcp-10", SMALL)
    assert path == dhcp
    assert "'mac.local', 'second' had this swarm before: --state-dir or --name" in message


# --- files that are replaced ---------------------------------------------------------------------


def test_a_write_that_fails_leaves_the_old_file_and_no_other(tmp_path: Path) -> None:
    path = tmp_path / "x"
    path.write_text("old")
    with pytest.raises(ZeroDivisionError), atomic_write(path) as file:
        file.write(b"half of the n")
        raise ZeroDivisionError
    assert contents(tmp_path) == {"x": b"old"}


@needs_posix
def test_a_private_file_is_synced_before_its_rename_and_has_mode_600(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[tuple[bool, bytes | None]] = []
    modes: set[int] = set()

    def fsync(handle: int) -> None:
        synced.append((stat.S_ISDIR(os.fstat(handle).st_mode), contents(tmp_path).get("x")))
        modes.update(stat.S_IMODE(file.stat().st_mode) for file in tmp_path.iterdir())

    monkeypatch.setattr(os, "fsync", fsync)
    watch = FileWatch(tmp_path / "x")
    for data in (b"1", b"2"):
        with atomic_write(tmp_path / "x", keep=tmp_path / "y", private=True) as file:
            modes.add(stat.S_IMODE(os.fstat(file.fileno()).st_mode))
            file.write(data)
        assert [watch.has_changed(), watch.has_changed()] == [True, False]
    assert synced == [(False, None), (True, b"1"), (False, b"1"), (True, b"2")]
    assert modes == {0o600}
    assert contents(tmp_path) == {"x": b"2", "y": b"1"}


def test_an_identity_of_a_later_format_asks_for_an_upgrade_and_not_for_a_reset(tmp_path):
    opened(tmp_path)
    (tmp_path / IDENTITY).write_bytes(identity._serialise({"format": 3, "more": 1}))
    with pytest.raises(StateError, match=r"has format 3, .*; upgrade p2pfl$"):
        opened(tmp_path)
