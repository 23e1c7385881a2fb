"""Which of this device's network interfaces a node uses, and why not the others.

Two devices meet on the network that a person would call "the LAN". Addresses of containers and
virtual machines lead nowhere for anybody else, those of a VPN lead to somebody else, so both are
skipped unless they are asked for by name or address.

Rule of the file: every interface gets a verdict, none is dropped silently; `p2pfl doctor` prints
them all. An address counts once a socket can be bound to it (a fresh IPv6 address cannot, while
the kernel still looks for duplicates on the link).
"""

from __future__ import annotations

import fnmatch
import socket
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface, ip_address
from pathlib import Path
from typing import TypeAlias

import ifaddr

from p2pfl.errors import NetworkError

Address: TypeAlias = IPv4Interface | IPv6Interface

_SYSFS = Path("/sys/class/net")
_UP, _POINT_TO_POINT, _TAP = 0x1, 0x10, 0x2


class Verdict(StrEnum):
    """What becomes of an interface; the value completes the sentence "skipped: ..."."""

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
        """True if the interface becomes usable by itself once its network comes."""
        return self in (Verdict.DOWN, Verdict.NO_ADDRESS, Verdict.LINK_LOCAL)


_NAMES = {
    Verdict.VIRTUAL: (
        *("docker*", "br-*", "veth*", "virbr*", "vnet*", "cni*", "flannel*", "podman*", "tap*"),
        *("cali*", "cilium*", "kube*", "weave*", "lxc*", "lxdbr*", "incusbr*", "dummy*", "ifb*"),
        *("vmnet*", "vboxnet*", "vEthernet*", "bridge[0-9]*", "awdl*", "llw*", "anpi*"),
    ),
    Verdict.TUNNEL: (
        *("tun*", "utun*", "wg*", "tailscale*", "ppp*", "zt*", "ipsec*", "sit*", "gre*"),
        *("ip6tnl*", "nordlynx*", "proton*", "wt[0-9]*", "nebula*"),
    ),
}
"""Names as Linux, macOS and Windows give them; a plain `br0` is not here, since it is a server's
own way to its LAN."""


@dataclass(frozen=True, slots=True)
class Interface:
    """One network interface.

    Attributes:
        name: as the system shows it.
        index: the system's number for it, 0 where it has none.
        addresses: those that can be bound, each with its network, in the system's order.
        verdict: used, or why not.
        is_up: switched on, and its cable or radio has a link.
    """

    name: str
    index: int
    addresses: tuple[Address, ...]
    verdict: Verdict
    is_up: bool = True

    def __str__(self) -> str:
        """As `eth0 (192.168.1.5, fd00::5)`."""
        return f"{self.name} ({', '.join(str(a.ip) for a in self.addresses) or 'no address'})"


