"""Runs a site's `Respondent` on the documents of its node.

The respondent computes and writes to the disk, so it runs in the executor, one call at a time. What
it has saved is then published. The documents are synced more often while a question is open.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from p2pfl.core.replication.documents import Document
from p2pfl.errors import P2pflError, SumError
from p2pfl.node.peers.documents import DocumentGossip
from p2pfl.ports import Clock, Executor
from p2pfl.products.sums.rules import calls
from p2pfl.products.sums.rules.archive import Record
from p2pfl.products.sums.rules.protocol import digest, encode
from p2pfl.products.sums.rules.question import Roster, Values
from p2pfl.products.sums.rules.respondent import Respondent
from p2pfl.products.sums.rules.wording import Waiting
from p2pfl.support.wall_clock import TOLERANCE_S

_POLL_S = 0.1
_RETRY_S = 5.0
"""Without news, it looks this often whether a full disk has room, or a question is too old."""
_BUSY_S = 60.0
"""A question that has got on within this time is likely to do so again at once."""
_BUSY_SYNC_S = 0.5
_OPEN_SYNC_S = 3.0
_HAND_OVER_S = 10.0
_LAST_WORD_S = 1.5
"""Lets the others learn that this site has ended, or they would wait for it in turn."""
_STOPPED = "the node has stopped; an open question goes on when it runs again"


@dataclass(frozen=True, slots=True)
class Overview:
    """A site's questions at one moment; see `Respondent`."""

    records: dict[int, Record]
    waiting: dict[int, Waiting]
    notes: list[str]
    unheard: list[str]
    listed: list[int]
    earlier_listed: list[list[int]] = field(default_factory=list)
    has_ended_listed: bool = False
    outdated: list[int] = field(default_factory=list)

    @classmethod
    def of(cls, site: Respondent) -> Overview:
        """A copy of how they stand now."""
        return cls(
            dict(site.records),
            dict(site.waiting),
            site.notes(),
            site.unheard(),
            site.listed_numbers(),
            site.earlier_listed_numbers(),
            site.has_ended_listed(),
            site.outdated(),
        )


@dataclass(slots=True)
class _Call:
    """A call of `sum` whose total nobody has taken yet."""

    values: bytes
    number: asyncio.Future[int]
    total: asyncio.Future[Values] | None = None


