"""Runs simulated nodes, and names all that one of them puts into its packets."""

from dataclasses import fields, is_dataclass

import numpy as np
from pydantic import BaseModel

from p2pfl.build.preparation import load_task
from p2pfl.core.privacy.budget import Budget
from p2pfl.core.replication.kinds import KINDS
from p2pfl.core.results.seal import Fact
from p2pfl.core.wire import wire
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.task.factory import build_learner
from p2pfl.products.tables.analytics.findings import Findings
from p2pfl.products.tables.task.task import TableTask
from p2pfl.sim.network import Network
from p2pfl.sim.program import Program
from tests.results.seals.runs import until_ended
from tests.sim.sites import Sites


class Configured(Sites):
    """Tables or tasks with exactly these configurations."""

    def __init__(self, folder, configs):
        super().__init__(folder)
        self._configs = configs
        for config in configs:
            self.add(config.name, step_s=0.1)

    def run_to_the_end(self):
        async def script():
            self.start()
            await until_ended(*self.world.hosts, within_s=300)

        self.play(script)

    def _program(self, place, starts):
        config, mechanism = self._configs[place], None
        self.world.hosts[place].kept_models_bytes = config.kept_models_bytes
        if config.privacy.is_on:
            mechanism = Mechanism(Budget(config.privacy), np.random.default_rng(place).bytes)
        if config.task.endswith(".csv"):
            table = TableTask(config, place, None)
            return Program(table.first_learner(mechanism), config, table.follower)
        task, _ = load_task(config, allow_code=True)
        return Program(build_learner(task, mechanism, swarm=config.swarm, seed=place), config)


def record(monkeypatch, name):
    """Return a list that gets every packet of the node with this name."""
    packets, receive = [], Network._receive

    def recording(network, packet, source):
        if packet.name == name:
            packets.append(packet)
        return receive(network, packet, source)

    monkeypatch.setattr(Network, "_receive", recording)
    return packets


def told(packets):
    """The fields that are neither empty nor 0 in some packet, as `Class.field` or `kind.name`."""
    found, documents = set(), {}
    me = packets[0].sender
    for packet in packets:
        found |= {*_filled(packet, me), *(f"extension.{name}" for name in packet.extensions)}
        for status in packet.statuses:
            if status.node == packet.sender:
                found |= {f"status.{k}" for k, v in wire.unpack_values(status.values).items() if v}
        assert not getattr(packet.body, "compressed", b""), "use the fixture plain_documents"
        for piece in getattr(packet.body, "pieces", ()):
            if piece.author == packet.sender:
                data = documents.setdefault((piece.name, piece.version, piece.size), bytearray())
                data[piece.start : piece.start + len(piece.data)] = piece.data
    for (name, _, size), data in documents.items():
        found.add(f"document.{name}")
        if 0 < size == len(data):
            parse = Findings.unpack if name == "findings" else KINDS[name].parse
            found.update(_filled(parse(bytes(data)), me))
    return found


def _filled(value, me):
    if getattr(value, "node", me) != me:
        return  # it only passes this on
    if isinstance(value, Fact):
        yield f"fact.{value.name}"
    elif isinstance(value, tuple | list):
        for item in value:
            yield from _filled(item, me)
    elif isinstance(value, BaseModel) or is_dataclass(value):
        names = [one.name for one in fields(value)] if is_dataclass(value) else dict(value)
        for name in names:
            inner = getattr(value, name)
            if getattr(inner, "ndim", 0) or inner:
                yield f"{type(value).__name__}.{name}"
                if name not in _AS_A_WHOLE:
                    yield from _filled(inner, me)


_AS_A_WHOLE = {"payload", "noised", "spec"}
"""Raw values, a summary with noise, and what the sites derive from their summaries."""
