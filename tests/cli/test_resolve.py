"""Resolving addresses and names to nodes."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import socket
from pathlib import Path

import pytest

from p2pfl import start_node
from p2pfl.cli import resolve
from p2pfl.cli.resolve import address_of, as_path, discover, find_running, path_text, state_dir_of
from p2pfl.core.parameters import Layout
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.lan.discovery.announcement import keyed_name
from p2pfl.ports import PeerAnnouncement
from p2pfl.storage import state_files
from p2pfl.storage.identity import IDENTITY, JOURNAL, StateDir, default_path
from p2pfl.storage.journal import read
from p2pfl.storage.state_files import leave_notes
from tests.build.test_arriving_data import until
from tests.cli.commands import json_output, output, refusal

KEY = SwarmKey.new()
KEYED, OTHER = keyed_name(KEY.tag), keyed_name(SwarmKey.new().tag)


@pytest.fixture
def credentials() -> Credentials:
    return Credentials.observer(KEY)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("10.0.0.1:4000", "10.0.0.1:4000"),
        ("http://10.0.0.1:4000/v1/status", "10.0.0.1:4000"),
        ("[::1]:4000", "[::1]:4000"),
    ],
)
def test_an_address_is_parsed_from_host_and_port_or_a_url(text: str, address: str) -> None:
    assert address_of(text) == address


@pytest.mark.parametrize("text", ["laptop", "http://10.0.0.1", "./state/laptop", "", "ftp://a:1"])
def test_an_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="HOST:PORT"):
        address_of(text)


async def test_https_requires_a_key(credentials: Credentials) -> None:
    (found,) = await find_running("https://10.0.0.1:4000/", (), credentials)
    assert found == (credentials, [PeerAnnouncement(("10.0.0.1:4000",))])
    with pytest.raises(ConfigError, match=r"in a closed swarm.*`p2pfl pair`.*--key-file FILE"):
        await find_running("https://10.0.0.1:4000/", (), None)


async def discovered(
    monkeypatch: pytest.MonkeyPatch,
    seen: list[str],
    key: Credentials | None = None,
    swarm: str | None = None,
    name: str | None = None,
) -> list[str | None] | str:
    """The swarms of the matching nodes, or the error message if there are none."""

    async def browse(*_: object) -> list[PeerAnnouncement]:
        return [PeerAnnouncement(("10.0.0.1:1",), "a" * 32, one, name=f"in {one}") for one in seen]

    monkeypatch.setattr(resolve, "browse", browse)
    try:
        found = await discover((), key, swarm=swarm, name=name)
        return [one.swarm for group in found for one in group.nodes]
    except NetworkError as error:
        return str(error)


async def test_a_key_selects_its_swarm_and_no_key_selects_open_ones(
    monkeypatch: pytest.MonkeyPatch, credentials: Credentials
) -> None:
    seen = ["kitchen", "garden", KEYED, OTHER]
    assert await discovered(monkeypatch, seen, credentials, "whatever") == [KEYED]
    assert await discovered(monkeypatch, seen) == ["kitchen", "garden"]
    assert await discovered(monkeypatch, seen, swarm="garden") == ["garden"]
    assert await discovered(monkeypatch, seen, name="in kitchen") == ["kitchen"]


async def test_without_a_match_the_error_lists_what_was_seen(
    monkeypatch: pytest.MonkeyPatch, credentials: Credentials
) -> None:
    assert "`p2pfl doctor`" in await discovered(monkeypatch, [])
    assert await discovered(monkeypatch, [KEYED, KEYED]) == (
        f"only nodes of closed swarms were seen ({KEYED}), and you have no key; pair this device "
        "(`p2pfl pair` at a member, then `p2pfl watch --join CODE` here), or give --key-file FILE, "
        "or in a strict swarm --cert FILE --state-dir DIR"
    )
    expected = "no node of this swarm was seen, only nodes of 'kitchen'"
    assert await discovered(monkeypatch, ["kitchen"], swarm="garden") == expected
    assert str(await discovered(monkeypatch, ["kitchen"], credentials)).startswith(
        f"{expected}; `p2pfl"
    )
    assert "no node 'pi' was seen, but in kitchen" in await discovered(
        monkeypatch, ["kitchen"], name="pi"
    )


# --- a node of this device ------------------------------------------------------------------------


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)


def opened(swarm, name):
    return StateDir.open(default_path(swarm, name), swarm=swarm, layout=None)


def test_a_name_means_the_one_node_that_has_it(home):
    opened("kitchen", "anna").close()
    assert state_dir_of("anna") == default_path("kitchen", "anna")
    assert [state_dir_of(word) for word in ("boris", "*", "attic/anna", "kitchen/")] == [None] * 4
    with opened("attic", "anna"):
        assert state_dir_of("anna", must_run=True) == default_path("attic", "anna")
        said = refusal("predict", "anna", "new.csv")
    assert all(str(default_path(swarm, "anna")) in said for swarm in ("attic", "kitchen"))
    assert state_dir_of("kitchen/anna") == state_dir_of("anna", "kitchen")


def test_a_name_that_fits_a_state_directory_and_another_node_is_refused(home, monkeypatch):
    opened("kitchen", "anna").close()
    Path("anna").mkdir()
    assert state_dir_of("anna") == default_path("kitchen", "anna")
    StateDir.open(Path("anna"), swarm="attic", layout=None).close()
    for command in ("predict", "export"):
        assert f"give .{os.sep}anna or " in refusal(command, "anna", "new.npz")
        assert "are called" not in refusal(command, "./anna", "new.npz")
    monkeypatch.chdir(default_path("kitchen", "anna").parent)
    assert state_dir_of("anna") == Path("anna")


def test_status_without_a_name_lists_the_nodes_of_this_device(home, monkeypatch):
    async def browse(*_):
        return []

    monkeypatch.setattr(resolve, "browse", browse)
    assert "no node was seen" in refusal("status")
    for name in ("anna", "broken"):
        StateDir.open(Path(name), swarm="attic", layout=None).close()
    Path("broken/identity.json").write_text("{")
    with opened("kitchen", "anna"):
        here, broken, default = (line.split() for line in output("status").splitlines()[2:5])
    assert here == [f".{os.sep}anna", "swarm", "'attic'", "not", "running"]
    assert "unknown:" in broken
    assert default[-2:] == ["'kitchen'", "running"]
    assert "no node was seen" in refusal("status", "--json")


@pytest.mark.slow
@pytest.mark.parametrize("access", [{"open": True}, {"key": KEY.text}], ids=["open", "keyed"])
async def test_every_command_takes_the_name_of_a_node(home, access):
    async def run(command, *arguments):
        return await asyncio.to_thread(command, *arguments)

    here = {"name": "anna", "mdns": False, "bind": "127.0.0.1", "step_s": 0.05} | access
    async with start_node("kitchen", task="digits-numpy", **here) as node:
        journal = default_path("kitchen", "anna") / JOURNAL
        while not (journal.is_file() and read(journal, "started")):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert (await run(json_output, "status", "anna"))["node"] == node.id
        assert (await run(json_output, "watch", "anna"))["node"] == node.id
        assert (await run(json_output, "invite", "anna"))["swarm"] == "kitchen"
        assert (await run(json_output, "export", "anna", "m.npz"))["swarm"] == "kitchen"
    assert (await run(json_output, "models", "anna"))["models"]
    assert "not trained on a table" in await run(refusal, "predict", "anna", "new.csv")
    assert "no statistics of a table" in await run(refusal, "stats", "anna", "--all")
    assert "has no model 'abc'" in await run(refusal, "restore", "anna", "abc")
    assert "is not running" in await run(refusal, "page", "kitchen/anna")


@pytest.mark.slow
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_a_node_with_a_forwarded_port_is_asked_where_it_listens(home, host):
    with socket.socket() as outside:  # it is forwarded only for callers from elsewhere
        outside.bind(("127.0.0.1", 0))
        here = {"state_dir": "hub", "bind": "127.0.0.1", "mdns": False}
        public = f"{host}:{outside.getsockname()[1]}"
        async with start_node("kitchen", task="digits-numpy", advertise=public, **here) as node:
            for command in "status", "watch":
                assert (await asyncio.to_thread(json_output, command, "./hub"))["node"] == node.id


def started(path, name="anna", swarm="kitchen", at=0):
    """The open state directory of a node that has left its notes, and was started at this time."""
    state = StateDir.open(Path(path).absolute(), swarm=swarm, layout=Layout(()))
    os.utime(state.path / IDENTITY, (at, at))
    leave_notes(state.path, name, state.node)
    return state


@pytest.mark.parametrize("is_default", [True, False])
def test_a_name_follows_the_node_that_has_replaced_its_own(home, capsys, is_default):
    old = default_path("kitchen", "anna") if is_default else Path("anna")
    started(old).close()
    with started("second", at=1) as new:
        assert state_dir_of("anna") == state_dir_of("anna", must_run=True) == new.path
    capsys.readouterr()
    assert state_dir_of("anna") == new.path
    said = capsys.readouterr()
    assert not said.out
    assert all(path_text(path) in said.err for path in (old, new.path))
    assert state_dir_of(as_path(old)) == old
    started(old, at=2).close()
    assert state_dir_of("anna") == old
    assert not capsys.readouterr().err


def test_a_name_means_the_node_that_ran_last_even_if_another_was_started_later(home):
    started("anna", at=2).close()
    started("second", at=1).close()
    Path("second", JOURNAL).touch()
    assert state_dir_of("anna") == Path("second").absolute()


def test_the_note_of_a_node_that_is_gone_is_removed_unless_its_disk_may_come_back(home):
    started("anna").close()
    for path in "second", "disk/third", "fourth":
        started(path).close()
    shutil.rmtree("second")
    shutil.rmtree("disk")
    Path("fourth", IDENTITY).unlink()
    started("fourth").close()
    noted = (json.loads(note.read_text())["path"] for note in Path("anna").glob("namesake-*"))
    assert sorted(Path(path).name for path in noted) == ["fourth", "third"]


def test_a_namesake_in_another_swarm_is_taken_only_where_a_running_node_is_needed(home, capsys):
    old = default_path("kitchen", "anna")
    started(old).close()
    with started("second", swarm="attic", at=1) as new:
        assert state_dir_of("anna", must_run=True) == new.path
        assert state_dir_of("anna") == old
        assert state_dir_of("kitchen/anna") == state_dir_of("anna", "kitchen") == old
        with started(old):
            assert state_dir_of("anna") == old
    assert state_dir_of("anna") == old
    assert capsys.readouterr().err.count(path_text(new.path)) == 4


@pytest.mark.parametrize("text", [None, "", "[]", '{"format": 1, "path": 3}', '{"format": 2}'])
def test_a_note_that_is_outdated_or_damaged_is_ignored(home, capsys, text):
    old = default_path("kitchen", "anna")
    started(old).close()
    started("second", at=1).close()
    if text is None:
        Path("second", IDENTITY).unlink()
        started("second", name="boris", at=2).close()
    else:
        next(old.glob("namesake-*")).write_text(text)
    assert state_dir_of("anna") == old
    assert not capsys.readouterr().err


def test_a_name_finds_the_node_of_the_systems_service(home, monkeypatch, tmp_path):
    monkeypatch.setattr(resolve, "SERVICE_STATES", tmp_path / "service")
    with started(tmp_path / "service/kitchen/anna") as service:
        assert state_dir_of("anna") == state_dir_of("kitchen/anna") == service.path
        assert resolve.own_state_dirs() == [service.path]
        started(default_path("kitchen", "anna"), at=1).close()  # tried by hand, as root
        assert state_dir_of("anna") == service.path


@pytest.mark.slow
async def test_a_running_node_is_noted_at_a_later_namesake_until_it_is_renamed(home, monkeypatch):
    monkeypatch.setattr(state_files, "_NAMESAKES_POLL_S", 0.02)
    here = {"task": "digits-numpy", "mdns": False, "bind": "127.0.0.1", "state_dir": "second"}
    old = default_path("kitchen", "anna")
    async with start_node("kitchen", name="anna", step_s=0.05, **here):
        started(old).close()
        await until(lambda: state_dir_of("anna") == Path("second").absolute())
    async with start_node("kitchen", name="boris", step_s=0.05, **here):
        await until(lambda: state_dir_of("anna") == old)