def verdict(name: str, addresses: Sequence[Address], kernel: Collection[Verdict] = ()) -> Verdict:
    """Judge an interface nobody asked for: kind first, then whether it works now.

    Args:
        name: as the system shows it.
        addresses: those that can be bound.
        kernel: what the kernel says of it: VIRTUAL, TUNNEL, DOWN.
    """
    if name == "lo" or any(address.is_loopback for address in addresses):
        return Verdict.LOOPBACK
    for kind, patterns in _NAMES.items():
        if kind in kernel or any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns):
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
            that is wanted by address only keeps just the wanted addresses.
        needs_all: False makes do with those of the wanted that exist, if any does.

    Raises:
        NetworkError: a wanted one does not exist; the text names those that do.
    """
    if not wanted:
        return tuple(found)
    asked = {want: _normal(want) for want in wanted}
    chosen, met = [], set()
    for interface in found:
        ips = {str(address.ip) for address in interface.addresses}
        met |= {want for want, ip in asked.items() if want == interface.name or ip in ips}
        kept = interface.addresses
        if interface.name not in wanted:
            kept = tuple(address for address in kept if str(address.ip) in asked.values())
        if not kept and interface.name not in wanted:
            chosen.append(replace(interface, verdict=Verdict.NOT_CHOSEN))
            continue
        now = Verdict.USED if kept else Verdict.NO_ADDRESS
        now = now if interface.is_up else Verdict.DOWN
        chosen.append(replace(interface, addresses=kept, verdict=now))
    missing = [want for want in wanted if want not in met]
    if missing and (needs_all or not met):
        known = ", ".join(str(interface) for interface in found) or "none"
        raise NetworkError(f"unknown interface '{missing[0]}', known: {known}")
    return tuple(chosen)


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
    raise NetworkError(
        f"no interface is usable: {reasons or 'this device has none'}; {fix}"
        "--interface lo for nodes on this device only, or --interface NAME for a skipped one"
    )


def survey(wanted: Sequence[str] = (), *, needs_all: bool = True) -> tuple[Interface, ...]:
    """Look at all interfaces of this device as they are now, each with its verdict.

    Args:
        wanted: what `--interface` says: names or addresses, empty for the default choice.
        needs_all: see `select`.

    Raises:
        NetworkError: a wanted one does not exist, or the system does not tell.
    """
    gathered: dict[str, tuple[int, list[Address]]] = {}
    try:
        adapters = list(ifaddr.get_adapters(include_unconfigured=True))
    except OSError as error:
        raise NetworkError(f"the system does not list its network interfaces: {error}") from error
    for adapter in adapters:
        # An alias such as `eth0:1` is another address of `eth0`.
        name = adapter.nice_name.split(":", 1)[0]
        index, addresses = gathered.setdefault(name, (adapter.index or 0, []))
        addresses += [address for ip in adapter.ips if _can_bind(address := _address(ip, index))]
    found = []
    for name, (index, addresses) in sorted(gathered.items(), key=lambda item: item[1][0]):
        kernel, its = _kernel_says(name), tuple(addresses)
        judged = verdict(name, its, kernel)
        found.append(Interface(name, index, its, judged, Verdict.DOWN not in kernel))
    return select(found, wanted, needs_all=needs_all)


def multicast_addresses(interface: Interface) -> list[str]:
    """The addresses to speak mDNS from: at most one of each family.

    IPv6 multicast does not work on loopback, and a routable address comes before a link-local one
    because it is what peers will connect to.
    """
    four = [str(a.ip) for a in interface.addresses if a.version == 4]
    six = [a for a in interface.addresses if a.version == 6 and not a.is_loopback]
    six.sort(key=lambda address: address.is_link_local)
    return [*four[:1], *[str(address.ip) for address in six[:1]]]


def scoped(address: Address) -> str:
    """The address as text, with its link where it means nothing without (`fe80::1%2`)."""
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

    On one of our networks before elsewhere, then IPv4 before IPv6. One that this device has too
    comes last: virtual machines and bridges often have the same on every device. A loopback address
    is kept only if loopback is used (whoever announces it elsewhere would have us ask ourselves)
    and there is no other, a link-local IPv6 one only if its link is known, and what is no host's
    address never.
    """
    ours = {address.ip for interface in used for address in interface.addresses}
    networks = [address.network for interface in used for address in interface.addresses]
    parsed = [ip_address(text) for text in dict.fromkeys(addresses)]
    kept = [a for a in parsed if not (a.is_multicast or a.is_unspecified)]
    kept = [a for a in kept if not (a.is_link_local and a.version == 6 and not a.scope_id)]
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
        # Numeric, so this asks nobody; it turns a scope into the number that bind wants.
        info = socket.getaddrinfo(
            scoped(address), 0, family, socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST
        )
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind(info[0][4])
    except OSError:
        return False
    return True


def _kernel_says(name: str) -> set[Verdict]:
    """What stands in Linux's files of an interface; elsewhere the name must do."""

    def read(item: str) -> str:
        try:
            return (_SYSFS / name / item).read_text().strip()
        except (OSError, ValueError):
            return ""

    flags, tunnel = int(read("flags") or "1", 16), int(read("tun_flags") or "0", 16)
    is_dead = read("operstate") in ("down", "lowerlayerdown", "notpresent")
    is_tunnel = flags & _POINT_TO_POINT or "DEVTYPE=wireguard" in read("uevent")
    said = {Verdict.DOWN: is_dead or not flags & _UP, Verdict.TUNNEL: is_tunnel}
    return {kind for kind, is_so in {**said, Verdict.VIRTUAL: tunnel & _TAP}.items() if is_so}


def _address(ip: ifaddr.IP, index: int) -> Address:
    if not isinstance(ip.ip, tuple):
        return IPv4Interface(f"{ip.ip}/{ip.network_prefix}")
    text, _, scope = ip.ip
    text = text.split("%", 1)[0]
    # Only a link-local address needs to say on which link it is meant.
    is_scoped = ip_address(text).is_link_local and (scope or index)
    return IPv6Interface(f"{text}{f'%{scope or index}' if is_scoped else ''}/{ip.network_prefix}")


def _normal(text: str) -> str:
    """One spelling for one address; what is no address stays as it is."""
    try:
        return str(ip_address(text.split("%", 1)[0]))
    except ValueError:
        return text