class Sums:
    """The questions of one site; all waits for `begin`.

    Args:
        executor: runs the respondent.
        wall_clock: Unix seconds.

    Attributes:
        roster: that of the respondent; None while there is none.
        overview: is replaced after every step; for this site's people only.
    """

    def __init__(self, executor: Executor, wall_clock: Clock) -> None:
        self.overview = Overview({}, {}, [], [], [])
        self.roster: Roster | None = None
        self._respondent: Respondent | None = None
        self._executor = executor
        self._wall_clock = wall_clock
        self._wall_ahead_s: float | None = None
        self._jobs: deque[tuple[Callable[[Respondent, float], Any], asyncio.Future[Any]]] = deque()
        self._calls: dict[str, _Call] = {}
        self._has_job = asyncio.Event()
        self._has_stepped = asyncio.Event()
        self._has_stopped = False

    def begin(self, respondent: Respondent) -> None:
        """Answer questions with this respondent, which nobody else uses; from any thread."""
        self.overview = Overview.of(respondent)
        self.roster = respondent.roster
        self._respondent = respondent

    async def run(self, gossip: DocumentGossip) -> None:
        """Answer questions until cancelled."""
        store = gossip.store
        seen, due = None, -math.inf
        try:
            while self._respondent is None:  # noqa: ASYNC110 (an event is not thread-safe)
                await asyncio.sleep(_POLL_S)
            while True:
                if self._jobs or store.changes != seen or gossip.clock() >= due:
                    seen, due = store.changes, gossip.clock() + _RETRY_S
                    await self._step(gossip)
                self._has_job.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(0 if self._jobs else _POLL_S):
                        await self._has_job.wait()
        finally:
            self._has_stopped = True
            self._has_stepped.set()

    async def submit[T](self, job: Callable[[Respondent, float], T]) -> T:
        """Call a function of the respondent and the time; `overview` then shows its effect.

        Raises:
            P2pflError: the function has raised it.
            SumError: the disk refuses, or the node has stopped.
        """
        return await self._outcome(self._enqueue(job))

    async def ended(self, number: int) -> Record:
        """Wait for the end of a question.

        Raises:
            SumError: the node has stopped.
        """
        await self._until(lambda: bool(self.overview.records[number].end))
        return self.overview.records[number]

    async def hand_over(self) -> None:
        """Wait a little, before the node stops, for the others to get its last answers.

        The site that answers last has the total at once, while its own answer has not left yet.
        """
        since = self._wall_clock() - _BUSY_S
        if not any(one.end and one.changed_at > since for one in self.overview.records.values()):
            return
        with suppress(TimeoutError, SumError):
            async with asyncio.timeout(_HAND_OVER_S):
                await self._until(lambda: not any(map(_is_owed, self.overview.records.values())))
                await asyncio.sleep(_LAST_WORD_S)

    async def sum(self, name: str, array: ArrayLike) -> Values:
        """See `RunningNode.sum`."""
        values = _checked(name, array)
        own = digest(values.tobytes())
        call = self._calls.get(name)
        if call is None or call.values != own:
            number = self._enqueue(lambda site, now: site.call(name, values.ravel(), now))
            call = self._calls[name] = _Call(own, number)
        try:
            record = await self.ended(await self._outcome(call.number))
            if not record.has_result:
                raise SumError(f"the sum '{name}' has no result: {record.reason}")
            if call.total is None:
                call.total = self._enqueue(lambda site, _: site.take_total(record.number))
            total = await self._outcome(call.total)
        except P2pflError:
            self._forget(name, call)
            raise
        self._forget(name, call)  # but not when cancelled: the next call waits on
        return total.reshape(values.shape)

    def _forget(self, name: str, call: _Call) -> None:
        if self._calls.get(name) is call:
            del self._calls[name]

    def _enqueue[T](self, job: Callable[[Respondent, float], T]) -> asyncio.Future[T]:
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        outcome.add_done_callback(asyncio.Future.exception)  # its caller may have gone
        self._jobs.append((job, outcome))
        self._has_job.set()
        return outcome

    async def _outcome[T](self, outcome: asyncio.Future[T]) -> T:
        await self._until(outcome.done)
        return outcome.result()

    async def _until(self, holds: Callable[[], bool]) -> None:
        while not holds():
            if self._has_stopped:
                raise SumError(_STOPPED)
            await self._has_stepped.wait()

    async def _step(self, gossip: DocumentGossip) -> None:
        job, outcome = self._jobs.popleft() if self._jobs else (None, None)
        now = self._read_wall_clock(gossip.clock())
        returned, documents, self.overview = await self._executor(
            self._work, job, list(gossip.store), now
        )
        for name, data in documents.items():
            gossip.store.publish(name, data, gossip.clock())
        gossip.hurry(self._sync_s(now))
        if outcome is not None and isinstance(returned, P2pflError):
            outcome.set_exception(returned)
        elif outcome is not None:
            outcome.set_result(returned)
        self._has_stepped.set()
        self._has_stepped = asyncio.Event()

    def _read_wall_clock(self, monotonic: float) -> float:
        """Return Unix seconds, and tell the respondent if they have jumped."""
        now = self._wall_clock()
        expected = now if self._wall_ahead_s is None else monotonic + self._wall_ahead_s
        self._wall_ahead_s = now - monotonic
        if self._respondent is not None and abs(now - expected) > TOLERANCE_S:
            self._respondent.on_clock_set(expected, now)
        return now

    def _work(
        self, job: Callable[[Respondent, float], Any] | None, documents: list[Document], now: float
    ) -> tuple[Any, dict[str, bytes], Overview]:
        """In the executor: what the job returns or raises, what to publish, and the overview."""
        site = self._respondent
        assert site is not None
        site.advance(documents, now)  # so that a job finds what others have asked meanwhile
        returned = None
        if job is not None:
            try:
                returned = job(site, now)
            except P2pflError as error:
                returned = error
            except OSError as error:
                returned = SumError(f"the state directory cannot be written: {error.strerror}")
            site.advance(documents, now)
        return returned, site.documents(), Overview.of(site)

    def _sync_s(self, now: float) -> float:
        records = self.overview.records.values()
        changed_at = [one.changed_at for one in records if _is_owed(one) or not one.end]
        if not changed_at:
            return math.inf
        return _BUSY_SYNC_S if now - max(changed_at) < _BUSY_S else _OPEN_SYNC_S


def _is_owed(record: Record) -> bool:
    """Whether the question has ended here, and another site may still need our last answer."""
    return bool(record.end and record.answers)


def _checked(name: str, array: ArrayLike) -> Values:
    """A copy of the values of a call.

    Raises:
        SumError: they or their name cannot be used.
    """
    if not (isinstance(name, str) and 0 < len(name) <= calls.NAME_MAX):
        raise SumError(f"a sum needs a name of 1 to {calls.NAME_MAX} characters")
    try:
        given = np.asarray(array)
    except ValueError, TypeError:
        given = np.asarray(None)
    if given.dtype.kind not in "biuf":
        raise SumError(
            f"the sum '{name}' needs real numbers, in an array or in lists of one length"
        )
    values = given.astype(np.float64)
    encode(values.ravel())
    return values
