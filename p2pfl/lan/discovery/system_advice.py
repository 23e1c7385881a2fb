"""The fixes of `p2pfl doctor` that differ between operating systems."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import NamedTuple

from p2pfl.support import shell


class Advice(NamedTuple):
    """Parts of sentences for one system.

    Attributes:
        allow_port, allow_mdns: how to open its firewall.
        free_mdns: how to find the program that holds the port of mDNS.
        permission: a further clause on what else keeps a program from the LAN, if anything does.
    """

    name: str
    allow_port: str
    allow_mdns: str
    free_mdns: str
    set_clock: str
    lower_mtu: str
    permission: str = ""


def advice(port: int) -> Advice:
    """Return the advice for this system, and a node at this TCP port."""
    return {"win32": _windows, "darwin": _macos}.get(sys.platform, _linux)(port)


def _linux(port: int) -> Advice:
    return Advice(
        name="Linux",
        allow_port=f"`sudo ufw allow {port}/tcp`, or `sudo firewall-cmd --add-port={port}/tcp`",
        allow_mdns="`sudo ufw allow 5353/udp`, or "
        "`sudo firewall-cmd --permanent --add-service=mdns && sudo firewall-cmd --reload`",
        free_mdns="`ss -ulpn sport = 5353`; for avahi set disallow-other-stacks=no in "
        "/etc/avahi/avahi-daemon.conf and restart it",
        set_clock="`timedatectl set-ntp true`",
        lower_mtu="`sudo ip link set dev eth0 mtu 1280`",
    )


def _windows(port: int) -> Advice:
    rule = "netsh advfirewall firewall add rule name=p2pfl dir=in action=allow"
    return Advice(
        name="Windows",
        allow_port=f"`{rule} protocol=TCP localport={port}` as administrator",
        allow_mdns=f"`{rule} protocol=UDP localport=5353` as administrator",
        free_mdns="`netstat -ano -p udp`, and end it",
        set_clock="`w32tm /resync`",
        lower_mtu="`netsh interface ipv4 set subinterface Wi-Fi mtu=1280`",
        permission="; if you trust this network, set its profile to Private in the settings of "
        "Windows, and tick Python under 'Allow an app through Windows Firewall'",
    )


def _macos(_port: int) -> Advice:
    """Its firewall admits programs, not ports."""
    python = shell.quote(str(Path(sys.executable).resolve()))
    allow = f"allow Python, {python}, in System Settings > Network > Firewall > Options"
    return Advice(
        name="macOS",
        allow_port=allow,
        allow_mdns=allow,
        free_mdns="`sudo lsof -nP -iUDP:5353`, and end it",
        set_clock="System Settings > General > Date & Time",
        lower_mtu="`sudo ifconfig en0 mtu 1280`",
        permission="; from macOS 15 on, also switch on the terminal or editor that runs p2pfl in "
        "System Settings > Privacy & Security > Local Network, and restart it",
    )
