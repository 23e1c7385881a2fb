"""Selection of the network interfaces that a node uses.

Container and VM interfaces are unreachable from other devices, and VPNs lead outside the LAN, so
both are skipped unless selected by name or address.

Every interface gets a verdict, which `p2pfl doctor` prints. An address counts only once a socket
can bind to it; a new IPv6 address cannot be bound during duplicate address detection.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_network,
)
from pathlib import Path

import ifaddr

from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.addresses import parse

type Address = IPv4Interface | IPv6Interface
type Network = IPv4Network | IPv6Network

_ALWAYS_LOCAL = tuple(map(ip_network, ("127.0.0.0/8", "::1/128", "169.254.0.0/16", "fe80::/10")))
_LOOPBACK_NAME = re.compile(r"lo0?|(software )?loopback (pseudo-)?interface 1", re.IGNORECASE)
"""On Linux, macOS and Windows."""
_SYSFS = Path("/sys/class/net")
_UP, _POINT_TO_POINT, _TAP = 0x1, 0x10, 0x2


class Verdict(StrEnum):
    """Whether an interface is used; other values complete the sentence "skipped: ..."."""

    USED = "used"
    NOT_CHOSEN = "not among the chosen interfaces"
    LOOPBACK = "loopback"
    VIRTUAL = "docker, bridge or virtual"
    TUNNEL = "VPN or tunnel"
    DOWN = "down"
    NO_ADDRESS = "no address"
    LINK_LOCAL = "link-local address only"

    @property
    def may_change(self) -> bool:
        """Whether the interface becomes usable once it is connected to a network."""
        return self in (Verdict.DOWN, Verdict.NO_ADDRESS, Verdict.LINK_LOCAL)


_PREFIXES = {
    Verdict.VIRTUAL: (
        *("docker", "br-", "veth", "virbr", "vnet", "cni", "flannel", "podman", "tap", "cali"),
        *("cilium", "kube", "weave", "lxc", "lxdbr", "incusbr", "dummy", "ifb", "vmnet"),
        *("vboxnet", "vEthernet", "awdl", "llw", "anpi", *(f"bridge{n}" for n in range(10))),
    ),
    Verdict.TUNNEL: (
        *("tun", "utun", "wg", "tailscale", "ppp", "zt", "ipsec", "sit", "gre", "ip6tnl"),
        *("nordlynx", "proton", "nebula", *(f"wt{n}" for n in range(10))),
    ),
}
"""Name patterns on Linux, macOS and Windows; `br0` is omitted, as servers use it for the LAN."""

_DRIVERS = {
    Verdict.VIRTUAL: (
        *("hyper-v virtual", "virtualbox", "vmware virtual", "wi-fi direct", "hosted network"),
        "loopback",
    ),
    Verdict.TUNNEL: (
        *("vpn", "tunnel", "wireguard", "wintun", "tap-", "tailscale", "zerotier", "hamachi"),
        *("anyconnect", "cisco secure", "pangp", "fortinet", "juniper", "sonicwall", "zscaler"),
        *("check point", "citrix virtual", "sophos", "nordlynx", "wan miniport", "isatap"),
    ),
}
"""Parts of drivers' descriptions on Windows, where a VPN may be named "Ethernet 3". "Virtual" alone
would also match the only adapter of a virtual machine."""


@dataclass(frozen=True, slots=True)
class Interface:
    """One network interface.

    Attributes:
        name: as the system shows it.
        index: the system's number for it, 0 where it has none.
        addresses: those that can be bound, each with its network, in the system's order.
        verdict: used, or why not.
        is_up: switched on, and its cable or radio has a link.
        driver: its description on Windows; empty elsewhere.
    """

    name: str
    index: int
    addresses: tuple[Address, ...]
    verdict: Verdict
    is_up: bool = True
    driver: str = ""

    def __str__(self) -> str:
        """As `eth0 (192.168.1.5, fd00::5)`."""
        return f"{self.name} ({', '.join(str(a.ip) for a in self.addresses) or 'no address'})"


def verdict(name: str, addresses: Sequence[Address], kernel: Collection[Verdict] = ()) -> Verdict:
    """Classify an interface for the default selection: first by kind, then by state.

    Args:
        name: as the system shows it.
        addresses: those that can be bound.
        kernel: which of VIRTUAL, TUNNEL and DOWN the kernel reports.
    """
    if name == "lo" or any(address.is_loopback for address in addresses):
        return Verdict.LOOPBACK
    for kind, prefixes in _PREFIXES.items():
        if kind in kernel or name.startswith(prefixes):
            return kind
    if Verdict.DOWN in kernel:
        return Verdict.DOWN
    if not addresses:
        return Verdict.NO_ADDRESS
    is_alone = all(address.is_link_local for address in addresses)
    return Verdict.LINK_LOCAL if is_alone else Verdict.USED


def select(
    found: Sequence[Interface], wanted: Sequence[str], *, needs_all: bool = True
) -> tuple[Interface, ...]:
    """Override the verdicts: exactly the wanted names and addresses are used, if they can be.

    Args:
        found: all interfaces with their own verdicts.
        wanted: interface names or addresses; empty leaves the verdicts as they are. An interface
            that is wanted by address only keeps just the wanted addresses. `lo` is the loopback
            interface, whatever the system calls it. On Windows, case does not matter, and a
            driver stands for its interface.
        needs_all: if False, one existing entry of `wanted` is enough.

    Raises:
        NetworkError: a wanted one does not exist; the text names those that do.
    """
    if not wanted:
        return tuple(found)
    wanted = [_name_of(want, found) for want in wanted]
    normalised = {want: _normalise(want) for want in wanted}
    chosen, matched = [], set()
    for interface in found:
        ips = {str(address.ip) for address in interface.addresses}
        matched |= {want for want, ip in normalised.items() if want == interface.name or ip in ips}
        kept = interface.addresses
        if interface.name not in wanted:
            kept = tuple(address for address in kept if str(address.ip) in normalised.values())
        if not kept and interface.name not in wanted:
            chosen.append(replace(interface, verdict=Verdict.NOT_CHOSEN))
            continue
        now = Verdict.USED if kept else Verdict.NO_ADDRESS
        now = now if interface.is_up else Verdict.DOWN
        chosen.append(replace(interface, addresses=kept, verdict=now))
    missing = [want for want in wanted if want not in matched]
    if missing and (needs_all or not matched):
        known = ", ".join(str(interface) for interface in found) or "none"
        raise NetworkError(f"unknown interface '{missing[0]}', known: {known}")
    return tuple(chosen)


def _name_of(want: str, found: Iterable[Interface]) -> str:
    for one in found:
        if want == "lo" and one.verdict is Verdict.LOOPBACK:
            return one.name
        if one.driver and want.casefold() in (one.name.casefold(), one.driver.casefold()):
            return one.name
    return want


def usable(found: Iterable[Interface]) -> tuple[Interface, ...]:
    """Keep the interfaces that are used.

    Raises:
        NetworkError: there is none; the text says why each was skipped, and the fix.
    """
    found = tuple(found)
    used = tuple(interface for interface in found if interface.verdict is Verdict.USED)
    if used:
        return used
    skipped = [i for i in found if i.verdict is not Verdict.NOT_CHOSEN] or found
    reasons = ", ".join(f"{interface.name} ({interface.verdict})" for interface in skipped)
    waiting = [interface.name for interface in skipped if interface.verdict.may_change]
    fix = f"connect {' or '.join(waiting)} to a network, or use " if waiting else "use "
    for cable in [one for one in skipped if one.verdict is Verdict.LINK_LOCAL][:1]:
        from p2pfl.support import shell

        fix += f"--interface {shell.quote(cable.name)} for a direct cable, "
    raise NetworkError(
        f"no interface is usable: {reasons or 'this device has none'}; {fix}"
        "--interface lo for nodes on this device only, or --interface NAME for a skipped one"
    )


def survey(wanted: Sequence[str] = (), *, needs_all: bool = True) -> tuple[Interface, ...]:
    """List the current interfaces of this device with their verdicts.

    Args:
        wanted: names or addresses from `--interface`; empty selects the defaults.
        needs_all: see `select`.

    Raises:
        NetworkError: a wanted interface does not exist, or interfaces cannot be listed.
    """
    gathered: dict[tuple[str, str], tuple[int, list[Address]]] = {}
    try:
        adapters = list(ifaddr.get_adapters(include_unconfigured=True))
    except OSError as error:
        raise NetworkError(f"the system does not list its network interfaces: {error}") from error
    for adapter in adapters:
        index, addresses = gathered.setdefault(_name_and_driver(adapter), (adapter.index or 0, []))
        addresses += [address for ip in adapter.ips if _can_bind(address := _address(ip, index))]
    found = []
    for (name, driver), (index, addresses) in sorted(gathered.items(), key=lambda item: item[1][0]):
        bindable = tuple(addresses)
        kernel = _driver_verdicts(name, driver, bindable) if driver else _kernel_verdicts(name)
        result = verdict(name, bindable, kernel)
        found.append(Interface(name, index, bindable, result, Verdict.DOWN not in kernel, driver))
    return select(found, wanted, needs_all=needs_all)


def loopback_host(wanted: Sequence[str]) -> str:
    """The address to listen on if `--interface` names nothing but loopback; otherwise empty."""
    hosts = []
    for want in wanted:
        try:
            hosts.append(ip_address("127.0.0.1" if _LOOPBACK_NAME.fullmatch(want) else want))
        except ValueError:
            return ""
    if not (hosts and all(host.is_loopback for host in hosts)):
        return ""
    return str(min(hosts, key=lambda host: host.version))


def present(wanted: Sequence[str] = ()) -> tuple[Interface, ...]:
    """List the interfaces as `survey` does; there are none while that fails."""
    try:
        return survey(wanted, needs_all=False)
    except NetworkError:
        return ()


def local_networks() -> list[Network]:
    """The networks that are reached without a router, on any interface."""
    subnets = [address.network for interface in present() for address in interface.addresses]
    return [*_ALWAYS_LOCAL, *subnets]


def link_to(ip: IPv4Address | IPv6Address, found: Iterable[Interface]) -> Interface | None:
    """The interface whose network has this address, a used one if possible; None if none has."""
    zone = ip.scope_id if isinstance(ip, IPv6Address) else None
    links = [one for one in found if zone in (None, one.name, str(one.index))]
    links = [one for one in links if any(ip in address.network for address in one.addresses)]
    return min(links, key=lambda one: one.verdict is not Verdict.USED, default=None)


def within_choice(addresses: Iterable[str], found: Sequence[Interface]) -> list[str]:
    """Leave out those of a peer's addresses that `--interface` rules out.

    Of a peer that is on a network which was not chosen, only addresses on a chosen one remain.
    """
    own = {str(address.ip) for interface in found for address in interface.addresses}
    links = {text: link_to(ip_address(text), found) for text in addresses}
    verdicts = {text: link.verdict for text, link in links.items() if link}
    if any(one is Verdict.NOT_CHOSEN and text not in own for text, one in verdicts.items()):
        return [text for text, one in verdicts.items() if one is Verdict.USED]
    return list(links)


def source_address(address: str) -> str:
    """The IP address from which this device reaches `IP:port`, or empty; nothing is sent."""
    try:
        (family, *_, target), *_ = socket.getaddrinfo(*parse(address), flags=socket.AI_NUMERICHOST)
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(target)
            return _normalise(probe.getsockname()[0])
    except OSError, ConfigError:
        return ""


def multicast_addresses(interface: Interface) -> list[str]:
    """The source addresses for mDNS: at most one per address family.

    IPv6 multicast does not work on loopback, and a routable address comes before a link-local one
    because it is what peers will connect to.
    """
    ipv4 = [str(a.ip) for a in interface.addresses if a.version == 4]
    ipv6 = [a for a in interface.addresses if a.version == 6 and not a.is_loopback]
    ipv6.sort(key=lambda address: address.is_link_local)
    return [*ipv4[:1], *[str(address.ip) for address in ipv6[:1]]]


def scoped(address: Address) -> str:
    """Format an address, including the zone of a link-local one (`fe80::1%2`)."""
    scope = address.scope_id if isinstance(address, IPv6Interface) else None
    return f"{address.ip}%{scope}" if scope else str(address.ip)


def announced_addresses(used: Iterable[Interface], host: str) -> list[str]:
    """The addresses at which a node that serves on `host` is reached through these interfaces.

    A link-local address is announced only by an interface that has no other.
    """
    given: list[str] = []
    for interface in used:
        routable = [a for a in interface.addresses if not a.is_link_local]
        given += [str(address.ip) for address in routable or interface.addresses]
    if host == "0.0.0.0":  # noqa: S104 (compared, not bound)
        return [ip for ip in given if ":" not in ip]
    return [ip for ip in given if host in ("", "::", ip)]


def best_first(addresses: Iterable[str], used: Sequence[Interface]) -> list[str]:
    """Order a peer's addresses by how likely they are to work from here.

    Local subnets come first, then IPv4 before IPv6. Addresses that this device also has come last,
    since bridges and VMs often use the same one everywhere. Loopback is kept only if that interface
    is in use and there is no alternative, link-local IPv6 only with a zone, and multicast or
    unspecified addresses never.
    """
    ours = {address.ip for interface in used for address in interface.addresses}
    networks = [address.network for interface in used for address in interface.addresses]
    parsed = [ip_address(text) for text in dict.fromkeys(addresses)]
    kept = [a for a in parsed if not (a.is_multicast or a.is_unspecified)]
    kept = [a for a in kept if isinstance(a, IPv4Address) or a.scope_id or not a.is_link_local]
    is_alone = any(network.is_loopback for network in networks)
    kept = [a for a in kept if not a.is_loopback] or (kept if is_alone else [])

    def rank(address: IPv4Address | IPv6Address) -> tuple[bool, bool, bool, int, int]:
        is_near = any(address in network for network in networks)
        is_ours = address in ours
        return is_ours, address.is_link_local, not is_near, address.version, int(address)

    return [str(address) for address in sorted(kept, key=rank)]


def _can_bind(address: Address) -> bool:
    """Whether a socket can be bound to this address now."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    try:
        # No DNS lookup: this only converts the zone to the index that bind needs.
        info = socket.getaddrinfo(
            scoped(address), 0, family, socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST
        )
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind(info[0][4])
    except OSError:
        return False
    return True


