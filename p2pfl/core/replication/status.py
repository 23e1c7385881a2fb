"""Status gossip: a small versioned key-value state per node, replicated to all nodes.

States are piggybacked on other messages. Each message carries the sender's state and a few others,
most recently received first, each forwarded a few times (as in SWIM, section 4.1, and
quickwit-oss/chitchat). They are forwarded as opaque bytes, so a new key needs no change here and
passes through nodes that do not know it.

Status is not authenticated. It decides only whether a slow member is waited for and, outside robust
mode, whether the best model is served. A forged state lasts only while it is repeated: one written
`_OVERRIDE_S` later replaces any version.

Every node computes swarm-wide statistics from the states (`summary`). For the consensus distance, a
state includes a sketch of the weights (`sketch.py`). Models move farther in a second than they
are apart, so all nodes sketch at the same time on a shared clock: each advances its clock to the
latest one it receives (Lamport, CACM 21(7), 1978).
"""

from __future__ import annotations

import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.limits import put_bounded
from p2pfl.core.parameters.sketch import BUCKETS
from p2pfl.core.wire import Value, pack_values, unpack_values
from p2pfl.core.wire.messages import NodeStatus
from p2pfl.support.frozen import frozen

REFRESH_S = 1.0
"""Minimum interval between two updates of a node's own state."""

HISTOGRAM = 20
"""Bins of equal width from accuracy 0 to 1."""

_MAX_TRANSMITS = 4
_OVERRIDE_S = 10.0
_CLOCK_MAX_S = 1e9
"""Larger clock values are ignored, because rounding would lose their increments."""
_SKETCH_MAX = 1e6


class _Content:
    """The bytes of a state, parsed on demand: most states are replaced before they are read."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    @cached_property
    def values(self) -> Mapping[str, Value]:
        return unpack_values(self._data)

    @cached_property
    def clock_ms(self) -> Value:
        return unpack_values(self._data, only="clock_ms").get("clock_ms")


_CONTENTS: WeakValueDictionary[bytes, _Content] = WeakValueDictionary()
"""Every node holds every state, so the nodes of one process share the parsing and its memory."""


@frozen
class StatusEntry:
    """The latest known state of one node.

    Attributes:
        status: the message as received.
        written_at: when it was written, on the local clock.
    """

    status: NodeStatus
    written_at: float
    content: _Content

    @classmethod
    def of(cls, status: NodeStatus, written_at: float) -> StatusEntry:
        """Return the entry for a message."""
        data = status.values
        content = _CONTENTS.get(data) or _CONTENTS.setdefault(data, _Content(data))
        return cls(status, written_at, content)

    @property
    def values(self) -> Mapping[str, Value]:
        """Its content, validated; it must not be changed."""
        return self.content.values

    @property
    def version(self) -> tuple[int, int]:
        """(incarnation, version); larger is newer."""
        return self.status.incarnation, self.status.version

    def to_send(self, now: float) -> NodeStatus:
        """Return the message with its current age."""
        status, ago_s = self.status, max(now - self.written_at, 0.0)
        return NodeStatus(status.node, status.incarnation, status.version, ago_s, status.values)


class StatusGossip:
    """Stores the states of all nodes and selects those to forward.

    Args:
        me, incarnation: of this node.
        max_forwarded: maximum number of other nodes' states per message.
        limit: maximum number of states stored; the least recently updated is evicted.
        is_live: whether a node is a live member; states of other nodes are ignored.
    """

    def __init__(
        self,
        me: str,
        incarnation: int,
        *,
        max_forwarded: int,
        limit: int,
        is_live: Callable[[str], bool],
    ) -> None:
        self._me, self._incarnation = me, incarnation
        self._max_forwarded, self._limit, self._is_live = max_forwarded, limit, is_live
        self._own: StatusEntry | None = None
        self._others: dict[str, StatusEntry] = {}
        # node -> transmit count; the last entry is sent next
        self._queue: OrderedDict[str, int] = OrderedDict()
        self._ahead_s = 0.0
        # reader -> node -> the version that it was sent last, least recently sent first
        self._sent: dict[str, dict[str, tuple[int, int]]] = {}

    def shared_clock(self, now: float) -> float:
        """Return the time on the swarm's shared clock, accurate up to message latency."""
        return now + self._ahead_s

    def is_due(self, now: float) -> bool:
        """Whether this node's state is due for an update."""
        return self._own is None or now - self._own.written_at >= REFRESH_S

    def write(self, values: Mapping[str, Value], now: float) -> None:
        """Replace this node's state and increment its version."""
        version = 1 if self._own is None else self._own.status.version + 1
        clock_ms = round(1000 * self.shared_clock(now))
        packed = pack_values({"clock_ms": clock_ms, **values})
        status = NodeStatus(self._me, self._incarnation, version, 0.0, packed)
        self._own = StatusEntry.of(status, now)

    def piggyback(self, reader: str, now: float, *, brief: bool = False) -> tuple[NodeStatus, ...]:
        """Return the states for a message to `reader`; each call counts as a transmission.

        A `brief` message, one without a model, forwards one state at most: states would otherwise
        be nearly all of an idle node's traffic.
        """
        most = min(self._max_forwarded, 1) if brief else self._max_forwarded
        entries, again = [self._own] if self._own is not None else [], []
        while self._queue and len(entries) <= most:
            node, times = self._queue.popitem()
            if not self._is_live(node):
                continue
            if node != reader:
                entries.append(self._others[node])
                times += 1
            if times < _MAX_TRANSMITS:
                again.append((node, times))
        for node, times in again:
            self._queue[node] = times
            self._queue.move_to_end(node, last=False)
        return tuple([entry.to_send(now) for entry in entries])

    def missed_by(self, reader: str, now: float) -> tuple[NodeStatus, ...]:
        """As `piggyback`, for a reader that may get the states from nobody else.

        It is sent, in turn, those that it lacks: a busier reader would use up their transmissions.
        """
        sent = {n: v for n, v in self._sent.get(reader, {}).items() if n in self._others}
        put_bounded(self._sent, reader, sent, self._limit)
        turn = [*(node for node in self._others if node not in sent), *sent]
        due = [n for n in turn if n != reader and sent.get(n) != self._others[n].version]
        entries = [self._own] if self._own is not None else []
        for node in [node for node in due if self._is_live(node)][: self._max_forwarded]:
            entries.append(self._others[node])
            put_bounded(sent, node, self._others[node].version, self._limit)
        return tuple([entry.to_send(now) for entry in entries])

    def receive(self, statuses: Iterable[NodeStatus], now: float) -> None:
        """Merge the states from a member's message, ignoring outdated ones."""
        for status in statuses:
            node, written_at, known = status.node, now - status.ago_s, self._others.get(status.node)
            if node == self._me or not self._is_live(node):
                continue
            version = status.incarnation, status.version
            if known and version <= known.version and written_at < known.written_at + _OVERRIDE_S:
                continue
            self._others.pop(node, None)
            if len(self._others) >= self._limit:
                oldest = next(iter(self._others))
                del self._others[oldest]
                self._queue.pop(oldest, None)
            entry = self._others[node] = StatusEntry.of(status, written_at)
            self._queue[node] = 0
            self._queue.move_to_end(node)
            clock_ms = entry.content.clock_ms
            if isinstance(clock_ms, int) and clock_ms / 1000 + status.ago_s <= _CLOCK_MAX_S:
                self._ahead_s = max(self._ahead_s, clock_ms / 1000 - written_at)

    def others(self) -> tuple[StatusEntry, ...]:
        """Return the states of other nodes, including dead ones, in no particular order."""
        return tuple(self._others.values())

    def values_of(self, node: str) -> Mapping[str, Value]:
        """Return the latest state of a node, which may be this one; empty if there is none."""
        entry = self._own if node == self._me else self._others.get(node)
        return entry.values if entry else {}

    def live(self, is_left_out: Callable[[str], bool] | None = None) -> list[Mapping[str, Value]]:
        """Return the states of live nodes, starting with this node's."""
        others = [
            entry.values
            for node, entry in self._others.items()
            if self._is_live(node) and not (is_left_out and is_left_out(node))
        ]
        return [self._own.values if self._own else {}, *others]


