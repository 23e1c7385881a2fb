"""Resolving addresses and names to nodes."""

from __future__ import annotations

import pytest

from p2pfl.cli import resolve
from p2pfl.cli.resolve import address_of, discover
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.lan.discovery.mdns import keyed_name
from p2pfl.ports import PeerAnnouncement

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
    assert address_of(text, None) == address


@pytest.mark.parametrize("text", ["laptop", "http://10.0.0.1", "./state/laptop", "", "ftp://a:1"])
def test_an_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="HOST:PORT"):
        address_of(text, None)


def test_https_requires_a_key(credentials: Credentials) -> None:
    assert address_of("https://10.0.0.1:4000/", credentials) == "10.0.0.1:4000"
    hint = "in a swarm with a key; give its key: --key-file FILE, or in a strict swarm --cert FILE"
    with pytest.raises(ConfigError, match=hint):
        address_of("https://10.0.0.1:4000/", None)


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
        return [one.swarm for one in await discover((), key, swarm=swarm, name=name)]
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
        f"only nodes of swarms with a key were seen ({KEYED}); give its key: "
        f"--key-file FILE, or in "
        "a strict swarm --cert FILE --state-dir DIR"
    )
    expected = "no node of this swarm was seen, only nodes of 'kitchen'"
    assert await discovered(monkeypatch, ["kitchen"], swarm="garden") == expected
    assert str(await discovered(monkeypatch, ["kitchen"], credentials)).startswith(
        f"{expected}; `p2pfl"
    )
    assert "no node 'pi' was seen, but in kitchen" in await discovered(
        monkeypatch, ["kitchen"], name="pi"
    )
