"""Each command that a message about keys offers does what the message says."""

from __future__ import annotations

import asyncio
import re
import shlex
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from p2pfl.access import codes, files, spreading
from p2pfl.access.commands import LockingOut
from p2pfl.access.files import Origin
from p2pfl.access.ring import LockOut, Ring
from p2pfl.build import prepare, run_node
from p2pfl.cli import _fail
from p2pfl.cli.node import load_config, node
from p2pfl.cli.pair import pair
from p2pfl.errors import ConfigError, ProtectionError, StateError
from p2pfl.lan.credentials.code_text import new_code
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.storage import state_files
from tests.access.devices import KEY, come_true
from tests.cli.commands import output, refusal, written
from tests.platforms import needs_posix

pytestmark = [pytest.mark.slow, needs_posix]

LOCAL = ["--no-mdns", "--bind", "127.0.0.1"]
LATER = SwarmKey(bytes(range(1, 17)))


@pytest.fixture(autouse=True)
def _in_the_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def offered(text, beginning):
    """Return the words of the command between backticks that begins so."""
    return shlex.split(re.search(rf"`p2pfl ({beginning}[^`]*)`", text)[1])


async def typed(*words):
    return await asyncio.to_thread(output, *words)


async def started(words):
    """Start and stop the node of a command line; return the tag of its key."""
    options = node.make_context("node", words[1:]).params
    key, join = options.pop("key"), options.pop("join")
    for name in "config_file", "settings", "network", "allow_code", "quiet", "verbose":
        del options[name]
    ready = await asyncio.to_thread(prepare, load_config(None, (), options), key, join=join)
    async with run_node(ready):
        return ready.access.tag


async def offers(words, capsys):
    """Return the command lines with which a refused start ends."""
    with pytest.raises(ProtectionError) as refused:
        await started(words)
    with pytest.raises(SystemExit):
        _fail(refused.value, words)
    lines = [line for line in capsys.readouterr().err.splitlines() if line.startswith("  ")]
    return [words[words.index("node") :] for words in map(shlex.split, lines)]


def line(*options):
    return ["node", "digits-linear", "--swarm", "shop", "--name", "anna", *LOCAL, *options]


async def test_after_an_open_run_one_offer_stays_open_and_the_other_closes(capsys):
    await started(line("--open"))
    staying, closing = await offers(line(), capsys)
    assert await started(staying) is None
    assert await started(closing) == await started(line()) is not None
    (opening,) = await offers(line("--open"), capsys)
    assert await started(opening) is None


async def test_the_offers_after_another_key_and_after_a_dispute(capsys):
    await typed("key", "new", "--out", "swarm.key")
    await started(line("--state-dir", "anna"))
    (changing,) = await offers(
        words := line("--state-dir", "anna", "--key-file", "swarm.key"), capsys
    )
    key = SwarmKey.load(Path("swarm.key"))
    assert await started(changing) == key.tag
    first, second = "a" * 32, "b" * 32
    out = {first: LockOut(name="anna", by=second), second: LockOut(name="boris", by=first)}
    files.save_node_ring(Path("anna"), Ring.of(key).changed(LATER, (), out), Origin())
    (settling,) = await offers(words, capsys)
    assert await started(settling) == LATER.tag


async def test_the_line_that_pair_prints_joins(devices):
    await devices.start("anna")
    said = (await asyncio.to_thread(CliRunner().invoke, pair, [])).stderr
    command = re.search("p2pfl (node .*)", said)[1].replace("TASK", "digits-linear")
    peer = re.search("add (--peer .*)", said)[1]
    assert await started([*f"{command} {peer}".split(), *LOCAL]) == KEY.tag


async def test_two_swarms_of_one_name_become_one_as_their_warnings_say(devices):
    here = {"swarm": f"shop-{new_code()}", "mdns": True, "interfaces": ["lo"]}
    await devices.start("anna", **here)
    await devices.lock_out("anna")
    others = {"found": {}, "boris": {"key": None}, "clara": {"key": None, "open": True}}
    for name, options in others.items():
        await devices.start(name, on=name, **here, **options)
        await come_true(lambda: "as a lost device does" in devices.warnings("anna"))
    await come_true(
        lambda: all("train apart" in devices.warnings(one) for one in ("boris", "clara"))
    )
    pairing = offered(devices.warnings("anna"), "pair")
    assert "`--join CODE` in place of --open" in devices.warnings("clara")
    for name in others:
        await devices.nodes[name].stop()
        await devices.start(name, on=name, join=await typed(*pairing), **here)
    await come_true(lambda: devices.sees("anna") == set(others))


