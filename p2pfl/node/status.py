"""Node status: `FIELDS` are gossiped to peers, and `describe` builds the status JSON.

Nothing here affects the node's behaviour. Keys include their unit, ids are never abbreviated, and
names are only labels. If `status.enabled` is off, no status is sent or stored.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

import p2pfl
from p2pfl.core.events import STALENESS_EDGES, Evaluated
from p2pfl.core.links import Basis
from p2pfl.core.messages import Body, CaughtUp, NodeStatus, Status, payload_of
from p2pfl.core.privacy import round_up
from p2pfl.core.score_watch import CHANCE, FALL
from p2pfl.core.sketch import BUCKETS, add_sketch, sketch_seed
from p2pfl.core.status import StatusEntry, StatusGossip, consensus_distance, summary
from p2pfl.core.wire import Value
from p2pfl.node import member_status
from p2pfl.ports import Evaluation
from p2pfl.units import size_text

if TYPE_CHECKING:
    from p2pfl.node.node import Node

NO_DATA = "no data"
"""The state of a member without data."""

_RECENT = 3
_SKETCH_EVERY_S, _LATE_S = 4.0, 0.1
_REST_S_PER_WEIGHT = 5e-7
"""Pause between sketches: 50 times a sketch's cost on a laptop, 10 times on a small device."""


def state_of(node: Node) -> str:
    """Return the node's current activity as one word."""
    if node.responder.is_leaving:
        return "leaving"
    if node.throttle.throttled and not node.throttle.is_only_rate_limited:
        return "throttled"
    if not node.trainer.learner.has_data:
        return NO_DATA
    if (spending := node.trainer.spending) and not spending.is_stepping:
        return "spent" if spending.is_over else "waiting"
    if node.state.is_downloading:
        return "downloading"
    if node.rest.pause_s(node.clock()):
        return "resting"
    if node.trainer.cycles == 0:
        return "starting"
    is_alone = len(set(node.members.alive()) & set(node.members.verified())) == 1
    return "alone" if is_alone else "training"


def format_metrics(found: Evaluated | Evaluation | None) -> str:
    """Format an evaluation's metrics; with the test loss if it has no accuracy."""
    if found is None:
        return ""
    has_loss = found.accuracy is None and not math.isnan(found.loss)
    figures = {**found.metrics, **({"test loss": found.loss} if has_loss else {})}
    return "  ".join(f"{name} {value:.3g}" for name, value in figures.items())


def _privacy(node: Node) -> dict[str, Any]:
    if (spending := node.trainer.spending) is None:
        return {}
    budget = spending.budget
    figures = {key: getattr(budget, key) for key in ("spent", "steps_left", "share_left", "sigma")}
    text = (
        f"epsilon {round_up(budget.spent):g} of {budget.config.epsilon:g} spent, "
        f"{budget.steps_left} steps left; {spending.activity}"
    )
    return budget.config.model_dump(include={"epsilon", "delta"}) | figures | {"text": text}


FIELDS: Mapping[str, Callable[[Node], Value]] = {
    "name": lambda node: node.config.name,
    "state": state_of,
    "age": lambda node: node.state.age,
    "own_steps": lambda node: node.state.own_steps,
    "cycles": lambda node: node.trainer.cycles,
    "cycle_s": lambda node: node.state.cycle_s,
    "loss": lambda node: node.trainer.loss,
    "accuracy": lambda node: node.trainer.evaluation.accuracy if node.trainer.evaluation else None,
    "test": lambda node: format_metrics(node.trainer.evaluation),
    "epsilon_spent": lambda node: _privacy(node).get("spent"),
    "budget_left": lambda node: _privacy(node).get("share_left"),
    "plan_left": lambda node: round(node.throttle.plan.left) if node.throttle.plan else None,
    "downloaded": lambda node: node.puller.download.share,
    "staleness": lambda node: node.recorder.counters.staleness,
    "distance": lambda node: (
        node.recorder.counters.distance if any(node.recorder.counters.staleness_counts) else None
    ),
    "bytes_in": lambda node: node.transport.traffic.bytes_in,
    "bytes_out": lambda node: node.transport.traffic.bytes_out,
    "throttled": lambda node: "; ".join(node.throttle.throttled),
}
"""The status fields that every node gossips; `dashboard.view` defines how they are shown."""


