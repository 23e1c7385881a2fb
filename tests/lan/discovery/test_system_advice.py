"""The doctor's fixes are those of the system that it runs on."""

from types import SimpleNamespace

import pytest

from p2pfl.lan.discovery import system_advice
from p2pfl.lan.discovery.diagnostics import _finding


@pytest.mark.parametrize(
    ("platform", "for_port", "for_mdns"),
    [
        ("linux", "sudo ufw allow 4000/tcp", "sudo ufw allow 5353/udp"),
        ("win32", "protocol=TCP localport=4000", "protocol=UDP localport=5353"),
        ("darwin", "Network > Firewall", "Local Network"),
    ],
)
def test_each_system_is_told_of_its_own_firewall(monkeypatch, platform, for_port, for_mdns):
    monkeypatch.setattr(system_advice, "sys", SimpleNamespace(platform=platform, executable="py"))
    barred = _finding("barred", who="anna", port=4000).fix
    unheard = _finding("unheard", name="en0", source="192.0.2.1").fix
    assert for_port in barred
    assert for_mdns in unheard
    assert ("ufw" in barred + unheard) == (platform == "linux")
    assert ("Local Network" in _finding("nobody", seconds=3).fix) == (platform == "darwin")
