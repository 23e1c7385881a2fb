"""Exchange rate and memory of a node under attack over the network.

Two nodes exchange only with each other: anna, the victim, and boris. Each attack comes from
127.0.0.66 (on Linux, all of 127/8 is loopback). Its workers, usually 100, together open at most
1,000 connections per second, and share the CPU with the nodes.

`ratio` is the rate of exchanges that boris completes during an attack, relative to the mean of the
rates before and after it. `extra_mb` is the peak growth of anna's resident memory. It should stay
below `budget_mb`, which is

    limits.connections x lan.transport.http.STALLED_BYTES    connection buffers
    + max(limits.reply_cache_bytes, 2 models)      cached replies and incoming payloads
    + limits.max_peers x 8 KiB                     per-peer state

`reason` is anna's most frequent reason for a refusal during the attack, and `refusals` its count.
With --tls the swarm has a key, which a `member` attacker holds and a `stranger` does not.
"""

from __future__ import annotations

import argparse
import asyncio
import gzip
import itertools
import json
import secrets
import ssl
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from threading import Event
from typing import Any

import numpy as np
from _shared.nodes import Running, nodes
from _shared.report import finish, table

from p2pfl.config import LimitsConfig
from p2pfl.core.codecs import Encoded
from p2pfl.core.trust import new_digest, statement_bytes
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import Body, Exchange, Packet, Probe, Pull, SignedDigest
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.lan.transport.http import STALLED_BYTES

ATTACKER = "127.0.0.66"
WORKERS, TRIES_PER_S = 100, 1000
# by default a node whose timers run late starts fewer exchanges, which would pass for harm done
_PACE = ("--set", "gossip.exchanges_per_cycle=2")
_NODE = ("--set", "train.evaluate_every_s=1e9", "--topology", "edges:anna--boris", *_PACE)
_SETTLE_S, _KNOWN_BYTES = 3.0, 8192
_pause = Event().wait


@dataclass
class Target:
    """What the attacker knows about the victim, and its own id and key."""

    host: str
    port: int
    swarm: str
    layout: str
    parameters: int
    age: int
    id: str
    key: str = ""
    seqs: Iterator[int] = field(init=False, default_factory=lambda: itertools.count(1))
    context: ssl.SSLContext | None = field(init=False, default=None)
    credentials: Credentials | None = field(init=False, default=None)

    def __post_init__(self) -> None:
        if self.key:
            self.credentials = Credentials.observer(SwarmKey.parse(self.key))
            self.context, self.id = self.credentials.client_context(), self.credentials.node

    @asynccontextmanager
    async def connected(
        self, *, plain: bool = False
    ) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        """A connection from the attacker's address, through TLS where the swarm has a key."""
        reader, writer = await asyncio.open_connection(
            self.host,
            self.port,
            local_addr=(ATTACKER, 0),
            ssl=None if plain else self.context,
            limit=1 << 20,
        )
        try:
            yield reader, writer
        finally:
            writer.transport.abort()

    def packet(self, body: Body) -> bytes:
        """A valid packet."""
        packet = Packet(self.swarm, self.layout, self.id, "127.0.0.1:1", 1, body)
        return wire.encode(packet)

    def exchange(self, seq: int) -> bytes:
        """A valid exchange request with a random model of the victim's age."""
        rng = np.random.default_rng(seq)
        noise = rng.standard_normal(self.parameters, np.float32) * np.float32(0.01)
        payload = Encoded("float32", self.parameters, noise.view(np.uint8))
        digest = proof = b""
        if self.credentials is not None:
            hasher = new_digest()
            hasher.update(payload.data.data)
            digest = hasher.digest()
            statement = SignedDigest(self.id, 1, seq, self.age, digest, b"")
            proof = self.credentials.sign(statement_bytes(self.swarm, statement))
        ask = Exchange(seq, self.age, self.age, 10, 0.0, 0.0, 0.5, payload, 0.0, digest, proof)
        return self.packet(ask)


def post(body: bytes, kind: str, more: bytes = b"", length: int | None = None) -> bytes:
    """The bytes of an HTTP request."""
    size = len(body) if length is None else length
    head = b"POST /v1/%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n%s\r\n"
    return head % (kind.encode(), size, more) + body


async def read_response(reader: asyncio.StreamReader) -> None:
    """Read and discard one HTTP response."""
    head = await reader.readuntil(b"\r\n\r\n")
    length = int(head.lower().split(b"content-length: ")[1].split(b"\r")[0])
    await reader.readexactly(length)


async def ended(reader: asyncio.StreamReader) -> None:
    """Discard input until the victim closes the connection."""
    while await reader.read(1 << 16):
        pass


