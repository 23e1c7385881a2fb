"""Which interfaces are used, what is announced on them, and the order of a peer's addresses."""

from ipaddress import ip_interface

import ifaddr
import pytest

from p2pfl.errors import NetworkError
from p2pfl.lan.interfaces import (
    Interface,
    Verdict,
    announced_addresses,
    best_first,
    multicast_addresses,
    select,
    survey,
    usable,
    verdict,
)


def made(name: str, *addresses: str, index: int = 1, is_up: bool = True) -> Interface:
    parsed = tuple(ip_interface(address) for address in addresses)
    judged = verdict(name, parsed, () if is_up else {Verdict.DOWN})
    return Interface(name, index, parsed, judged, is_up)


LO = made("lo", "127.0.0.1/8", "::1/128")
ETH0 = made("eth0", "192.168.1.5/24", "fd00::5/64", "fe80::5%2/64", index=2)
DOCKER = made("docker0", "172.17.0.1/16", index=3)
WLAN = made("wlan0", "10.0.0.7/24", index=4, is_up=False)
DEVICE = (LO, ETH0, DOCKER, WLAN, made("tun0", "10.8.0.2/24", index=5))


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("eth0 enp3s0 wlan0 wlp2s0 en0 br0 bond0 Ethernet", Verdict.USED),
        ("docker0 br-4f2a99 veth12ab virbr0 cni0 flannel.1 tap0 bridge100", Verdict.VIRTUAL),
        ("tun0 wg0 tailscale0 utun3 ppp0 ztabcdef12", Verdict.TUNNEL),
        ("lo", Verdict.LOOPBACK),
    ],
)
def test_the_name_of_an_interface_decides_its_kind(names: str, expected: Verdict) -> None:
    for name in names.split():
        assert verdict(name, [ip_interface("10.0.0.5/24")]) is expected


@pytest.mark.parametrize(
    ("addresses", "kernel", "expected"),
    [
        (["10.0.0.5/24"], {Verdict.DOWN}, Verdict.DOWN),
        ([], (), Verdict.NO_ADDRESS),
        (["169.254.3.4/16", "fe80::1/64"], (), Verdict.LINK_LOCAL),
        (["fe80::1/64", "fd00::1/64"], (), Verdict.USED),
        (["127.0.0.1/8"], (), Verdict.LOOPBACK),
        (["10.0.0.5/24"], {Verdict.TUNNEL}, Verdict.TUNNEL),
        (["10.0.0.5/24"], {Verdict.VIRTUAL, Verdict.DOWN}, Verdict.VIRTUAL),
    ],
)
def test_addresses_and_kernel_flags_decide_for_an_unknown_name(
    addresses: list[str], kernel: set[Verdict], expected: Verdict
) -> None:
    assert verdict("x0", [ip_interface(a) for a in addresses], kernel) is expected


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ([], ["eth0"]),
        (["docker0", "lo"], ["lo", "docker0"]),
        (["172.17.0.1"], ["docker0"]),
        (["FD00:0::5"], ["eth0"]),
    ],
)
def test_the_lan_is_used_or_exactly_what_is_wanted(wanted: list[str], expected: list[str]) -> None:
    assert [interface.name for interface in usable(select(DEVICE, wanted))] == expected


def test_a_wanted_address_leaves_the_others_of_its_interface_out() -> None:
    (interface,) = usable(select(DEVICE, ["192.168.1.5"]))
    assert [str(address.ip) for address in interface.addresses] == ["192.168.1.5"]
    (whole,) = usable(select(DEVICE, ["192.168.1.5", "eth0"]))
    assert len(whole.addresses) == 3


@pytest.mark.parametrize("wanted", ["eth9", "10.9.9.9", "", "ETH0"])
def test_an_unknown_interface_is_an_error_that_names_the_known_ones(wanted: str) -> None:
    with pytest.raises(NetworkError, match=rf"unknown interface '{wanted}'.*eth0 \(192\.168\.1\.5"):
        select(DEVICE, [wanted], needs_all=False)
    assert usable(select(DEVICE, [wanted, "lo"], needs_all=False))[0].name == "lo"


def test_without_a_usable_interface_the_error_gives_reasons_and_the_fix() -> None:
    with pytest.raises(NetworkError, match=r"wlan0 \(down\); connect wlan0 to a network"):
        usable(select(DEVICE, ["wlan0"]))
    with pytest.raises(NetworkError) as caught:
        usable((LO, DOCKER))
    assert "lo (loopback), docker0 (docker, bridge or virtual)" in str(caught.value)
    assert "--interface lo for nodes on this device only" in str(caught.value)