def _fields(node: Node) -> dict[str, Value]:
    return {key: read(node) for key, read in FIELDS.items()}


class SharedStatus:
    """Publishes this node's status and collects that of its peers.

    Args:
        node: the local node.

    Attributes:
        gossip: the states of all nodes.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self.gossip = StatusGossip(
            node.id,
            node.incarnation,
            max_forwarded=node.config.status.reports_per_message,
            limit=node.config.limits.max_peers,
            is_live=lambda peer: (
                node.members.status_of(peer) in (Status.ALIVE, Status.SUSPECT)
                or peer in node.rpc.reachability.indirect
            ),
        )
        self._exchanged_at: dict[str, float] = {}
        self._sketch: dict[str, Value] = {}
        self._distance: float | None = None

    def piggyback(self, to: str, body: Body) -> tuple[NodeStatus, ...]:
        """Return the states for a message to a member, refreshing our own if it is due."""
        now = self._node.clock()
        if self.gossip.is_due(now):
            recent = sorted(self._exchanged_at.items(), key=lambda item: -item[1])
            values: dict[str, Value] = {
                k: v for k, v in _fields(self._node).items() if v is not None
            }
            values["recent"] = [peer for peer, _ in recent]
            values["recent_ago_s"] = [max(now - at, 0.0) for _, at in recent]
            self.gossip.write(values | self._sketch, now)
        if self._node.rpc.reachability.relies_on_us(to):
            return self.gossip.missed_by(to, now)
        return self.gossip.piggyback(to, now, brief=payload_of(body) is None)

    def on_exchange(self, peer: str, reply: Body | None) -> None:
        """Record a peer as a recent partner if the exchange transferred a model."""
        if payload_of(reply) is None and not isinstance(reply, CaughtUp):
            return
        self._exchanged_at[peer] = self._node.clock()
        if len(self._exchanged_at) > _RECENT:
            del self._exchanged_at[min(self._exchanged_at, key=self._exchanged_at.__getitem__)]

    async def sketch(self) -> None:
        """Periodically sketch the weights and estimate the consensus distance, until cancelled.

        All nodes sketch at the same time and compare the previous period's sketches. The work runs
        in chunks on the event loop, and the period grows with the model size.
        """
        node, clock = self._node, self.gossip.shared_clock
        seed = sketch_seed(node.config.swarm, node.layout.digest)
        every_s = max(_SKETCH_EVERY_S, _REST_S_PER_WEIGHT * node.layout.size)
        while True:
            now_s = clock(node.clock())
            moment = round(now_s / every_s) + 1
            await asyncio.sleep(moment * every_s - now_s)
            if abs(clock(node.clock()) - moment * every_s) > _LATE_S:
                continue  # the device is busy, or the shared clock was set forward
            self._distance = consensus_distance(self.gossip.live())
            found = np.zeros(BUCKETS)
            for _ in add_sketch(node.state.x, seed, found):
                await asyncio.sleep(0)
            self._sketch = {"moment": moment, "sketch": found.tolist()}

    def overall(self) -> dict[str, Any]:
        """Return swarm-wide statistics from the states known to this node."""
        own = _fields(self._node)
        _, *others = self.gossip.live()
        return {**summary([own, *others]), "consensus_distance": self._distance}


def describe(node: Node) -> dict[str, Any]:
    """Return a node's full status as JSON-compatible data."""
    now, state, counters = node.clock(), node.state, node.recorder.counters
    measured, shared = node.trainer.evaluation, node.status
    of_score = node.keeper.public_warnings() if node.keeper else {}
    return {
        **_fields(node),
        "node": node.id,
        "swarm": node.config.swarm,
        "layout": node.layout.digest,
        "parameters": node.layout.size,
        "version": p2pfl.__version__,
        "address": node.transport.address,
        "incarnation": node.incarnation,
        "uptime_s": round(now - node.started_at, 3),
        "cycle_steps": state.cycle_steps,
        "since_cycle_s": round(now - node.trainer.last_cycle_at, 3),
        "metrics": dict(measured.metrics) if measured else {},
        "measured_ago_s": round(now - measured.at, 3) if measured else None,
        "update_share": node.trainer.share,
        "privacy": _privacy(node) or None,
        "topology": node.config.topology,
        "codec": node.config.gossip.codec,
        "neighbours": list(node.initiator.neighbours()),
        "members": [
            {**member, "link": _link(node, member["node"])} for member in member_status.rows(node)
        ],
        "incompatible": {
            address: other.text for address, other in node.incompatible.others.items()
        },
        "exchanges": {"initiator": dict(counters.initiator), "responder": dict(counters.responder)},
        "staleness_cycles": round(counters.staleness, 4),
        "staleness_histogram": {
            # JSON has no infinity: the last bin is open
            "edges": [*STALENESS_EDGES[:-1], None],
            "counts": list(counters.staleness_counts),
            "sum": counters.staleness_sum,
        },
        "pending": len(state.open_exchanges),
        "unresolved": len(state.open_exchanges) - len(state.open_exchanges.in_flight),
        "reply_cache_bytes": state.reply_cache.nbytes,
        "faults": dict(counters.faults),
        "warnings": [
            *node.incompatible.warnings(),
            *node.rpc.settings.warnings(node.members.live()),
            *of_score.values(),
        ],
        "score_fell": int(FALL in of_score),
        "at_chance": int(CHANCE in of_score),
        "throttled": list(node.throttle.throttled),
        "energy_j": node.throttle.energy_j,
        "fault_model": node.config.fault_model,
        "is_keyed": node.transport.authenticates,
        "suspended": node.trust.reputation.suspended(now),
        "denied": sorted(node.trust.denied),
        "refusals": member_status.refusals(node),
        "reports": [_report(known, now) for known in shared.gossip.others()] if shared else [],
        "overall": shared.overall() if shared else None,
    }


