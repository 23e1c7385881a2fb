"""What the doctor says at a site behind a NAT or a proxy, and under WSL."""

from __future__ import annotations

import pytest

from p2pfl.lan.discovery import site_diagnostics
from p2pfl.lan.discovery.diagnostics import _findings, own_findings, render, site_findings
from p2pfl.lan.discovery.system_advice import advice
from tests.lan.discovery.test_diagnostics import NODE, status
from tests.lan.names import resolve_only
from tests.lan.test_interfaces import ETH0, made
from tests.lan.test_tls import BORIS, keyed, member, service_of
from tests.lan.transport.connect_proxy import ConnectProxy
from tests.lan.transport.test_http import closed_port


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch):
    for variable in ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(variable, raising=False)
    resolve_only(monkeypatch)


def alive(name, **more):
    return {"node": name, "name": name, "status": "alive", "is_met": True, **more}


async def test_a_site_that_mixes_is_told_how_it_reaches_the_others():
    members = [alive("hub", reach="cannot call us"), alive("south", reach="via hub", via="hub")]
    with closed_port() as inviter:
        left_out = {inviter: "given as a peer, but unreachable", "nonsense": "given as a peer, but"}
        ours = status("192.168.1.2:4000", members=[*members, 7], incompatible=left_out)
        findings = await site_findings([], None, ours)
    assert [finding.verdict for finding in findings] == ["ok", "ok", "info"]
    assert "is outbound-only for 'hub'" in render(findings)
    assert "'south' via hub" in render(findings)


async def test_a_host_that_cannot_be_reached_is_wrong_and_names_both_ends():
    with closed_port() as host:
        (finding,) = await site_findings([host], None)
    assert finding.verdict == "wrong"
    assert f"forward TCP {host.split(':')[1]}" in finding.fix
    assert "HTTPS_PROXY" in finding.fix


@pytest.mark.parametrize(("login", "verdict"), [("a:secret@", "ok"), ("a:secret2@", "wrong")])
async def test_the_way_through_the_proxy_is_tried(login, verdict, monkeypatch):
    boris = service_of(member("boris"))
    boris.status = lambda: {"node": BORIS, "name": "hub", "version": "0.19.0"}
    async with (
        keyed(member("boris"), boris) as hub,
        ConnectProxy({"hub.test:443": hub.address}, "a:secret").serving() as proxy,
    ):
        monkeypatch.setenv("HTTPS_PROXY", f"http://{login}{proxy.address}")
        findings = await site_findings(["hub.test:443"], member("anna"))
    assert [finding.verdict for finding in findings] == ["ok", verdict]
    assert ("refuses this password" in findings[1].text) == (verdict == "wrong")
    assert "secret" not in render(findings)


@pytest.mark.parametrize(
    ("url", "text"), [("proxy:3128", "only by a swarm with a key"), ("socks5://p", "no proxy is")]
)
async def test_a_proxy_that_is_not_used_is_no_error(url, text, monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", url)
    (finding,) = await site_findings([], None)
    assert finding.verdict == "info"
    assert text in finding.text


def test_a_node_that_its_own_lan_cannot_call_has_a_firewall():
    theirs = status("10.0.0.2:1", members=[alive(NODE, reach="outbound-only")])
    (finding,) = own_findings(status("10.0.0.1:4000"), [theirs])
    assert advice(4000).allow_port in finding.fix


@pytest.mark.parametrize(
    ("release", "interfaces", "fix"),
    [
        ("6.8.0-45-generic", [ETH0], ""),
        ("5.15.153.1-microsoft-standard-WSL2", [ETH0], "networkingMode=mirrored"),
        ("5.15.153.1-microsoft-standard-WSL2", [ETH0, made("loopback0")], "NetFirewallHyperVRule"),
    ],
)
def test_wsl_is_told_how_to_be_seen(release, interfaces, fix, monkeypatch):
    monkeypatch.setattr("platform.release", lambda: release)
    text = render(_findings(site_diagnostics.wsl_checks(interfaces)))
    assert fix in text
    assert bool(text) == bool(fix)
