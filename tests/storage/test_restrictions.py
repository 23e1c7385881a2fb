"""A restart does not forget whom a node denied, where it listened, or its limits."""

import json

import pytest

from p2pfl.cli.node import load_config, node
from p2pfl.errors import ProtectionError
from p2pfl.lan.credentials.invitation import Access
from p2pfl.storage.protection import PROTECTION, protect

CLARA, DORA = "c" * 32, "d" * 32
NOT_OF_THE_CONFIG = {"config_file", "settings", "network", "allow_code", "quiet", "verbose"}


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "clara.txt").write_text(CLARA)
    (tmp_path / "dora.txt").write_text(DORA)

    def start(*words):
        given = node.make_context("node", ["task", *words]).params
        options = {name: given[name] for name in given.keys() - NOT_OF_THE_CONFIG - {"key", "join"}}
        protect(tmp_path, load_config(None, given["settings"], options), Access(), None)

    return start


@pytest.mark.parametrize(
    "options",
    [
        "--deny clara --deny dora",
        "--deny-list clara.txt",
        "--bind 127.0.0.1",
        "--interface lo --interface eth0",
        "--data-plan 2GB/month",
        "--rate 1MB",
        "--quiet-hours 22:00-07:00 --only-on-ac --only-when-load-below 0.5",
    ],
)
def test_a_forgotten_restriction_is_refused_with_the_options_that_keep_it(start, tmp_path, options):
    start(*options.split())
    stored = (tmp_path / PROTECTION).read_text()
    with pytest.raises(ProtectionError) as refused:
        start()
    start(*refused.value.options)
    assert (tmp_path / PROTECTION).read_text() == stored
    start("--change-protection")
    start()


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("--rate 1MB", "--rate 0"),
        ("--data-plan 1GB/day", "--data-plan 2GB/day"),
        ("--interface lo", "--interface eth0"),
        ("--bind 0.0.0.0", ""),
        (f"--deny {CLARA}", "--deny-list clara.txt"),
    ],
)
def test_another_value_is_a_choice(start, tmp_path, first, second):
    start(*first.split())
    start(*second.split())
    assert json.loads((tmp_path / PROTECTION).read_text())["changes"] == []


def test_other_denials_do_not_replace_the_earlier_ones(start):
    start("--deny", "anna", "--deny-list", "clara.txt")
    with pytest.raises(ProtectionError) as refused:
        start("--deny", "boris", "--deny-list", "dora.txt")
    assert refused.value.options == ("--deny", "anna", "--deny", CLARA)


def test_a_line_that_is_taken_out_of_the_list_lifts_its_ban(start, tmp_path):
    start("--deny-list", "clara.txt")
    (tmp_path / "clara.txt").write_text("")
    start("--deny-list", "clara.txt")
    assert json.loads((tmp_path / PROTECTION).read_text())["changes"] == []


def test_a_garbled_key_does_not_drop_a_list(start, tmp_path):
    start("--deny-list", "clara.txt")
    file = tmp_path / PROTECTION
    file.write_text(file.read_text().replace('"deny_list"', '"deny_lisu"'))
    with pytest.raises(ProtectionError, match="had the deny list"):
        start()