@pytest.mark.extended
async def test_a_node_without_the_new_key_gets_in_as_its_warning_says(devices):
    await devices.meet("anna", "laptop", apart=True)
    at = "--at", devices.paths["anna"]
    said = await typed(*offered(await typed("deny", "laptop", *at), "lock-out"))
    await typed("allow", "laptop", *at)
    invitation = await typed(*offered(said, "invite"), devices.paths["anna"])
    assert codes.read_join(invitation).key == devices.ring("anna").key != KEY
    await devices.start("late", "anna", on="late")
    for name, why in ("laptop", "locked out"), ("late", "unlisted"):
        beginning = spreading._REFUSALS[why].partition(",")[0]
        await come_true(lambda name=name, beginning=beginning: beginning in devices.warnings(name))
        pairing = offered(warning := devices.warnings(name), "pair")
        await devices.nodes[name].stop()
        if "delete identity.json" in warning:
            (devices.paths[name] / "identity.json").unlink()
        await devices.start(name, "anna", on=name, join=await typed(*pairing, *at))
    await come_true(lambda: devices.sees("anna") == {"laptop", "late"})


async def test_a_state_directory_without_its_code_goes_on_as_the_refusal_says(devices):
    await devices.start("anna")
    code = await devices.code("anna")
    await (await devices.start("till", "anna", on="till", join=code)).stop()
    for file in (devices.folder / "till").rglob(".code-*"):  # as 0.18 has left a container
        file.unlink()
    with pytest.raises(ConfigError, match="was used already") as refused:
        await devices.start("till", "anna", on="till", join=code)
    option = re.search(r"give (--swarm \S+) in place of --join", str(refused.value))[1].split()
    words = ["node", "digits-linear", "--state-dir", str(devices.paths["till"]), *LOCAL]
    assert await started([*words, *option]) == KEY.tag


@pytest.mark.extended
async def test_a_damaged_ring_is_deleted_and_the_device_paired_again(devices):
    await devices.meet("anna", "boris", apart=True)
    await devices.nodes["boris"].stop()
    (file := devices.paths["boris"] / files.RING_FILE).write_text("{")
    with pytest.raises(StateError, match="delete it and pair") as refused:
        await devices.start("boris", on="boris")
    file.unlink()
    code = await typed(*offered(str(refused.value), "pair"), "--at", devices.paths["anna"])
    await devices.start("boris", "anna", on="boris", join=code)
    assert devices.ring("boris").key == KEY


@pytest.mark.parametrize("options", [{"open": True, "key": None}, {"fault_model": "byzantine"}])
async def test_a_swarm_that_refuses_a_lock_out_changes_its_key_as_it_says(devices, options):
    await devices.start("anna", **options)
    said = await asyncio.to_thread(refusal, "lock-out")
    await devices.nodes["anna"].stop()
    if "--closed in place of --open" in said:
        options |= {"open": False}
    else:
        await typed(*offered(said, "key new"), "--out", "new.key")
        options |= {"key": None, "key_file": "new.key", "change_protection": True}
    await devices.start("anna", **options)
    assert devices.ring("anna").key != KEY and codes.read_join(await typed("pair"))


def test_a_key_file_that_others_can_read_is_mended_as_the_refusal_says(tmp_path):
    (file := written(tmp_path / "my swarm.key", KEY.text)).chmod(0o644)
    with pytest.raises(ConfigError) as refused:
        SwarmKey.load(file)
    subprocess.check_call(shlex.split(re.search("`(chmod .*)`", str(refused.value))[1]))
    assert SwarmKey.load(file) == KEY


@pytest.mark.parametrize("is_done", [True, False])
async def test_a_lock_out_whose_node_stops_says_what_the_saved_ring_shows(
    devices, monkeypatch, is_done
):
    async def hang(self, *arguments, carry_out=LockingOut.carry_out):
        if is_done:
            await carry_out(self, *arguments)
        has_begun.set()
        await asyncio.Event().wait()

    def ask_until_stopped(request):
        state_files.make_file(request)
        asyncio.run_coroutine_threadsafe(stop(), loop).result()
        return False

    async def stop():
        await has_begun.wait()
        await devices.nodes["anna"].stop()

    has_begun, loop = asyncio.Event(), asyncio.get_running_loop()
    await devices.meet("anna", "laptop", apart=True)
    with monkeypatch.context() as faults:
        faults.setattr(LockingOut, "carry_out", hang)
        faults.setattr(state_files, "ask_node", ask_until_stopped)
        command = "lock-out", "laptop", "--at", devices.paths["anna"]
        said = await asyncio.to_thread(refusal, *command)
    await devices.start("anna", on="anna")
    if is_done:
        assert re.search(r"laptop \(\w+\) is locked out; but the node has stopped", said)
        assert "locked out" in await typed(*offered(said, "status"))
    else:
        assert "has stopped before it answered" in said
        assert "locked out: laptop" in await typed(*command)
