from __future__ import annotations

import pytest

from p2pfl.lan.transport.browsers import is_own_host, refusal

OWN = (
    *("127.0.0.1", "127.0.0.1:4000", "192.168.1.7:4000", "[::1]:4000", "[fd00::7]", "::1"),
    *("[fe80::1%eth0]:4000", "localhost", "LOCALHOST:4000", "localhost.", "laptop.local:4000"),
    *("laptop:4000", "x.localhost:4000", "Laptop.Local.", "NAS.example.org:4000"),
)
FOREIGN = (
    *("", "evil.com", "evil.com:4000", "127.0.0.1.evil.com", "localhost.evil.com", "local"),
    *("evil.com:localhost", "192.168.1.7.nip.io:4000", "[evil.com]:4000", "xlocalhost"),
    *("example.org", "x.nas.example.org", "127.0.0.1@evil.com", "evil.com%127.0.0.1", "\udcff"),
    *("notlocal", "evil.local", "laptop.evil.com", "evil.com#.localhost.com", "0x7f000001"),
    *("2130706433", "[", "]", ":", "::::"),
)


def test_only_this_devices_addresses_and_names_are_its_own() -> None:
    ours = ("nas.example.org", "laptop", "laptop.local")
    assert [host for host in (*OWN, *FOREIGN) if is_own_host(host, ours)] == list(OWN)


def test_the_short_host_name_is_accepted_whatever_the_domain(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("Laptop1", "laptop1.lan", "laptop1.local"):
        monkeypatch.setattr("socket.gethostname", lambda name=name: name)
        for host in ("laptop1:4000", "LAPTOP1.local:4000", name):
            assert refusal({"Host": host}, ()) is None
        assert refusal({"Host": "laptop2:4000"}, ()) is not None
