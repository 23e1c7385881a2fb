from __future__ import annotations

import gzip
import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import Any

import pytest

from p2pfl.cli.inspect import format_status
from p2pfl.errors import NetworkError
from tests.cli.commands import p2pfl

ANNA, BORIS, CHLOE, DORA = (letter * 32 for letter in "abcd")

STATUS: dict[str, Any] = {
    "node": ANNA,
    "name": "laptop",
    "swarm": "kitchen",
    "layout": "9a8b7c6d5e4f3a2b",
    "parameters": 1234567,
    "version": "0.2.0",
    "state": "training",
    "incarnation": 2,
    "uptime_s": 61.4,
    "age": 4321,
    "cycles": 99,
    "cycle_steps": 20,
    "cycle_s": 0.1234,
    "loss": 0.98765,
    "accuracy": 0.9512,
    "neighbours": [BORIS],
    "members": [
        {
            "node": BORIS,
            "name": "tablet",
            "addresses": ["192.168.1.6:4000", "[fd00::6]:4000"],
            "status": "alive",
            "own_steps": 5000,
            "heard_ago_s": 0.26,
        },
        {
            "node": CHLOE,
            "addresses": [],
            "status": "dead",
            "own_steps": 7,
            "heard_ago_s": 90.0,
        },
    ],
    "incompatible": {"192.168.1.9:4000": "other swarm 'garden'"},
    "warnings": ["no other node is in swarm 'kitchen'"],
    "exchanges": {"initiator": {"flow": 10, "busy": 1}, "responder": {}},
    "staleness_cycles": 0.255,
    "bytes_in": 12_345_678,
    "bytes_out": 999,
    "faults": {"checkpoint": 2},
    "fault_model": "byzantine",
    "is_keyed": True,
    "throttled": [],
    "energy_j": None,
    "suspended": {CHLOE: {"equivocation": 1}},
    "denied": [DORA],
    "refusals": {BORIS: {"timeout": 3}},
}


def test_a_status_is_printed_in_aligned_lines() -> None:
    assert format_status(STATUS).splitlines() == [
        "node       laptop (aaaaaaaa), swarm 'kitchen', p2pfl 0.2.0, up 61 s, start 2",
        "id         aaaa aaaa aaaa aaaa aaaa aaaa aaaa aaaa",
        "trust      only members, over TLS; fault model byzantine",
        "model      1,234,567 weights, structure 9a8b7c6d5e4f3a2b, age 4321",
        "training   training: accuracy 0.951, loss 0.9877, cycle 99 (20 steps, 0.12 s)",
        "exchanges  initiated 10 mixed, 1 busy; answered none; staleness 0.26 cycles",
        "traffic    12.3 MB in, 999 B out",
        "warning    no other node is in swarm 'kitchen'",
        "",
        "member             status  release  heard      accuracy  own steps  address           "
        "neighbour",
        "laptop (aaaaaaaa)  alive   0.2.0    this node  0.951     -          -",
        "tablet (bbbbbbbb)  alive   -        0.3 s ago  -         5,000      192.168.1.6:4000  yes",
        "? (cccccccc)       denied  -        90 s ago   -         7          -",
        "? (dddddddd)       denied  -        -          -         -          -",
        "left out   192.168.1.9:4000: other swarm 'garden'",
        f"faults of  {BORIS}: 3 timeout",
        f"suspended  {CHLOE}: 1 equivocation",
        "denied     dddd dddd dddd dddd dddd dddd dddd dddd",
        "own faults 2 checkpoint",
    ]


def test_status_shows_throttling_and_energy() -> None:
    lines = format_status(STATUS | {"throttled": ["on battery"], "energy_j": 12_345.6}).splitlines()
    assert "throttled  on battery" in lines
    assert "energy     12,346 J by this whole machine" in lines


def test_status_shows_the_momentum_only_while_it_acts() -> None:
    assert "up to 2.5 times" in format_status(STATUS | {"momentum_factor": 2.5})
    assert "momentum" not in format_status(STATUS | {"momentum_factor": 1.0})


