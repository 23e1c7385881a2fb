"""What the dashboard remembers: a journal in front of the journal, with a short memory.

    record(event)   passes on, remembers, tells whoever watches
    json(since)     the view, with the curves' points that are newer than `since`
    run()           now and then looks at what the others tell, for their curves

Rule of the file: bounded, and idle while nobody watches: sentences, views and JSON are made when
somebody asks. A view is made once for all who ask at about the same time, however many they are;
one that takes long (a thousand nodes) is made more rarely. A watcher that is slow loses events.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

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
from p2pfl.core.messages import Status
from p2pfl.dashboard import wording
from p2pfl.dashboard.curves import Curves
from p2pfl.dashboard.view import LINK_S, listed, number, reports, view
from p2pfl.lan.cache import Cached
from p2pfl.ports import Clock, Journal
from p2pfl.text import json_text

MERGES, TIMELINE = 50, 200

_KNOWN = 2048
"""Peers whose last exchange, incarnation or refusal is remembered; the oldest goes first."""

_WAITING = 256
"""Events that wait for one watcher."""

_FRESH_S = 0.5
"""Whoever asks again within it gets the same view."""

_LOOK_S, _LOOK_SHARE = 5.0, 500.0
"""Pause between two looks at the others while nobody watches: at least so long, and so many times
as long as a look takes."""

_RATES_S = 10.0
"""Rates are of so long, or of longer if nobody looked meanwhile."""

_REFUSED_AGAIN_S = 60.0


@dataclass(slots=True, eq=False)
class Watcher:
    """Somebody who watches; telling never waits for it.

    Attributes:
        host: where it is.
        events: server-sent events that wait for it; the oldest are lost if it is slow.
        has_news: set when there is one, or when it is to end.
        is_over: the node stops, or somebody else takes this place.
    """

    host: str = ""
    events: deque[bytes] = field(default_factory=lambda: deque(maxlen=_WAITING))
    has_news: asyncio.Event = field(default_factory=asyncio.Event)
    is_over: bool = False

    def end(self) -> None:
        """It is to end once it has read what waits."""
        self.is_over = True
        self.has_news.set()

    def take(self) -> bytes:
        """What waits, all of it."""
        self.has_news.clear()
        taken = b"".join(self.events)
        self.events.clear()
        return taken


def sent(kind: str, data: bytes) -> bytes:
    """A server-sent event; `data` is one line."""
    return b"event: " + kind.encode() + b"\ndata: " + data + b"\n\n"


class DashboardState:
    """The `Journal` of a node that can be looked at.

    Args:
        journal: where the events go.
        wall: Unix seconds.
        clock: monotonic seconds.

    Attributes:
        journal: as given.
        status: what the node says of itself, as in `/v1/status`; set once it is served.
        watchers: who watches now, the newest last.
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
        self.watchers: list[Watcher] = []
        self.nodes = 0
        self._wall, self._clock = wall, clock
        self._node, self._started = "", wall()
        self._merges: deque[tuple[float, Exchanged]] = deque(maxlen=MERGES)
        self._timeline: deque[dict[str, Any]] = deque(maxlen=TIMELINE)
        self._incarnations: dict[str, int] = {}
        self._exchanged_at: dict[str, float] = {}
        self._refused: dict[tuple[str, str], float] = {}
        self._readings: deque[tuple[float, ...]] = deque([(clock(), 0, 0, 0)])
        self._curves = Curves()
        self._versions: dict[str, tuple[int, int]] = {}
        self._look = Cached(self._looked, _FRESH_S, clock)

    # --- what happens ---------------------------------------------------------------------------

    def record(self, event: Event) -> None:
        """Pass an event on, and keep what is shown of it; cheap, and never raises."""
        self.journal.record(event)
        match event:
            case Exchanged():
                self._exchanged(event)
            case MemberChanged():
                self._changed(event)
            case Notice(kind="incompatible"):
                host = (event.peer or "").rpartition(":")[0]
                self._refusal(host, event.detail, None, f"{event.peer}: {event.detail}")
            case Notice():
                self._note(event.kind, event.peer, event.detail)
            case Fault():
                self._note("fault", None, f"{event.kind}: {event.detail}")
            case Evaluated():
                self._curves.node(self._node, self._wall(), event.accuracy, event.loss)
            case Started():
                self._node, self._started = event.node, self._wall()
                how = f"goes on at age {event.age}" if event.resumed else "begins anew"
                self._note("started", event.node, f"start {event.incarnation}, {how}")
            case Stopped():
                self._note("left", self._node, f"this node stopped: {event.reason}")

    def _exchanged(self, event: Exchanged) -> None:
        now = self._wall()
        self._merges.append((now, event))
        if event.outcome in ACCEPTED:
            _put(self._exchanged_at, event.peer, now)
        elif event.outcome.startswith((REFUSED, REJECTED)):
            self._refusal(event.peer, event.outcome, event.peer, wording.why(event))
        if self.watchers:
            self._tell("merge", wording.merge(now, event))

    def _refusal(self, whose: str, why: str, peer: str | None, detail: str) -> None:
        """Told once a minute: whoever is refused asks again and again."""
        key, now = (whose, why), self._wall()
        if now - self._refused.get(key, -math.inf) >= _REFUSED_AGAIN_S:
            _put(self._refused, key, now)
            self._note("refused", peer, detail)

    def _changed(self, event: MemberChanged) -> None:
        before = self._incarnations.get(event.peer)
        if before is None and not wording.is_own_word(event):
            # only heard of: it may be made up, and is no news before it speaks
            return
        _put(self._incarnations, event.peer, event.incarnation)
        kind = wording.kind_of(event, before)
        if kind is not None:
            reason = wording.FIRST_WORD if before is None else event.reason
            self._note(kind, event.peer, wording.of_member(reason))

    def _note(self, kind: str, node: str | None, detail: str) -> None:
        noted = {"at": round(self._wall(), 3), "kind": kind, "node": node, "detail": detail}
        self._timeline.append(noted)
        if self.watchers:
            self._tell("timeline", noted)

    def _tell(self, kind: str, what: Mapping[str, Any]) -> None:
        event = sent(kind, json_text(what).encode())
        for watcher in self.watchers:
            watcher.events.append(event)
            watcher.has_news.set()

    # --- what is known --------------------------------------------------------------------------

    def json(self, since: int = 0) -> tuple[bytes, int]:
        """The view as JSON.

        Args:
            since: a serial; the curves hold only what is newer, 0 for all of it.

        Returns:
            The JSON, and the serial of the newest point in it.
        """
        body, whole = self._look()
        if since not in whole:
            curves, serial = self._curves.json(since), self._curves.serial
            whole[since] = body[:-1] + b',"curves":' + curves + b"}", serial
        return whole[since]

    async def run(self) -> None:
        """Look at what the others tell now and then, until cancelled."""
        while True:
            began = self._clock()
            self._learn(self.status())
            took_s = self._clock() - began
            await asyncio.sleep(max(_LOOK_S, _LOOK_SHARE * took_s))

    def _looked(self) -> tuple[bytes, dict[int, tuple[bytes, int]]]:
        """A view without its curves, as JSON, and room for those that are asked for with it."""
        status, now = self.status(), self._wall()
        self._learn(status)
        for peer in [peer for peer, at in self._exchanged_at.items() if now - at > LINK_S]:
            del self._exchanged_at[peer]
        found = view(status, now=now, started=self._started, exchanged_at=self._exchanged_at) | {
            "rates": self._rates(),
            "merges": [wording.merge(at, event) for at, event in reversed(self._merges)],
            "timeline": list(reversed(self._timeline)),
        }
        self.nodes = len(found["nodes"])
        return json_text(found).encode(), {}

    def _rates(self) -> dict[str, float | None]:
        """What the counters of this node grew by, a second, over the last seconds."""
        first, last = self._readings[0], self._readings[-1]
        seconds, *grown = (after - before for before, after in zip(first, last, strict=True))
        names = ("bytes_in_per_s", "bytes_out_per_s", "exchanges_per_s")
        per_s = [number(each / max(seconds, _FRESH_S)) for each in grown]
        return dict(zip(names, per_s, strict=True))

    def _learn(self, status: Mapping[str, Any]) -> None:
        """Take from a status who has spoken, and what curves and rates are made of."""
        clock, readings = self._clock(), self._readings
        mixed = sum(status["staleness_histogram"]["counts"])
        readings.append((clock, status["bytes_in"], status["bytes_out"], mixed))
        while len(readings) > 2 and clock - readings[1][0] >= _RATES_S:
            readings.popleft()
        now, told = self._wall(), reports(status)
        members = listed(status, told)
        for member in members:
            # somebody who was only heard of: membership has no event for its first word
            if member["is_met"] and member["node"] not in self._incarnations:
                _put(self._incarnations, member["node"], member["incarnation"])
                if member["status"] != Status.DEAD:
                    self._note("joined", member["node"], wording.of_member(wording.FIRST_WORD))
        known = {self._node, *(member["node"] for member in members)}
        for node, report in told.items():
            version = report["incarnation"], report["number"]
            if node not in known or self._versions.get(node) == version:
                continue
            self._versions[node] = version
            accuracy, loss = number(report["accuracy"]), number(report["loss"])
            if accuracy is not None or loss is not None:
                self._curves.node(node, now - report["told_ago_s"], accuracy, loss)
        swarm = status.get("overall")
        if swarm:
            keys = ("mean_accuracy", "worst_tenth_accuracy", "consensus_distance")
            self._curves.overall(now, *(number(swarm.get(key)) for key in keys))
        self._curves.forget_all_but(known)
        for node in self._versions.keys() - known:
            del self._versions[node]


def _put(known: dict[Any, Any], key: Any, value: Any) -> None:
    """Remember, and forget the oldest where there are too many."""
    known.pop(key, None)
    known[key] = value
    if len(known) > _KNOWN:
        del known[next(iter(known))]
