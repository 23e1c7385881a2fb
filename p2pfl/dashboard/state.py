"""The dashboard's state: a `Journal` wrapper that keeps recent events and builds views.

    record(event)   forwards the event, stores it and publishes it to live streams
    json(since)     the view, with the curve points that are newer than `since`
    run()           polls the node's status for the curves of other nodes
    offer_reports() sends open streams the report, once the run has ended
    take_leave()    sends them the last view and the report, before the node's process exits

Memory is bounded, and views are built only on request. Concurrent clients share one cached view; an
expensive one (a thousand nodes) is cached for longer. A slow watcher loses events.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from p2pfl import product_loader
from p2pfl.core.durations import CostPause
from p2pfl.core.events import (
    ACCEPTED,
    REFUSED,
    REJECTED,
    Evaluated,
    Event,
    Exchanged,
    Fault,
    MemberChanged,
    Notice,
    Started,
    Stopped,
)
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.reachability import VIA
from p2pfl.core.replication.documents import Document
from p2pfl.core.wire.messages import Status
from p2pfl.dashboard import wording
from p2pfl.dashboard.curves import Curves
from p2pfl.dashboard.view import LINK_S, listed, number, reports, swarm_figures, view
from p2pfl.lan.transport.cache import TTL_FACTOR, Cached
from p2pfl.ports import Clock, Journal
from p2pfl.support.text import json_text

if TYPE_CHECKING:
    from p2pfl.node import Node

MERGES, TIMELINE = 50, 200

_MAX_PEERS = 2048
"""Peers whose last exchange, incarnation or refusal is remembered; the oldest goes first."""

_MAX_QUEUED = 256
"""Maximum number of queued events per watcher."""

_FRESH_S = 0.5
"""Minimum cache lifetime of a view."""

_POLL_S, _POLL_FACTOR = 5.0, 500.0
"""Minimum polling interval: in seconds, and as a multiple of the time that a poll takes."""

_RATES_S = 10.0
"""Window over which rates are averaged; longer if there was no poll within it."""

_REFUSED_AGAIN_S = 60.0

_REPORT_POLL_S, _REPORT_RETRY_S = 0.5, 5.0


@dataclass(slots=True, eq=False)
class Watcher:
    """A client of the live stream; publishing to it never blocks.

    Attributes:
        host: the client's address.
        events: queued server-sent events; the oldest are dropped on overflow.
        wakeup: set when an event is queued or the stream is closed.
        is_closed: the node is shutting down, or the stream was evicted.
    """

    host: str = ""
    events: deque[bytes] = field(default_factory=lambda: deque(maxlen=_MAX_QUEUED))
    wakeup: asyncio.Event = field(default_factory=asyncio.Event)
    is_closed: bool = False

    def end(self) -> None:
        """Close the stream after the queued events."""
        self.is_closed = True
        self.wakeup.set()

    def take(self) -> bytes:
        """Remove and return all queued events."""
        self.wakeup.clear()
        taken = b"".join(self.events)
        self.events.clear()
        return taken


def encode_event(kind: str, data: bytes) -> bytes:
    """Encode a server-sent event; `data` is one line."""
    return b"event: " + kind.encode() + b"\ndata: " + data + b"\n\n"


class DataReport:
    """Makes `/v1/data` from published documents only, off the event loop, and after a change."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._report: Callable[[Collection[Document], Collection[str]], bytes] | None = None
        self._json = b""
        self._made_from: tuple[int, set[str]] | None = None
        self._fresh_until = 0.0
        self._ttl = CostPause(TTL_FACTOR)
        self._making = asyncio.Lock()

    @property
    def has_sites(self) -> bool:
        """Whether some member has published anything of a table."""
        return any(map(self._node.documents.store.named, product_loader.TABLE_DOCUMENTS))

    async def json(self) -> bytes:
        """The `tables.analytics.report.Report`."""
        node = self._node
        async with self._making:
            live = set(node.peers.present())
            sources = node.documents.store.changes, live
            began = node.clock()
            if sources != self._made_from and began >= self._fresh_until:
                self._json = await asyncio.to_thread(self._make, node.documents_of_run(), live)
                self._made_from = sources
                self._fresh_until = began + self._ttl.record(node.clock() - began)
        return self._json

    def _make(self, documents: Collection[Document], live: Collection[str]) -> bytes:
        self._report = self._report or product_loader.reporter(self._node.config.swarm)
        return self._report(documents, live)