def test_status_says_how_to_get_a_replaced_model_back() -> None:
    replaced = {"text": "`p2pfl restore laptop 3fa91c` brings it back"}
    assert f"replaced   {replaced['text']}" in format_status(STATUS | {"replaced": replaced})


def test_a_node_that_has_not_trained_yet_has_a_status_too() -> None:
    fresh = {"loss": None, "accuracy": None, "members": [], "incompatible": {}, "refusals": {}}
    fresh |= {"state": "starting", "faults": {}, "suspended": {}, "denied": [], "is_keyed": False}
    fresh["warnings"] = []
    text = format_status(STATUS | fresh)
    assert "trust      open: anybody may join; fault model byzantine" in text
    assert "training   starting: not trained yet, cycle 99" in text
    assert len(text.splitlines()) == 7


def test_text_from_peers_is_sanitised() -> None:
    hostile = {
        "name": "\x1b[2Jlap\ntop",
        "incompatible": {"\x1b]0;1.2.3.4:1": "other swarm '\x07'"},
    }
    text = format_status(STATUS | hostile)
    assert "?[2Jlap top" in text
    assert "?]0;1.2.3.4:1: other swarm '?'" in text
    assert text.replace("\n", "").isprintable()
    assert len(format_status(STATUS | {"name": "x" * 10**6})) < 5000


@pytest.mark.parametrize("missing", ["exchanges", "members", "parameters"])
def test_an_unknown_status_format_is_reported(missing: str) -> None:
    with pytest.raises(NetworkError, match=r"format unknown to p2pfl .* prints it unchanged"):
        format_status({key: value for key, value in STATUS.items() if key != missing})


# --- requests ------------------------------------------------------------------------------------


@contextmanager
def serving(body: bytes, kind: str = "application/json", coding: str = "identity") -> Iterator[str]:
    """An HTTP server on loopback that replies to every GET with this body."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", kind)
            self.send_header("Content-Encoding", coding)
            self.end_headers()
            with suppress(ConnectionError):
                self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.parametrize("form", ["{}", "http://{}", "http://{}/v1/status"])
def test_status_accepts_an_address_or_a_url(form: str) -> None:
    with serving(json.dumps(STATUS).encode()) as address:
        result = p2pfl("status", form.format(address))
        assert result.exit_code == 0
        assert result.output == format_status(STATUS) + "\n"
        assert json.loads(p2pfl("status", form.format(address), "--json").output) == STATUS


def error_for(body: bytes, kind: str = "application/json") -> str:
    with serving(body, kind) as address:
        result = p2pfl("status", address)
        assert isinstance(result.exception, NetworkError)
        return str(result.exception).removeprefix(address)


def test_a_server_that_is_not_a_node_is_reported() -> None:
    for body in (b'{"hello": "world"}', b"[]", b"<html>", b"{", b"[" * 10**6):
        assert error_for(body).startswith(" answers, but is not a node")
    assert "has a format unknown to" in error_for(json.dumps({"node": ANNA}).encode())


def test_the_status_of_an_old_node_with_many_metrics_is_read() -> None:
    with serving(
        json.dumps(STATUS | {"metrics": {f"{n:99}": 1 for n in range(30_000)}}).encode()
    ) as address:
        assert p2pfl("status", address).output == format_status(STATUS) + "\n"


def test_the_size_of_a_status_response_is_bounded() -> None:
    endless = error_for(b'{"node": "' + b" " * 2**24)
    assert "not a node: more than 16,777,216 bytes" in endless
    large = error_for(json.dumps({"name": "anna", "metrics": " " * 2**24}).encode())
    assert "with a status that is too large to read: more than 16,777,216 bytes; upgrade" in large
    with serving(gzip.compress(b" " * 10**7), coding="gzip") as address:
        assert "answers, but is not a node: " in str(p2pfl("status", address).exception)
