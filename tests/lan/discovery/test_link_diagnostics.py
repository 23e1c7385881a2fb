"""The doctor tells a link that loses packets from a wrong MTU, and both from a firewall."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

import numpy as np
import pytest

from p2pfl.lan.discovery import link_diagnostics, site_diagnostics
from p2pfl.lan.discovery.diagnostics import _findings, reachability_finding
from p2pfl.lan.discovery.link_diagnostics import PATIENT_S, second_look
from p2pfl.lan.transport.status_request import StatusReply, request_statuses
from p2pfl.sim.loop import run
from tests.lan.discovery.test_diagnostics import NODE, peer

ADDRESS = "10.0.0.2:4000"


async def look(large, small, seed=0, failure="silent", answer="node"):
    """Look again over a link that brings these shares of the large and the small answers."""
    rng = np.random.default_rng(seed)

    async def ask_status():
        if rng.random() < large:
            return StatusReply(ADDRESS, answer, {"node": NODE})
        await asyncio.sleep(PATIENT_S)
        return StatusReply(ADDRESS, failure)

    async def ask_small():
        return rng.random() < small

    return await second_look(StatusReply(ADDRESS, "silent"), ask_status, ask_small)


@pytest.mark.parametrize(
    ("link", "verdict", "fix"),
    [
        ({"large": 0, "small": 0}, "wrong", "a firewall drops it"),
        ({"large": 0, "small": 1}, "wrong", "lower the MTU"),
        ({"large": 0, "small": 0.5}, "wrong", "loses packets"),
        ({"large": 0, "small": 0.5, "failure": "stranger"}, "wrong", "loses packets"),
        ({"large": 0, "small": 1, "failure": "lossy"}, "wrong", "or is slow"),
        ({"large": 0.5, "small": 1}, "info", "loses packets"),
        ({"large": 0.5, "small": 1, "answer": "keyed"}, "wrong", "a closed swarm"),
    ],
)
def test_each_kind_of_link_gets_its_own_advice(link, verdict, fix):
    finding = reachability_finding(peer(ADDRESS), [run(look(**link))], "peer")
    assert (finding.verdict, fix in finding.fix) == (verdict, True)


def test_random_loss_is_taken_neither_for_a_wrong_mtu_nor_for_a_firewall():
    async def outcomes():
        return Counter([(await look(0.4, 0.6, seed)).outcome for seed in range(100)])

    assert run(outcomes()).keys() == {"node", "lossy"}


@asynccontextmanager
async def serving(answer):
    """A server that writes `answer(how many came before)` to each request for the status."""
    writers, asked = [], []

    async def handle(reader, writer):
        writers.append(writer)
        if b"/v1/status" in await reader.readline():
            writer.write(answer(len(asked)))
            asked.append(writer)

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        for writer in writers:
            writer.close()


def response(body, length):
    return f"HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}".encode()


@pytest.mark.slow
async def test_a_status_of_which_large_packets_arrive_is_slow_and_not_silent():
    async with serving(lambda _: response(" " * 3000, 9000)) as address:
        outcome, seconds = "silent", 0.1
        while outcome == "silent" and seconds < 30:
            (reply,) = await request_statuses([address], seconds=(seconds := 2 * seconds))
            outcome = reply.outcome
    assert outcome == "lossy"


@pytest.mark.slow
async def test_a_given_peer_that_misses_the_first_request_is_asked_again(monkeypatch):
    monkeypatch.setattr(site_diagnostics, "_FAR_S", 0.2)
    monkeypatch.setattr(link_diagnostics, "PATIENT_S", 60.0)
    body = '{"name": "hub", "node": "abc", "version": "0.19.0"}'
    async with serving(lambda before: response(body, len(body)) if before else b"") as address:
        checks = await site_diagnostics.peer_checks([address], None, has_members=False)
    (finding,) = _findings(checks)
    assert finding.verdict == "info"
    assert f"'hub' (node abc) answers at {address}, but only" in finding.text
