"""Sites behind NATs, and public hosts, in network namespaces on one Linux machine.

    public host 0   public host 1   router 0 ─ site 0   router 1 ─ site 1
          └───────────────┴──── br0 ────┴───────────────────┘

The `Lan` is the internet, 198.51.100.0/24. Each router masquerades its site, 192.168.1.0/24 like
every other, and drops what comes unasked. Routers and sites are further hosts of the `Lan`.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from tests.integration.netns import Lan, needs_netns

PROXY = "192.168.1.1:3128"
"""Where a site finds the proxy of `Internet.proxy_only`."""

_CONNECT_PROXY = Path(__file__).parents[1] / "lan" / "transport" / "connect_proxy.py"
_DELAY = Path(__file__).with_name("delay.py")
_FIREWALL = """table ip nat {
    chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; }
    chain in { type filter hook input priority 0; iifname eth0 ct state new drop; }
}"""


def needs_nat(test):
    """Mark a test that makes an `Internet`: skipped, with the reason, where it cannot."""
    lacks_nft = pytest.mark.skipif(not shutil.which("nft"), reason="no nft: install nftables")
    return needs_netns(lacks_nft(test))


class Internet(Lan):
    """Hosts 0 to `public` - 1 are public; `router` and `site` give the numbers of the others.

    `round_trip_s` is that between a site and a public host.
    """

    def __init__(self, public: int, sites: int, round_trip_s: float = 0.0) -> None:
        super().__init__(public + 2 * sites, ipv6=False)
        self._public = public
        self._sites = sites
        self._round_trip_s = round_trip_s

    def router(self, number: int) -> int:
        return self._public + number

    def site(self, number: int) -> int:
        return self._public + self._sites + number

    def address(self, host: int) -> str:
        """The address of a public host or of a router."""
        return f"198.51.100.{host + 1}"

    def proxy_only(self, number: int, login: str, allowed: dict[str, str]) -> None:
        """Leave a site no way out but a proxy on its router; see `ConnectProxy`."""
        self._forward(self.router(number), is_on=False)
        places = [f"{target}={address}" for target, address in allowed.items()]
        self.popen(self.router(number), [sys.executable, _CONNECT_PROXY, PROXY, login, *places])

    def _plug(self, host: int) -> None:
        if host < self.site(0):
            super()._plug(host)
            return
        gateway = host - self._sites
        site = self._host(host)
        router = self._host(gateway)
        self._namespace(site)
        self._ip(router, "link", "add", "lan", "type", "veth", "peer", "eth0", "netns", site)
        for namespace, device, last in ((router, "lan", 1), (site, "eth0", 2)):
            self._ip(namespace, "addr", "add", f"192.168.1.{last}/24", "dev", device)
            self._ip(namespace, "link", "set", device, "up")
        self._ip(site, "route", "add", "default", "via", "192.168.1.1")
        self.run(gateway, ["nft", _FIREWALL])
        self._forward(gateway, is_on=True)

    def _cable(self, host: int, port: str) -> None:
        if host < self._public or not self._round_trip_s:
            super()._cable(host, port)
            return
        ends = {self._switch: port, self._host(host): "eth0"}
        for namespace, device in ends.items():
            self._ip(namespace, "tuntap", "add", device, "mode", "tap")
        places = [f"{namespace}/{device}" for namespace, device in ends.items()]
        self.popen(host, [sys.executable, _DELAY, str(self._round_trip_s / 2), *places])

    def _forward(self, router: int, *, is_on: bool) -> None:
        self.run(router, ["sh", "-c", f"echo {int(is_on)} > /proc/sys/net/ipv4/ip_forward"])