class DashboardState:
    """A `Journal` that also keeps what the dashboard displays.

    Args:
        journal: where the events go.
        wall: Unix seconds.
        clock: monotonic seconds.

    Attributes:
        journal: as given.
        status: returns the node's `/v1/status`; set by `DashboardServer.mount`.
        data: the report on the sites' tables; set once there is a node.
        make_report: returns the report on the model with an id, or None if it has none; it blocks.
        roster: returns the entry `roster` of the view, at a site that has one.
        watchers: the open live streams, the newest last.
        nodes: how many are in the latest view.
    """

    def __init__(
        self,
        journal: Journal,
        *,
        wall: Callable[[], float] = time.time,
        clock: Clock = time.monotonic,
    ) -> None:
        self.journal = journal
        self.status: Callable[[], Mapping[str, Any]]
        self.data: DataReport | None = None
        self.make_report: Callable[[str], str | None] = lambda model_id: None
        self.roster: Callable[[], Mapping[str, Any] | None] = lambda: None
        self.watchers: list[Watcher] = []
        self.nodes = 0
        self._wall, self._clock = wall, clock
        self._node, self._started = "", wall()
        self._merges: deque[tuple[float, Exchanged]] = deque(maxlen=MERGES)
        self._timeline: deque[dict[str, Any]] = deque(maxlen=TIMELINE)
        self._incarnations: dict[str, int] = {}
        self._names: dict[str, str] = {}
        self._exchanged_at: dict[str, float] = {}
        self._refused: dict[tuple[str, str], float] = {}
        self._readings: deque[tuple[float, ...]] = deque([(clock(), 0, 0, 0)])
        self._curves = Curves()
        self._versions: dict[str, tuple[int, int]] = {}
        self._ended_with = ""  # the id of the result in the latest view, if the run has ended
        self._report = "", b""  # the id of a model, and the event with its report
        self._reporting = asyncio.Lock()
        self._cached_view = Cached(self._build_view, _FRESH_S, clock)

    # --- events ---------------------------------------------------------------------------------

    def record(self, event: Event) -> None:
        """Forward an event and store what is displayed of it; cheap, and never raises."""
        self.journal.record(event)
        match event:
            case Exchanged():
                self._on_exchange(event)
            case MemberChanged():
                self._on_member(event)
            case Notice(kind="incompatible"):
                host = (event.peer or "").rpartition(":")[0]
                self._on_refusal(host, event.detail, None, f"{event.peer}: {event.detail}")
            case Notice():
                self._add_entry(event.kind, event.peer, event.detail)
            case Fault(kind="training" | "evaluation" | "data" | "bug"):
                # All members can read the entries, and the text of such an error may quote a cell.
                self._add_entry("fault", None, f"{event.kind}: this node's own log has the error")
            case Fault():
                self._add_entry("fault", None, f"{event.kind}: {event.detail}")
            case Evaluated():
                self._curves.node(self._node, self._wall(), event.accuracy, event.loss)
            case Started():
                self._node, self._started = event.node, self._wall()
                how = f"resumed at age {event.age}" if event.resumed else "new model"
                self._add_entry("started", event.node, f"start {event.incarnation}, {how}")
            case Stopped():
                self._add_entry("left", self._node, f"this node stopped: {event.reason}")

    def _on_exchange(self, event: Exchanged) -> None:
        now = self._wall()
        self._merges.append((now, event))
        if event.outcome in ACCEPTED:
            put_bounded(self._exchanged_at, event.peer, now, _MAX_PEERS)
        elif event.outcome.startswith((REFUSED, REJECTED)):
            self._on_refusal(
                event.peer, event.outcome, event.peer, wording.describe_exchange(event)
            )
        if self.watchers:
            self._publish("merge", wording.merge(now, event))

    def _on_refusal(self, source: str, why: str, peer: str | None, detail: str) -> None:
        """Add a refusal to the timeline at most once a minute: refused peers keep retrying."""
        key, now = (source, why), self._wall()
        if now - self._refused.get(key, -math.inf) >= _REFUSED_AGAIN_S:
            put_bounded(self._refused, key, now, _MAX_PEERS)
            self._add_entry("refused", peer, detail)

    def _on_member(self, event: MemberChanged) -> None:
        before = self._incarnations.get(event.peer)
        if before is None and not wording.is_direct(event):
            # known only from rumours: it may be fake, so wait for direct contact
            return
        put_bounded(self._incarnations, event.peer, event.incarnation, _MAX_PEERS)
        kind = wording.kind_of(event, before)
        if kind is not None:
            reason = event.reason
            if before is None and not reason.startswith(VIA):
                reason = wording.FIRST_CONTACT
            self._add_entry(kind, event.peer, wording.describe_change(reason, self._names))

    def _add_entry(self, kind: str, node: str | None, detail: str) -> None:
        entry = {"at": round(self._wall(), 3), "kind": kind, "node": node, "detail": detail}
        self._timeline.append(entry)
        if self.watchers:
            self._publish("timeline", entry)

    def _publish(self, kind: str, data: Mapping[str, Any]) -> None:
        self._send(encode_event(kind, json_text(data).encode()))

    def _send(self, event: bytes) -> None:
        for watcher in self.watchers:
            watcher.events.append(event)
            watcher.wakeup.set()

    # --- the end --------------------------------------------------------------------------------

    def report_event(self) -> bytes:
        """The event with the report on the run's result, for a new stream; empty without one."""
        model_id, event = self._report
        return event if model_id == self._ended_with else b""

    async def offer_reports(self) -> None:
        """Send the report to the open streams whenever a run has ended, until cancelled."""
        while True:
            is_done = await self._offer_report()
            await asyncio.sleep(_REPORT_POLL_S if is_done else _REPORT_RETRY_S)

    async def take_leave(self) -> None:
        """Send the open streams a last view and the report, and close them."""
        if self.watchers:
            # the cached view may be from before the end
            self._cached_view = Cached(self._build_view, _FRESH_S, self._clock)
            self._send(encode_event("view", self.json()[0]))
            await self._offer_report()
        for watcher in self.watchers:
            watcher.end()

    async def _offer_report(self) -> bool:
        """Make and send the report if one is due; False if it is due and cannot be made."""
        async with self._reporting:
            model_id = self._ended_with
            if not (self.watchers and model_id) or model_id == self._report[0]:
                return True
            html = await asyncio.to_thread(self.make_report, model_id)
            if html is None:
                return False
            data = json_text({"model": model_id, "html": html}).encode()
            self._report = model_id, encode_event("report", data)
            self._send(self._report[1])
            return True

    # --- views ----------------------------------------------------------------------------------

    def json(self, since: int = 0) -> tuple[bytes, int]:
        """The view as JSON.

        Args:
            since: a serial; the curves hold only what is newer, 0 for all of it.

        Returns:
            The JSON, and the serial of the newest point in it.
        """
        body, responses = self._cached_view()
        if since not in responses:
            curves, serial = self._curves.json(since), self._curves.serial
            responses[since] = body[:-1] + b',"curves":' + curves + b"}", serial
        return responses[since]

    async def run(self) -> None:
        """Poll the node's status until cancelled."""
        pause = CostPause(_POLL_FACTOR)
        pause.record(0.0)  # the first poll is a cold start
        while True:
            began = self._clock()
            self._update(self.status())
            await asyncio.sleep(max(_POLL_S, pause.record(self._clock() - began)))

    def _build_view(self) -> tuple[bytes, dict[int, tuple[bytes, int]]]:
        """Return the view's JSON without curves, and an empty cache of responses by `since`."""
        status, now = self.status(), self._wall()
        self._update(status)
        for peer in [peer for peer, at in self._exchanged_at.items() if now - at > LINK_S]:
            del self._exchanged_at[peer]
        data = view(status, now=now, started=self._started, exchanged_at=self._exchanged_at)
        data |= {
            "rates": self._rates(),
            "has_tables": self.data is not None and self.data.has_sites,
            "roster": self.roster(),
            "merges": [wording.merge(at, event) for at, event in reversed(self._merges)],
            "timeline": list(reversed(self._timeline)),
        }
        self.nodes = len(data["nodes"])
        progress = data["progress"] or {}
        result = progress.get("result") if progress.get("state") == "ended" else None
        self._ended_with = result["id"] if result else ""
        return json_text(data).encode(), {}

    def _rates(self) -> dict[str, float | None]:
        """Return this node's recent traffic and exchanges per second."""
        first, last = self._readings[0], self._readings[-1]
        seconds, *grown = (after - before for before, after in zip(first, last, strict=True))
        names = ("bytes_in_per_s", "bytes_out_per_s", "exchanges_per_s")
        per_s = [number(each / max(seconds, _FRESH_S)) for each in grown]
        return dict(zip(names, per_s, strict=True))

    def _update(self, status: Mapping[str, Any]) -> None:
        """Update the rates, the curves and the list of contacted members from a status."""
        clock, readings = self._clock(), self._readings
        mixed = sum(status["staleness_histogram"]["counts"])
        readings.append((clock, status["bytes_in"], status["bytes_out"], mixed))
        while len(readings) > 2 and clock - readings[1][0] >= _RATES_S:
            readings.popleft()
        now, reported = self._wall(), reports(status)
        members = listed(status, reported)
        self._names = {member["node"]: member["name"] for member in members if member["name"]}
        for member in members:
            # membership emits no event at first contact with a member known from rumours
            if member["is_met"] and member["node"] not in self._incarnations:
                put_bounded(self._incarnations, member["node"], member["incarnation"], _MAX_PEERS)
                if member["status"] != Status.DEAD:
                    self._add_entry(
                        "joined", member["node"], wording.describe_change(wording.FIRST_CONTACT)
                    )
        known = {self._node, *(member["node"] for member in members)}
        for node, report in reported.items():
            version = report["incarnation"], report["number"]
            if node not in known or self._versions.get(node) == version:
                continue
            self._versions[node] = version
            accuracy, loss = number(report["accuracy"]), number(report["loss"])
            if accuracy is not None or loss is not None:
                self._curves.node(node, now - report["told_ago_s"], accuracy, loss)
        swarm = swarm_figures(status)
        if swarm:
            keys = ("mean_accuracy", "worst_tenth_accuracy", "consensus_distance")
            self._curves.overall(now, *(number(swarm.get(key)) for key in keys))
        self._curves.forget_all_but(known)
        for node in self._versions.keys() - known:
            del self._versions[node]
