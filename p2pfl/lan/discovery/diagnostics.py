"""Network diagnostics for `p2pfl doctor`: why two nodes do not connect, and how to fix it.

The checks cover local interfaces, multicast, the echo of an own announcement, inbound connections,
and then each peer: its swarm, model, key, version and reachability. Nodes never compare clocks, so
a wrong clock shows only as an invalid certificate.

Checks return findings instead of raising, and every `wrong` finding includes a fix.
"""

from __future__ import annotations

import asyncio
import errno
import re
import secrets
import socket
import struct
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Literal

from zeroconf import DNSQuestionType, ServiceStateChange, Zeroconf
from zeroconf import Error as ZeroconfError
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo

from p2pfl.core.events import Outcome
from p2pfl.core.membership.naming import name_tag
from p2pfl.errors import NetworkError
from p2pfl.lan.addresses import join, parse
from p2pfl.lan.credentials.certificates import Credentials, format_utc
from p2pfl.lan.discovery import site_diagnostics
from p2pfl.lan.discovery.announcement import incompatibility, is_keyed, keyed_name
from p2pfl.lan.discovery.link_diagnostics import with_second_look
from p2pfl.lan.discovery.mdns import browse, open_responder
from p2pfl.lan.discovery.system_advice import advice
from p2pfl.lan.interfaces import Interface, Verdict, multicast_addresses, scoped, survey, usable
from p2pfl.lan.transport import status_request
from p2pfl.lan.transport.status_request import (
    LOSSY_FIX,
    OUTCOME_TEXTS,
    StatusReply,
    request_statuses,
)
from p2pfl.node.member_status import OUTBOUND_ONLY
from p2pfl.node.peers.trust import REVOKED
from p2pfl.ports import PeerAnnouncement
from p2pfl.support import shell
from p2pfl.support.text import printable

type Grade = Literal["ok", "info", "wrong"]

BROWSE_S, ECHO_S = 3.0, 2.0
SETTLED_S = 20.0
"""Uptime after which every neighbour should have initiated an exchange."""

_MDNS_PORT, _GROUP, _GROUP6 = 5353, "224.0.0.251", "ff02::fb"
_PROBE = "_p2pfl-probe._tcp.local."
_PAIR = "run `p2pfl pair` at one device, and start the other's node with `--join CODE`"
_KEY = "--key-file, in a strict swarm --cert and --state-dir"