def summary(states: Sequence[Mapping[str, Value]]) -> dict[str, Any]:
    """Compute swarm-wide statistics.

    Args:
        states: one per node, at least one; only `accuracy` and `loss` are read.

    Returns:
        `count` of the nodes, `reporting` (the share that has an accuracy), `mean_accuracy`,
        `worst_tenth_accuracy` (mean of the worst tenth, at least one node), `mean_loss`, and the
        `histogram` of accuracies: `edges` and the `share` of nodes between them.
    """
    accuracy, losses = _numbers(states, "accuracy", 0.0, 1.0), _numbers(states, "loss")
    counts, edges = np.histogram(accuracy, HISTOGRAM, (0.0, 1.0))
    worst = accuracy[: max(1, round(len(accuracy) / 10))]
    return {
        "count": len(states),
        "reporting": len(accuracy) / len(states),
        "mean_accuracy": float(accuracy.mean()) if len(accuracy) else None,
        "worst_tenth_accuracy": float(worst.mean()) if len(accuracy) else None,
        "mean_loss": float(losses.mean()) if len(losses) else None,
        "histogram": {
            "edges": [round(float(edge), 6) for edge in edges],
            "share": (counts / max(len(accuracy), 1)).tolist(),
        },
    }


def consensus_distance(states: Sequence[Mapping[str, Value]]) -> float | None:
    """Root mean square distance of the models to their mean, estimated from sketches.

    Only sketches taken at the same moment are comparable. While updates are still spreading, the
    variances within each moment are pooled (analysis of variance).

    Args:
        states: of all nodes; `moment` is when `sketch` was made, on the shared clock.

    Returns:
        None where no two sketches are of one moment; 0 for a single node.
    """
    moments: defaultdict[int, list[NDArray[np.float64]]] = defaultdict(list)
    for state in states:
        sketch, moment = state.get("sketch"), state.get("moment")
        if not isinstance(sketch, list) or len(sketch) != BUCKETS or not isinstance(moment, int):
            continue
        if all(isinstance(value, float) for value in sketch):
            moments[moment].append(np.clip(np.array(sketch, float), -_SKETCH_MAX, _SKETCH_MAX))
    known = [np.stack(sketches) for sketches in moments.values()]
    count, free = sum(map(len, known)), sum(len(sketches) - 1 for sketches in known)
    if not free:
        return 0.0 if len(states) == 1 else None
    squares = sum(((entry - entry.mean(axis=0)) ** 2).sum() for entry in known)
    return math.sqrt(squares / free * (count - 1) / count)


def _numbers(
    states: Iterable[Mapping[str, Value]],
    key: str,
    least: float = -math.inf,
    most: float = math.inf,
) -> NDArray[np.float64]:
    """Return the numeric values of a key, clamped to the bounds and sorted."""
    found = [
        min(max(float(value), least), most)
        for state in states
        if isinstance(value := state.get(key), int | float)
    ]
    return np.sort(np.array(found, np.float64))