def _link(node: Node, peer: str) -> str:
    """How this node exchanges with a peer, and why; empty for whole models in float32."""
    if peer in node.rpc.metered and node.throttle.plan is None:
        return "the peer chooses: data plan"
    link = node.state.times.known(peer)
    if link is None or link.choice is None or link.choice[:2] == ("float32", 1):
        return ""
    codec, share, basis = link.choice
    if basis is Basis.CONFIGURED:
        why = "as configured"
    elif basis is Basis.DATA_PLAN:
        why = "data plan"
    elif basis is Basis.RATE_LIMIT and link.rate_limit < math.inf:
        why = f"limited to {size_text(link.rate_limit)}/s"
    else:
        rate = node.state.times.rate(peer)
        why = f"the link moves {size_text(rate)}/s" if rate < math.inf else "not measured yet"
    return f"{codec}, {100 * share:.3g} %: {why}"


def _report(known: StatusEntry, now: float) -> dict[str, Any]:
    """Convert a peer's gossiped state, whose values are untrusted and may have any type."""
    ago_s, values = max(now - known.written_at, 0.0), known.values
    peers, ago = (
        each if isinstance(each := values.get(key), list) else []
        for key in ("recent", "recent_ago_s")
    )
    return {
        **{key: values.get(key) for key in FIELDS},
        "node": known.status.node,
        "incarnation": known.status.incarnation,
        "number": known.status.version,
        "told_ago_s": round(ago_s, 3),
        "recent": [
            {"peer": peer, "ago_s": round(ago_s + since_s, 3)}
            for peer, since_s in zip(peers, ago, strict=False)
            if isinstance(peer, str) and isinstance(since_s, float)
        ],
    }