FINDINGS = """
used | ok | interface | {it} is used
skipped | info | interface | {it} is skipped: {it.verdict}
optional | info | interface | {it} is skipped: {it.verdict}
    → --interface {quoted} uses it
direct cable | info | interface | {it} is skipped: {it.verdict}
    → if it is a direct cable, give --interface {quoted} here, and name the other end there
unknown | wrong | interfaces | {why}
    → choose one of the known interfaces
unusable | wrong | interface | {why}
    → {fix}
port free | ok | port 5353 | no other mDNS responder on this device
port shared | ok | port 5353 | another mDNS responder (avahi, systemd-resolved, a node) is on it
    too; both work
port taken | wrong | port 5353 | another program holds UDP 5353 for itself
    → find it with {system.free_mdns}
both families | ok | addresses | IPv4 and IPv6
link-local | info | addresses | only link-local addresses: nodes must be on the same cable or radio
one family | info | addresses | {has} only: nodes that have only {lacks} cannot be reached
joins | ok | multicast | {name} joins {group}
cannot join | wrong | multicast | {name} cannot join {group}: {why}
    → choose another interface with --interface, or name peers with --peer HOST:PORT
too many groups | wrong | multicast | {name} cannot join {group}: {why}
    → raise the limit: `sudo sysctl net.ipv4.igmp_max_memberships=256`
heard | ok | announcement | own announcement on {name} ({source}) is heard back
unheard | wrong | announcement | own announcement on {name} ({source}) is not heard back
    → allow multicast DNS in this device's firewall: {system.allow_mdns}{system.permission}
connects | ok | connections | {host} takes connections of this device; whether a firewall keeps
    others out shows only while a node runs here
cannot connect | wrong | connections | {host} does not take connections: {why}
    → allow incoming TCP connections of p2pfl in this device's firewall{system.permission}
barred | wrong | connections | {who} cannot connect to this device's node, and nobody ever has
    → a firewall of this device drops what comes in: allow TCP {port}
    ({system.allow_port}){system.permission}
copied | wrong | identity | the state of this device's node was copied to another device, or is
    from a backup
    → stop it (of two copies, one), delete identity.json in its state directory, and start it
    again: it keeps its model
excluded | wrong | identity | {why}
    → {fix}
time | info | clock | this device's clock says {now}
    → a day off keeps nodes of a strict swarm apart
wsl nat | info | network | this is WSL 2 behind its own NAT: the LAN neither finds nor reaches a
    node here
    → set networkingMode=mirrored under [wsl2] in %UserProfile%\\.wslconfig, run `wsl --shutdown`,
    and allow the node's port and UDP 5353 in the Hyper-V firewall; or join with --peer HOST:PORT
wsl mirrored | info | network | this is WSL 2 in mirrored mode, whose Hyper-V firewall drops what
    comes in
    → allow the node's port and UDP 5353 with New-NetFirewallHyperVRule, in PowerShell
proxy used | ok | proxy | {proxy} is used for nodes outside this LAN, except those in NO_PROXY
proxy unused | info | proxy | {proxy} is used only by a swarm with a key, and no key was given
    → to reach another site through it, give the nodes and this command a key ({key})
proxy unusable | info | proxy | no proxy is used: {why}

far | ok | members | this device's node is connected to {who}, which mDNS does not see
calls out | ok | members | this device's node is outbound-only for {who}: it makes all connections,
    and needs no open port
callers | ok | members | {who} cannot be reached from here, and make all connections themselves
indirect | ok | members | alive at other sites: {who}
spare | info | peer | {why}; another address is enough to join
not reached | wrong | peer | {why}
    → one member must be reachable from every site: there, start it with --port {port} and allow or
    forward TCP {port}; here, set HTTPS_PROXY if this site has no other way out

nobody | info | peers | no other node was seen within {seconds:g} s
    → if one runs: start both with the same --interface network; switch off 'client isolation' (also
    'AP isolation', guest network) in the router; allow UDP 5353 in the other device's firewall; or
    name it with --peer HOST:PORT, which needs no multicast{system.permission}
other swarm | info | peer | {who} is of another swarm, '{theirs}'
    → if it should learn with this one, start both with --swarm {swarm}
open swarm | info | peer | {who} is of an open swarm, '{theirs}'
    → if it should learn with this one, {pair}
keyed swarm | info | peer | {who} is of a swarm with a key ({theirs}), but no key was given
    → if it should learn with this one, {pair}; or give this command its key ({key})
other key | info | peer | {who} is of a swarm with another key ({theirs})
    → if it should learn with this one, {pair}
other name | wrong | peer | {who} has this key, but its swarm is named '{theirs}', not '{name}'
    → if they belong together, start both with the same --swarm
same name | wrong | peer | {who} has another key ({theirs}), so two swarms named '{name}' train
    apart
    → if they belong together, run `p2pfl pair` at one, and start the other with `--join CODE`; in a
    strict swarm, give it a certificate from `p2pfl cert issue`
locked out | info | peer | {who} is locked out of this swarm, and still runs
other version | wrong | peer | {who}: {why}
    → install the same version of p2pfl on both devices
outdated | wrong | peer | {who} is left out: {why}
    → install the newer p2pfl there, and restart that node
other model | wrong | peer | {who}: {why}
    → give both nodes the same TASK, its model must be equal
answers | ok | {topic} | {who} answers at {where}
late | info | {topic} | {who} answers at {where}, but only when it is asked again
    → {lossy}

denied | wrong | {topic} | {why}
    → ask whoever runs the swarm; a revoked device needs a new id and a new certificate
clock | wrong | {topic} | {why}
    → set the clocks of both devices ({system.set_clock}); in a strict swarm the certificate
    may also have expired: `p2pfl id` there, then `p2pfl cert issue`
keyed | wrong | {topic} | {why}
    → it is in a closed swarm: {pair}; or give this command its key ({key})
foreign | wrong | {topic} | {why}
    → give both devices the same key: {pair}
proxy | wrong | {topic} | {why}
    → correct that, or list the host in NO_PROXY if it can be reached without the proxy
lossy | wrong | {topic} | {why}
    → {lossy}
cut | wrong | {topic} | {why}
    → large packets are lost on the way (a VPN, a mesh, jumbo frames): lower the MTU of one of the
    two devices, as in {system.lower_mtu}
large | wrong | {topic} | {why}
    → upgrade that node, or let its task give fewer metrics
silent | wrong | {topic} | {why}
    → a firewall drops it: allow TCP {port} there ({allow}); or the router isolates its clients
    ('client isolation', 'AP isolation', guest network): switch that off
refused | wrong | {topic} | {why}
    → nothing listens at that address: start the node there with --bind 0.0.0.0 (or the announced
    address); if it does run, its firewall rejects us: allow TCP {port} there ({allow})
unreachable | wrong | {topic} | {why}
    → connect both devices to the same network; if they are, a firewall forbids it: allow TCP {port}
    there ({allow}){system.permission}
stranger | wrong | {topic} | {why}
    → something else has taken that port: restart the node there with another --port
"""
"""One entry per finding: name, verdict, topic and text, then the fix after an arrow.

The last group holds the outcomes of a status request (`status_request.OUTCOME_TEXTS`) by priority.
"""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    Attributes:
        topic: what it is about, in a word or two.
        verdict: ok, info (good to know) or wrong.
        text: what was found.
        fix: what to do; never empty where the verdict is wrong.
    """

    topic: str
    verdict: Grade
    text: str
    fix: str = ""


def _finding(check: str, *, port: int = 0, **facts: object) -> Finding:
    """Build the finding named `check` from its template in `FINDINGS`."""
    topic, verdict, text, fix = _TABLE[check]
    system = advice(port)
    at_peer = f"on {system.name}: {system.allow_port}; on other systems, ask `p2pfl doctor` there"
    facts |= {"port": port, "system": system, "allow": at_peer, "key": _KEY, "lossy": LOSSY_FIX}
    facts["pair"] = _PAIR
    return Finding(topic.format(**facts), verdict, text.format(**facts), fix.format(**facts))


def _findings(checks: Iterable[site_diagnostics.Check]) -> list[Finding]:
    return [_finding(check, **facts) for check, facts in checks]


def _parse_findings(table: str) -> Iterator[tuple[str, tuple[str, Any, str, str]]]:
    for entry in re.split(r"\n+(?=\S)", table.strip()):
        head, _, fix = " ".join(entry.split()).partition(" → ")
        check, verdict, topic, text = head.split(" | ")
        yield check, (topic, verdict, text, fix)


_TABLE = dict(_parse_findings(FINDINGS))


def exit_code(findings: Iterable[Finding]) -> int:
    """0 if nothing is wrong, else 1."""
    return int(any(finding.verdict == "wrong" for finding in findings))


def render(findings: Iterable[Finding]) -> str:
    """Format findings as text: one line each, followed by the fix if there is one."""
    lines: list[str] = []
    for finding in findings:
        lines.append(f"{finding.verdict:<6}{finding.topic}: {printable(finding.text)}")
        if finding.fix:
            lines.append(f"{'':<6}→ {printable(finding.fix)}")
    return "\n".join(lines)


async def diagnose(
    *,
    interfaces: Sequence[str] = (),
    port: int | None = None,
    swarm: str | None = None,
    layout: str | None = None,
    version: str | None = None,
    seconds: float = BROWSE_S,
    credentials: Credentials | None = None,
    peers: Sequence[str] = (),
) -> list[Finding]:
    """Run all checks; takes slightly longer than `seconds`, unless a peer does not answer.

    Args:
        interfaces: the values of `--interface`; empty selects the defaults.
        port: the local node's port; None finds the node by mDNS.
        swarm, layout, version: what peers are compared with; None takes it from a local node.
        seconds: how long to browse for peers.
        credentials: if given, peers are compared with their tag too.
        peers: `host:port` of nodes that mDNS cannot find, to be tried too.
    """
    name = None if credentials is None else swarm
    swarm = swarm if credentials is None else keyed_name(credentials.tag)
    try:
        found = survey(interfaces)
    except NetworkError as error:
        return [_finding("unknown", why=error)]
    used = [interface for interface in found if interface.verdict is Verdict.USED]
    # First of all, since the other checks open the mDNS port themselves.
    findings = [*interface_findings(found), daemon_finding()]
    findings += _findings(site_diagnostics.wsl_checks(found))
    if not used:
        return findings + await site_findings(peers, credentials, name=name)
    sources = [
        (interface, source) for interface in used for source in multicast_addresses(interface)
    ]
    async with asyncio.TaskGroup() as group:
        listening = group.create_task(_browse(seconds, interfaces))
        echoes = [group.create_task(echo_finding(*each)) for each in sources]
    findings += [family_finding(used), *(multicast_finding(*each) for each in sources)]
    findings += [echo.result() for echo in echoes]

    local_ips = {scoped(address) for interface in found for address in interface.addresses}
    hosts = [str(a.ip) for interface in used for a in interface.addresses if not a.is_link_local]
    local: list[PeerAnnouncement] = []
    others: list[PeerAnnouncement] = []
    for peer in listening.result():
        here = tuple(address for address in peer.addresses if parse(address)[0] in local_ips)
        is_local = swarm in (None, peer.swarm) and await _runs_here(peer, here, credentials)
        elsewhere = tuple(address for address in peer.addresses if address not in here)
        (local if is_local else others).append(
            replace(peer, addresses=here if is_local else elsewhere or here)
        )
    if port is not None:
        ips = hosts or [scoped(a) for interface in used for a in interface.addresses]
        local = [PeerAnnouncement(tuple(join(ip, port) for ip in ips))]
    replies = await request_statuses([a for peer in local for a in peer.addresses], credentials)
    answers = [reply for reply in replies if reply.outcome == "node"]
    ours = next((one for one in answers if one.text("swarm") == name), next(iter(answers), None))
    if credentials is not None and ours is not None:
        name = name or ours.text("swarm")
    if port is not None and ours is not None:
        reported = ours.text("node"), swarm or ours.text("swarm"), layout or ours.text("layout")
        local = [PeerAnnouncement(local[0].addresses, *reported, name=ours.text("name"))]
    findings += [_node_finding(peer, replies, "this device's node", name) for peer in local]
    if not local:
        findings += [await listener_finding(host) for host in hosts]
    if len({(peer.swarm, peer.layout, peer.version) for peer in local}) == 1:
        # Compare with the local nodes only if they agree with each other.
        swarm, layout = swarm or local[0].swarm, layout or local[0].layout
        version = version or local[0].version
    near = await peer_findings(
        others, swarm, layout, version, seconds, credentials, ours, name=name
    )
    nearby = [peer.node for peer in listening.result()]
    far = await site_findings(peers, credentials, ours, nearby, name=name)
    if ours is not None:
        asked = {*peers, *(address for peer in others for address in peer.addresses)}
        far += _findings(site_diagnostics.outdated_callers(ours, asked))
    if any(finding.topic != "proxy" for finding in far):
        near = [finding for finding in near if finding != _finding("nobody", seconds=seconds)]
    findings += near + far
    if credentials is not None and credentials.is_strict:
        findings.append(_finding("time", now=format_utc(time.time())))
    return findings


# --- this device --------------------------------------------------------------------------------


async def _runs_here(
    peer: PeerAnnouncement, here: Sequence[str], credentials: Credentials | None
) -> bool:
    """Whether a node is of this device, given those of its addresses that this device has.

    If it has others too, it may be a device with the same address on a USB link, or our node with a
    copy of its state elsewhere. Only its own answer tells.
    """
    if len(here) in (0, len(peer.addresses)):
        return bool(here)
    return any(one.text("node") == peer.node for one in await request_statuses(here, credentials))


def interface_findings(found: Sequence[Interface]) -> list[Finding]:
    """Report which interfaces are used, and why the others are skipped."""
    checks = {Verdict.USED: "used", Verdict.LINK_LOCAL: "direct cable"}
    checks |= dict.fromkeys((Verdict.LOOPBACK, Verdict.VIRTUAL, Verdict.TUNNEL), "optional")
    findings = [
        _finding(checks.get(one.verdict, "skipped"), it=one, quoted=shell.quote(one.name))
        for one in found
    ]
    try:
        usable(found)
    except NetworkError as error:
        why, _, fix = str(error).partition("; ")
        findings.append(_finding("unusable", why=why, fix=fix))
    return findings


def daemon_finding() -> Finding:
    """Check that the mDNS port is free or can be shared."""
    sharing = socket.SO_REUSEADDR, getattr(socket, "SO_REUSEPORT", socket.SO_REUSEADDR)
    for check, options in {"port free": (), "port shared": sharing}.items():
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, suppress(OSError):
            for option in options:
                probe.setsockopt(socket.SOL_SOCKET, option, 1)
            probe.bind(("", _MDNS_PORT))
            return _finding(check)
    return _finding("port taken")


def family_finding(used: Sequence[Interface]) -> Finding:
    """Report which of IPv4 and IPv6 this device offers."""
    addresses = [a for interface in used for a in interface.addresses if not a.is_link_local]
    families = {f"IPv{address.version}" for address in addresses}
    if len(families) != 1:
        return _finding("both families" if families else "link-local")
    return _finding("one family", has=min(families), lacks=min({"IPv4", "IPv6"} - families))


def multicast_finding(interface: Interface, source: str) -> Finding:
    """Check that an interface can join the mDNS group of the address family of `source`."""
    facts: dict[str, Any] = {"name": interface.name, "group": _GROUP6 if ":" in source else _GROUP}
    family = socket.AF_INET6 if ":" in source else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            if family == socket.AF_INET6:
                group = socket.inet_pton(family, _GROUP6) + struct.pack("@I", interface.index)
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group)
            else:
                group = socket.inet_aton(_GROUP) + socket.inet_aton(source)
                probe.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
    except OSError as error:
        is_full = error.errno == errno.ENOBUFS
        return _finding(
            "too many groups" if is_full else "cannot join", why=error.strerror, **facts
        )
    return _finding("joins", **facts)


async def echo_finding(interface: Interface, source: str) -> Finding:
    """Check that a service announced from `source` reaches a second listener on that address."""
    heard = asyncio.Event()
    name = f"{secrets.token_hex(8)}.{_PROBE}"
    service = AsyncServiceInfo(_PROBE, name, port=9, server=name, parsed_addresses=[source])

    def changed(
        zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        if name == service.name and state_change is ServiceStateChange.Added:
            heard.set()

    try:
        async with (
            open_responder([source]) as listener,
            open_responder([source]) as announcer,
            AsyncServiceBrowser(
                listener.zeroconf, _PROBE, handlers=[changed], question_type=DNSQuestionType.QM
            ),
            asyncio.timeout(ECHO_S),
        ):
            await listener.zeroconf.async_wait_for_start()
            await announcer.async_register_service(service, cooperating_responders=True)
            await heard.wait()
    except OSError, TimeoutError, ZeroconfError:
        return _finding("unheard", name=interface.name, source=source)
    return _finding("heard", name=interface.name, source=source)


async def listener_finding(host: str) -> Finding:
    """Check that a listener on `host` accepts a connection from this device."""
    try:
        server = await asyncio.start_server(lambda _, writer: writer.close(), host, 0)
        async with server, asyncio.timeout(status_request.STATUS_S):
            _, writer = await asyncio.open_connection(*server.sockets[0].getsockname()[:2])
            writer.close()
            await writer.wait_closed()
    except (OSError, TimeoutError) as error:
        return _finding("cannot connect", host=host, why=str(error) or "no answer")
    return _finding("connects", host=host)


def own_findings(ours: StatusReply, theirs: Iterable[StatusReply]) -> list[Finding]:
    """Detect a copied identity or a local firewall from the status of this node and its peers.

    Firewalls pass local traffic, so one is inferred when peers report failed connections and this
    node has never responded to an exchange.
    """
    findings = [_finding("copied")] * ("copied" in _status_table(ours, "faults"))
    if isinstance(warnings := ours.status.get("warnings"), list) and REVOKED in warnings:
        why, _, fix = REVOKED.partition("; ")
        return [*findings, _finding("excluded", why=why, fix=fix)]
    uptime_s = ours.status.get("uptime_s")
    is_settled = isinstance(uptime_s, int | float) and uptime_s >= SETTLED_S
    if is_settled and not _status_table(ours, "exchanges", "responder"):
        node = ours.text("node") or ""
        failed = {Outcome.UNREACHABLE, Outcome.TIMEOUT}
        barred = [
            reply.address
            for reply in theirs
            if failed & _status_table(reply, "refusals", node).keys() or _only_hears(reply, node)
        ]
        if barred:
            port = parse(ours.address)[1]
            findings.append(_finding("barred", who=", ".join(barred), port=port))
    return findings


def _only_hears(reply: StatusReply, node: str) -> bool:
    """Whether a status says that `node` calls, but cannot be called."""
    members = site_diagnostics.live_members(reply.status)
    return any((one.get("node"), one.get("reach")) == (node, OUTBOUND_ONLY) for one in members)


def _status_table(reply: StatusReply, *keys: str) -> Mapping[str, Any]:
    """Look up a nested table in an untrusted status; empty if it is missing."""
    found: Any = reply.status
    for key in keys:
        found = found.get(key) if isinstance(found, dict) else None
    return found if isinstance(found, dict) else {}


async def _browse(seconds: float, interfaces: Sequence[str]) -> list[PeerAnnouncement]:
    try:
        return await browse(seconds, interfaces)
    except NetworkError:
        # The interface disappeared after it was listed.
        return []


# --- peers ---------------------------------------------------------------------------------------


async def peer_findings(
    others: Sequence[PeerAnnouncement],
    swarm: str | None,
    layout: str | None,
    version: str | None,
    seconds: float,
    credentials: Credentials | None = None,
    ours: StatusReply | None = None,
    *,
    name: str | None = None,
) -> list[Finding]:
    """Check that peers are compatible and reachable, and that they can reach this device.

    Args:
        ours: the status of this device's node.
        name: of a swarm with a key, whose tag is in `swarm`.
    """
    findings: list[Finding] = []
    locked_out = _status_table(ours, "keys", "locked_out") if ours else {}
    same_swarm = [peer for peer in others if swarm is None or peer.swarm in (None, swarm)]
    replies = await request_statuses(
        [a for peer in same_swarm for a in peer.addresses], credentials
    )
    heard = {reply.text("node") for reply in replies if reply.outcome == "node"}
    unheard = {a for peer in same_swarm if peer.node not in heard for a in peer.addresses}
    again = await with_second_look([a for a in replies if a.address in unheard], credentials)
    replies = [a for a in replies if a.address not in unheard] + again
    for peer in others:
        who = _label(peer)
        if peer not in same_swarm:
            if peer.node in locked_out:
                check = "locked out"
            elif name is not None and peer.name_tag == name_tag(name):
                check = "same name"
            elif is_keyed(peer.swarm):
                check = "other key" if credentials else "keyed swarm"
            else:
                check = "open swarm" if is_keyed(swarm) else "other swarm"
            findings.append(_finding(check, who=who, theirs=peer.swarm, swarm=swarm, name=name))
            continue
        if mismatch := incompatibility(peer, swarm, layout, version):
            is_version = version is not None and peer.version != version
            check = "other version" if is_version else "other model"
            findings.append(_finding(check, who=who, why=mismatch))
        elif answer := next((a for a in replies if a.status and a.text("node") == peer.node), None):
            findings += _findings(site_diagnostics.release_checks(answer))
        findings.append(_node_finding(peer, replies, "peer", name))
    local_findings = [] if ours is None else own_findings(ours, replies)
    if not others and not local_findings:
        findings.append(_finding("nobody", seconds=seconds))
    return findings + local_findings


async def site_findings(
    peers: Sequence[str],
    credentials: Credentials | None,
    ours: StatusReply | None = None,
    nearby: Sequence[str | None] = (),
    *,
    name: str | None = None,
) -> list[Finding]:
    """Check the proxy, the given peers, and how this device's node reaches other sites.

    Args:
        ours: the status of this device's node.
        nearby: ids of the nodes that mDNS sees.
        name: of the swarm, if it has a key.
    """
    checks = list(site_diagnostics.proxy_checks(credentials))
    has_members = ours is not None and bool(site_diagnostics.live_members(ours.status))
    if ours is not None:
        checks += site_diagnostics.member_checks(ours, nearby)
    addresses = [*peers, *site_diagnostics.silent_peers(ours)]
    checks += await site_diagnostics.peer_checks(
        addresses, credentials, has_members=has_members, name=name
    )
    return _findings(checks)


def _node_finding(
    peer: PeerAnnouncement, replies: Sequence[StatusReply], topic: str, name: str | None
) -> Finding:
    """Check that a node answers, and is of the swarm with this name, which mDNS does not show."""
    for reply in replies:
        is_its = reply.address in peer.addresses and reply.text("node") == peer.node
        if is_its and (check := site_diagnostics.name_check(reply, name)):
            return _finding(check[0], **check[1])
    return reachability_finding(peer, replies, topic)


def reachability_finding(
    peer: PeerAnnouncement, replies: Iterable[StatusReply], topic: str
) -> Finding:
    """Check that the peer itself replied on at least one of its addresses."""
    own = [reply for reply in replies if reply.address in peer.addresses]
    good = [a for a in own if a.outcome == "node" and peer.node in (None, a.text("node"))]
    tried = "; ".join(f"{a.address} {OUTCOME_TEXTS[a.outcome]}" for a in own if a not in good)
    if good:
        where = ", ".join(a.address for a in good) + f" ({tried})" * bool(tried)
        check = "late" if all(a.is_late for a in good) else "answers"
        return _finding(check, topic=topic, who=_label(peer), where=where)
    why = f"{_label(peer)} is visible by mDNS, but cannot be reached: {tried}"
    if peer.node is None:
        why = f"no node answers at that port: {tried}"
    outcomes = {"stranger" if a.outcome == "node" else a.outcome for a in own}
    check = next(check for check in _TABLE if check in outcomes)
    return _finding(check, topic=topic, why=why, port=parse(peer.addresses[0])[1])


def _label(peer: PeerAnnouncement) -> str:
    return f"'{peer.name or 'unnamed'}' (node {(peer.node or 'unknown')[:8]})"