def test_multicast_uses_one_address_of_each_family() -> None:
    assert multicast_addresses(ETH0) == ["192.168.1.5", "fd00::5"]
    assert multicast_addresses(LO) == ["127.0.0.1"]
    assert multicast_addresses(made("eth0", "fe80::1%2/64")) == ["fe80::1"]


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("::", ["192.168.1.5", "fd00::5"]),
        ("0.0.0.0", ["192.168.1.5"]),
        ("fd00::5", ["fd00::5"]),
        ("127.0.0.1", []),
    ],
)
def test_what_is_announced_follows_from_where_the_node_serves(
    host: str, expected: list[str]
) -> None:
    assert announced_addresses([ETH0], host) == expected
    assert announced_addresses([made("eth0", "169.254.1.2/16")], "0.0.0.0") == ["169.254.1.2"]


HASSIO, NAT = made("hassio", "172.30.32.1/23"), made("enp0s3", "10.0.2.15/24")


@pytest.mark.parametrize(
    ("used", "given", "expected"),
    [
        (
            [ETH0],
            ["10.1.1.1", "2001:db8::1", "192.168.1.9", "fd00::9", "fe80::9%2"],
            ["192.168.1.9", "fd00::9", "10.1.1.1", "2001:db8::1", "fe80::9%2"],
        ),
        (
            [ETH0, HASSIO, NAT],
            ["10.0.2.15", "172.30.32.1", "172.30.32.9", "192.168.1.9"],
            ["172.30.32.9", "192.168.1.9", "10.0.2.15", "172.30.32.1"],
        ),
        ([ETH0], ["127.0.0.1", "192.168.1.9", "fe80::9"], ["192.168.1.9"]),
        ([ETH0], ["127.0.0.1"], []),
        ([LO], ["127.0.0.1"], ["127.0.0.1"]),
        ([ETH0], ["224.0.0.251", "0.0.0.0", "::", "ff02::1"], []),
    ],
    ids=["our network", "ours last", "a link", "a stranger's loopback", "loopback", "no host"],
)
def test_a_peers_address_that_works_from_here_comes_first(
    used: list[Interface], given: list[str], expected: list[str]
) -> None:
    assert best_first(given, used) == best_first(reversed(given), used) == expected


def test_this_device_has_a_loopback_that_is_skipped_unless_wanted() -> None:
    (loopback,) = (i for i in survey() if any(str(a.ip) == "127.0.0.1" for a in i.addresses))
    assert loopback.verdict is Verdict.LOOPBACK
    (chosen,) = usable(survey(["127.0.0.1"]))
    assert chosen.name == loopback.name


def test_lo_is_the_loopback_interface_whatever_the_system_calls_it() -> None:
    mac = (made("lo0", "127.0.0.1/8"), made("en0", "192.168.1.5/24", index=2))
    assert [interface.name for interface in usable(select(mac, ["lo"]))] == ["lo0"]


ON_WINDOWS = {
    "WLAN": ("Realtek 8822CE Wireless LAN", Verdict.USED),
    "Ethernet": ("Microsoft Hyper-V Network Adapter", Verdict.USED),  # inside a virtual machine
    "Ethernet 2": ("Mellanox ConnectX-4 Virtual Ethernet Adapter", Verdict.USED),
    "Ethernet 3": ("VirtualBox Host-Only Ethernet Adapter", Verdict.VIRTUAL),
    "vEthernet (Default Switch)": ("Hyper-V Virtual Ethernet Adapter #2", Verdict.VIRTUAL),
    "Ethernet 4": ("Cisco AnyConnect Virtual Miniport Adapter", Verdict.TUNNEL),
    "LAN-Verbindung": ("TAP-Windows Adapter V9", Verdict.TUNNEL),
    "office": ("WireGuard Tunnel", Verdict.TUNNEL),
    "Clinic": ("Clinic", Verdict.TUNNEL),
}


@pytest.fixture
def _windows(monkeypatch):
    adapters = [
        ifaddr.Adapter(
            f"{{{at}}}", driver, [ifaddr.IP(f"10.0.{at}.1", 32 if name == driver else 24, name)], at
        )
        for at, (name, (driver, _)) in enumerate(ON_WINDOWS.items())
    ]
    monkeypatch.setattr(ifaddr, "get_adapters", lambda **_: adapters)
    monkeypatch.setattr("p2pfl.lan.interfaces._can_bind", lambda _: True)


@pytest.mark.usefixtures("_windows")
def test_on_windows_the_driver_decides_the_kind():
    assert {one.name: (one.driver, one.verdict) for one in survey()} == ON_WINDOWS


@pytest.mark.usefixtures("_windows")
@pytest.mark.parametrize("wanted", ["office", "OFFICE", "WireGuard Tunnel"])
def test_on_windows_an_interface_is_chosen_by_its_name_or_its_driver(wanted):
    assert [one.name for one in usable(survey([wanted]))] == ["office"]