def _name_and_driver(adapter: ifaddr.Adapter) -> tuple[str, str]:
    """Windows knows an adapter by a GUID, and only its addresses carry the name that users see."""
    if adapter.name == adapter.nice_name:
        return adapter.name.split(":", 1)[0], ""  # the alias `eth0:1` is another address of `eth0`
    return next((ip.nice_name for ip in adapter.ips), adapter.nice_name), adapter.nice_name


def _driver_verdicts(name: str, driver: str, addresses: Sequence[Address]) -> set[Verdict]:
    """Tell an interface's kind on Windows, whose built-in VPNs name no driver and no subnet."""
    if name == driver and any(address.network.num_addresses == 1 for address in addresses):
        return {Verdict.TUNNEL}
    return {kind for kind, parts in _DRIVERS.items() if any(p in driver.lower() for p in parts)}


def _kernel_verdicts(name: str) -> set[Verdict]:
    """Read an interface's kind and state from Linux's sysfs; empty on other systems."""

    def read(item: str) -> str:
        try:
            return (_SYSFS / name / item).read_text().strip()
        except OSError, ValueError:
            return ""

    flags, tunnel = int(read("flags") or "1", 16), int(read("tun_flags") or "0", 16)
    is_dead = read("operstate") in ("down", "lowerlayerdown", "notpresent")
    is_tunnel = flags & _POINT_TO_POINT or "DEVTYPE=wireguard" in read("uevent")
    reported = {Verdict.DOWN: is_dead or not flags & _UP, Verdict.TUNNEL: is_tunnel}
    return {
        kind for kind, applies in {**reported, Verdict.VIRTUAL: tunnel & _TAP}.items() if applies
    }


def _address(ip: ifaddr.IP, index: int) -> Address:
    if not isinstance(ip.ip, tuple):
        return IPv4Interface(f"{ip.ip}/{ip.network_prefix}")
    text, _, scope = ip.ip
    text = text.split("%", 1)[0]
    # Only link-local addresses need a zone.
    is_scoped = ip_address(text).is_link_local and (scope or index)
    return IPv6Interface(f"{text}{f'%{scope or index}' if is_scoped else ''}/{ip.network_prefix}")


def _normalise(text: str) -> str:
    """Normalise an IP address; return any other text unchanged."""
    try:
        return str(ip_address(text.split("%", 1)[0]))
    except ValueError:
        return text