# --- attacks: each worker repeats one of these ---------------------------------------------------


async def half_open(target: Target) -> None:
    """Connect and send nothing."""
    async with target.connected(plain=True) as (reader, _):
        await ended(reader)


async def hello_only(target: Target) -> None:
    """Send a truncated TLS ClientHello."""
    async with target.connected(plain=True) as (reader, writer):
        writer.write(b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03" + secrets.token_bytes(99))
        await ended(reader)


async def garbage(target: Target) -> None:
    """Send random bytes."""
    async with target.connected(plain=True) as (reader, writer):
        writer.write(secrets.token_bytes(4096) + b"\r\n\r\n")
        await ended(reader)


async def drip_head(target: Target) -> None:
    """Send HTTP headers at two bytes per second."""
    await _drip(target, post(b"", "probe"))


async def drip_body(target: Target) -> None:
    """Send the first 100 bytes of a valid exchange, and the rest at two bytes per second."""
    await _drip(target, post(target.exchange(next(target.seqs)), "exchange"), start=100)


async def _drip(target: Target, data: bytes, start: int = 0) -> None:
    async with target.connected() as (reader, writer):
        writer.write(data[:start])
        for at in range(start, len(data)):
            writer.write(data[at : at + 1])
            with suppress(TimeoutError):
                async with asyncio.timeout(0.5):
                    await ended(reader)
                    return


async def deaf(target: Target) -> None:
    """Keep requesting the model without reading any response."""
    pull = post(target.packet(Pull()), "pull") * 50
    async with target.connected() as (_, writer):
        while True:
            writer.write(pull)
            await writer.drain()


async def oversized_head(target: Target) -> None:
    """Send a megabyte of HTTP headers."""
    async with target.connected() as (reader, writer):
        writer.write(b"POST /v1/probe HTTP/1.1\r\n" + b"X: %s\r\n" % (b"y" * 3000) * 350)
        await ended(reader)


async def oversized_header(target: Target) -> None:
    """Send a message whose header claims two gigabytes."""
    async with target.connected() as (reader, writer):
        writer.write(post(b"\xff\xff\xff\x7f" + bytes(1 << 16), "exchange"))
        await ended(reader)


async def wrong_length(target: Target) -> None:
    """Declare a Content-Length of 2^50 bytes."""
    async with target.connected() as (reader, writer):
        writer.write(post(target.exchange(0), "exchange", length=2**50))
        await ended(reader)


async def bomb(target: Target) -> None:
    """Send a gzip bomb: 64 MiB of zeros in 64 kB."""
    async with target.connected() as (reader, writer):
        writer.write(post(BOMB, "exchange", more=b"Content-Encoding: gzip\r\n"))
        await ended(reader)


async def pipelined(target: Target) -> None:
    """Send a hundred pipelined probes."""
    async with target.connected() as (reader, writer):
        writer.write(post(target.packet(Probe()), "probe") * 100)
        for _ in range(100):
            await read_response(reader)


async def crowd(target: Target) -> None:
    """Request the status once and keep the connection open."""
    async with target.connected() as (reader, writer):
        writer.write(b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await read_response(reader)
        await ended(reader)


async def flood(target: Target) -> None:
    """Send valid exchanges as fast as they are answered."""
    async with target.connected() as (reader, writer):
        while True:
            writer.write(post(target.exchange(next(target.seqs)), "exchange"))
            await read_response(reader)


BOMB = gzip.compress(bytes(64 << 20))


@dataclass(frozen=True)
class Attack:
    """One kind of attack.

    Attributes:
        attempt: what each worker repeats.
        attacker: a "member" has the swarm's key, a "stranger" does not.
        workers: number of concurrent workers.
    """

    attempt: Callable[[Target], Awaitable[None]]
    attacker: str = "stranger"
    workers: int = WORKERS


ATTACKS = {
    "half-open": Attack(half_open),
    "hello-only": Attack(hello_only),
    "garbage": Attack(garbage),
    "1000-connections": Attack(crowd, "member", 1000),
    "drip-head": Attack(drip_head, "member"),
    "drip-body": Attack(drip_body, "member"),
    "deaf": Attack(deaf, "member"),
    "oversized-head": Attack(oversized_head, "member"),
    "oversized-header": Attack(oversized_header, "member"),
    "wrong-length": Attack(wrong_length, "member"),
    "bomb": Attack(bomb, "member"),
    "pipelined": Attack(pipelined, "member"),
    "flood": Attack(flood, "member", 8),
}


async def attack(name: str, target: Target) -> None:
    """Run an attack until this process is killed."""
    what, tries = ATTACKS[name], asyncio.Semaphore(0)

    async def worker() -> None:
        while True:
            await tries.acquire()
            with suppress(OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
                await what.attempt(target)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(what.workers):
            tasks.create_task(worker())
        while True:
            for _ in range(TRIES_PER_S // 100):
                if tries.locked():
                    tries.release()
            await asyncio.sleep(0.01)


# --- the measurement -----------------------------------------------------------------------------


def honest_rate(anna: Running, boris: Running, seconds: float) -> tuple[float, int]:
    """Return the exchanges per second that boris completed, and anna's peak memory in bytes."""
    before, most = boris.status(), 0
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        _pause(0.1)
        most = max(most, anna.rss_bytes())
    after = boris.status()
    return (_mixed(after) - _mixed(before)) / (after["uptime_s"] - before["uptime_s"]), most


def _mixed(now: Mapping[str, Any]) -> int:
    return sum(int(role.get("flow", 0)) for role in now["exchanges"].values())


def _refusals(now: Mapping[str, Any]) -> Counter[str]:
    """A node's refusals by reason, summed over all senders."""
    return sum((Counter(reasons) for reasons in now["refusals"].values()), Counter())


def budget_bytes(limits: LimitsConfig, parameters: int) -> int:
    """The memory growth that the limits allow under attack."""
    return (
        limits.connections * STALLED_BYTES
        + max(limits.reply_cache_bytes, 2 * 4 * parameters)
        + limits.max_peers * _KNOWN_BYTES
    )


def measure(
    name: str, anna: Running, boris: Running, seconds: float, key: SwarmKey | None
) -> dict[str, Any]:
    """Measure one attack, with a baseline before and after it."""
    quiet, rest = honest_rate(anna, boris, seconds)
    now = anna.status()
    target = {key: now[key] for key in ("swarm", "layout", "parameters", "age")}
    target |= {"host": "127.0.0.1", "port": anna.port, "id": secrets.token_hex(16)}
    if key is not None and ATTACKS[name].attacker == "member":
        target["key"] = key.text
    command = [sys.executable, __file__, f"--attack={name}", json.dumps(target)]
    attacker = subprocess.Popen(command, stdout=subprocess.PIPE)
    try:
        attacker.stdout.readline()  # it has finished its imports
        _pause(1.0)
        during, most = honest_rate(anna, boris, seconds)
        assert attacker.poll() is None, f"the attack '{name}' itself failed"
    finally:
        attacker.kill()
        attacker.communicate()
    counted = _refusals(anna.status()) - _refusals(now)
    _pause(1.0)
    again, _ = honest_rate(anna, boris, seconds)
    ((reason, count),) = counted.most_common(1) or [("", 0)]
    return {
        "attack": name,
        "attacker": ATTACKS[name].attacker,
        "baseline_per_s": (quiet + again) / 2,
        "attacked_per_s": during,
        "ratio": during / ((quiet + again) / 2),
        "extra_mb": max(most - rest, 0) / 1e6,
        "budget_mb": budget_bytes(LimitsConfig(), now["parameters"]) / 1e6,
        "refusals": count,
        "reason": reason[:48],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--attacks", nargs="+", choices=ATTACKS, default=list(ATTACKS))
    parser.add_argument("--seconds", type=float, default=10.0, help="duration of each measurement")
    parser.add_argument("--tls", action="store_true", help="use a swarm with a key")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    parser.add_argument("--attack", help=argparse.SUPPRESS)
    parser.add_argument("target", nargs="?", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.attack:
        print("ready", flush=True)
        asyncio.run(attack(args.attack, Target(**json.loads(args.target))))
    rows = []
    key = SwarmKey.new() if args.tls else None
    with nodes(key=key, is_open=key is None) as group:
        anna = group.start("digits-numpy", *_NODE, "--name", "anna", "--shard", "1/2")
        peer = ("--peer", f"127.0.0.1:{anna.port}")
        boris = group.start("digits-numpy", *_NODE, *peer, "--name", "boris", "--shard", "2/2")
        boris.until(lambda now: _mixed(now) > 20)
        for name in args.attacks:
            _pause(_SETTLE_S)
            rows.append(measure(name, anna, boris, args.seconds, key))
            print(table(rows[-1:]), file=sys.stderr)
        assert all(node.process.poll() is None for node in group.running), "a node has exited"
    print(table(rows))
    finish(
        {"tls": args.tls, "attacks": rows},
        as_json=args.json,
        packages=["aiohttp", "numpy", "msgpack"],
    )


if __name__ == "__main__":
    main()
