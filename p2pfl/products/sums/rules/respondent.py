"""One site's part in all questions to its roster: from their arrival to their end.

    arrives ─► is approved ─► has all keys ─► sum 0, 1, ... ─► done ─► all others have ended too
               secret saved    rows charged    total and next   secret   last answers dropped
                                               answer saved     deleted

All sites answer, or there is no result; a question is never repeated over fewer of them.

`documents` is made from saved records alone, so nothing leaves that a restart would not know of. A
restart sends the saved totals to a new program, ignores what that yields for them, and publishes
the saved answers again. No mask is thus used for two vectors, even if a program is not
deterministic. A write that fails changes nothing, and is tried again.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np

from p2pfl.core.privacy.budget import Hashes
from p2pfl.core.privacy.gaussian import RandomBytes
from p2pfl.core.replication.documents import Document
from p2pfl.errors import StateError, SumError
from p2pfl.products.sums.rules import calls, messages, wording
from p2pfl.products.sums.rules.accounts import Accounts
from p2pfl.products.sums.rules.archive import Archive, Record
from p2pfl.products.sums.rules.listed_runs import ListedRuns
from p2pfl.products.sums.rules.messages import OPEN_MAX, Answer, Inbox, Notice, Request, Stance
from p2pfl.products.sums.rules.patience import Patience
from p2pfl.products.sums.rules.protocol import SECRET_BYTES, Party, digest, public_key
from p2pfl.products.sums.rules.question import (
    EDITION,
    Plan,
    Planner,
    Question,
    Result,
    Values,
)
from p2pfl.products.sums.rules.session import Session
from p2pfl.products.sums.rules.wording import Waiting
from p2pfl.support.text import one_line
from p2pfl.support.units import and_list, count_text

log = logging.getLogger(__name__)

PATIENCE_S = 7 * 24 * 3600.0
"""A question that does not get on for so long ends, so that no secret is kept for ever."""
_ENDS_PUBLISHED = 32
_NONCE_BYTES = 16
_STUDY = "the study"


@dataclass(slots=True)
class _Work:
    """What is in memory of an open question.

    Attributes:
        rows: as in `Record`.
        checked: `Accounts.changes` when its warnings were made.
    """

    plan: Plan
    rows: bytes
    checked: int | None = None
    session: Session | None = None


class Respondent:
    """Asks, approves and answers questions. It may block, and takes one call at a time.

    Args:
        me: this site's id.
        swarm: its name.
        spec: the digest of this site's spec; empty without a table.
        planner: for all questions but those of `node.sum`.
        archive: the questions so far.
        accounts: has the roster.
        random_bytes: the source of secrets.
        approves_all: wait for a person only after a warning.
        listed: the questions that all sites have approved with their study. Each site asks them by
            itself, in this order and once a run. They too wait for a person after a warning, and
            in a run that another site has begun.

    Attributes:
        records: all questions, by number.
        waiting: for whom the open ones wait.
        failure: why the last `advance` could not save; else empty.

    Every `now` is in Unix seconds. `ask`, `call`, `approve` and `decline` raise `OSError` if they
    cannot save, and `SumError` with the reason if they refuse.
    """

    def __init__(
        self,
        *,
        me: str,
        swarm: str,
        spec: str,
        planner: Planner,
        archive: Archive,
        accounts: Accounts,
        random_bytes: RandomBytes,
        approves_all: bool = False,
        listed: Sequence[Question] = (),
    ) -> None:
        self.me = me
        self.roster = accounts.roster
        self.accounts = accounts
        self.records: dict[int, Record] = {}
        self.waiting: dict[int, Waiting] = {}
        self.failure = ""
        self._roster_digest = messages.roster_digest(swarm, self.roster)
        self._spec = spec
        self._planner = planner
        self._archive = archive
        self._random_bytes = random_bytes
        self._approves_all = approves_all
        self._others = [site for site in self.roster.names if site != me]
        self._inbox = Inbox(self._others)
        self._work: dict[int, _Work] = {}
        self._seen_ended: dict[int, set[str]] = {}
        self._patience = Patience()
        self._last_number = 0
        for number in archive.numbers():
            self._last_number = number
            try:
                self.records[number] = archive.record(number)
            except StateError as error:  # if it is asked again, it gets a new secret
                log.warning("question %d is left out: %s", number, error)
        self._known = {record.request.id for record in self.records.values()}
        self._listed = ListedRuns(self._roster_digest, spec, listed, self._known)
        self._is_outdated: dict[int, bool] = {}
        self._has_stale_totals = True

    # --- what a site's people and programs do ----------------------------------------------------

    def ask(self, question: Question, now: float) -> int:
        """Ask a question, or join the same one if it is open; return its number.

        That is this site's approval, unless there is a warning.
        """
        arguments = messages.arguments_text(question)
        nonce = self._random_bytes(_NONCE_BYTES)
        request = Request(
            self._roster_digest, self._spec, self.me, question.program, arguments, nonce
        )
        work = self._work_on(request)
        self.accounts.warnings(work.plan, self._key_in(request))
        record = self._open_like(request) or self._add_own(request, now)
        self._work.setdefault(record.number, work)
        if not (record := self._checked(record)).warnings:
            self._consent(record, now)
        return record.number

    def ask_again(self, now: float) -> int:
        """Begin the next run of the listed questions, or approve the one that is under way.

        Returns:
            The number of its first question.
        """
        if not self._listed.current:
            raise SumError("the study lists no question; ask with `p2pfl regress` or `p2pfl stats`")
        if self.has_ended_listed():
            for request in self._listed.next:
                self.accounts.warnings(self._work_on(request).plan)
            self._add(self._listed.next[0], self.me, now)
        self._ask_listed(now)
        numbers = self.listed_numbers()
        for number in numbers:
            self._save(self.records[number], source=self.me)
        return numbers[0]

    def call(self, name: str, values: Values, now: float) -> int:
        """Join the next sum of this name with (d,) values, as `node.sum` does; return its number.

        If nobody has taken the total of the last one, and that had these values, it is that one.
        """
        plan = calls.plan(name, values)
        own = digest(values.tobytes())
        self.accounts.warnings(plan)
        last, request = calls.turns(self._roster_digest, name, self.records.values())
        is_repeated = last is not None and last.has_result and last.rows == own
        if last and is_repeated and calls.TOTAL in self._archive.result(last.number).values:
            return last.number
        record = self._open_like(request) or self._add_own(request, now)
        self._work[record.number] = _Work(plan, own)
        try:
            self._consent(self._checked(record), now)
        except SumError as error:
            self._end(record.number, "left", str(error), now)
        return record.number

    def take_total(self, number: int) -> Values:
        """The total of a call that has its result; it is not kept any longer."""
        values = self._archive.result(number).values
        if calls.TOTAL not in values:
            raise SumError("another call with the same name has taken the total")
        self._archive.save_result(number, calls.TAKEN)
        return np.array(values[calls.TOTAL], np.float64)

    def approve(self, number: int, now: float, *, accepts: Iterable[str] = ()) -> None:
        """Consent to a question.

        Args:
            accepts: the warnings that the person has read.
        """
        record = self._open_record(number)
        if calls.is_call(record.request):
            raise SumError(f"question {number} is approved by a program that calls node.sum")
        record = self._checked(record)
        if unread := [text for text in record.warnings if text not in accepts]:
            raise SumError(f"question {number} has a warning: {unread[0]}")
        self._consent(record, now)

    def decline(self, number: int, now: float) -> None:
        """End a question at all sites; answers that have left stay counted."""
        self._open_record(number)
        self._end(number, "left", "it was declined at this site", now)

    def end_outdated(self, now: float) -> None:
        """End the questions that an earlier start has left open under another roster or study."""
        for record in list(self._open()):
            if record.request.roster != self._roster_digest:
                self._end(record.number, "left", "it was for another roster or study", now)

    def on_clock_set(self, before: float, now: float) -> None:
        """Take note that the wall clock has jumped from one reading to another."""
        self._patience.on_clock_set(self.records.values(), before, now)

    def on_rows_changed(self) -> None:
        """Plan all questions anew; an approved one ends if its rows are others."""
        self._is_outdated.clear()
        requests = {number: self.records[number].request for number in self._work}
        self._work = {n: work for n, work in self._work.items() if calls.is_call(requests[n])}

    # --- what comes and goes ---------------------------------------------------------------------

    def advance(self, documents: Iterable[Document], now: float) -> None:
        """Take the authentic documents that the node holds, and do all that they allow."""
        self._inbox.read(one for one in documents if one.author != self.me)
        try:
            self._take_requests(now)
            self._ask_listed(now)
            for record in list(self.records.values()):
                if not record.end:
                    self._advance(record, now)
                if self.records[record.number].end == "done":
                    self._settle(self.records[record.number], now)
            if self._has_stale_totals:
                self._archive.delete_totals(but_of={record.number for record in self._open()})
                self._has_stale_totals = False
            self.failure = ""
        except OSError as error:
            for work in self._work.values():
                work.session = None  # it may be ahead of its record
            self.failure = f"nothing is answered while the disk refuses it: {error.strerror}"
        self.waiting = {record.number: self._waiting(record) for record in self._open()}

    def documents(self) -> dict[str, bytes]:
        """All that this site publishes, by the name of the document."""
        records = self.records.values()
        consented = [record for record in self._open() if record.secret]
        ended = sorted((one for one in records if one.end), key=lambda one: one.changed_at)
        own = [one.request for one in consented if one.request.asker in (self.me, "")]
        stances = [_stance(record) for record in (*consented, *ended[-_ENDS_PUBLISHED:])]
        notice = Notice(self._roster_digest, self._spec, tuple(own[:OPEN_MAX]), tuple(stances))
        answers = [answer for record in records for answer in record.answers]
        return {messages.NOTICE.name: messages.pack_notice(notice)} | {
            kind.name: messages.pack_answers(one for one in answers if one.number % 2 == parity)
            for parity, kind in enumerate(messages.ANSWERS)
        }

    def notes(self) -> list[str]:
        """What would keep any question from its result."""
        faults = [self.failure, *map(self._fault_of, self._others)]
        faults += [
            f"node {node} has a roster too, but is not in this one"
            for node in sorted(self._inbox.strangers)[:3]
        ]
        return [fault for fault in faults if fault]

    def unheard(self) -> list[str]:
        """The names of the sites of which no document is here."""
        heard = {*self._inbox.notices, *self._inbox.unreadable}
        return [self.roster.names[site] for site in self._others if site not in heard]

    def listed_numbers(self) -> list[int]:
        """The numbers of the listed questions of this run so far, in the study's order."""
        return self._numbers(self._listed.current)

    def earlier_listed_numbers(self) -> list[list[int]]:
        """The same of each earlier run."""
        return [self._numbers(run) for run in self._listed.earlier]

    def has_ended_listed(self) -> bool:
        """Whether there are listed questions, and all of this run have ended."""
        ended = [number for number in self.listed_numbers() if self.records[number].end]
        return len(ended) == len(self._listed.current) > 0

    def outdated(self) -> list[int]:
        """The numbers of the ended questions that this site would now answer from other rows."""
        for number, record in self.records.items():
            is_of_rows = record.end == "done" and not calls.is_call(record.request)
            if is_of_rows and number not in self._is_outdated:
                try:
                    self._is_outdated[number] = self._work_on(record.request).rows != record.rows
                except SumError:  # under another spec, rows cannot be compared
                    self._is_outdated[number] = record.request.spec == self._spec
        return [number for number, is_outdated in self._is_outdated.items() if is_outdated]

    # --- from arrival to approval ----------------------------------------------------------------

    def _numbers(self, requests: Sequence[Request]) -> list[int]:
        if not requests:
            return []
        numbers = {record.request: number for number, record in self.records.items()}
        return [numbers[request] for request in requests if request in numbers]

    def _ask_listed(self, now: float) -> None:
        """One at a time, since the warnings of a question depend on those answered before it."""
        asked = [self.records[number] for number in self.listed_numbers()]
        if not all(record.end for record in asked):
            return
        if request := next(
            (one for one in self._listed.current if one.id not in self._known), None
        ):
            self._add(request, asked[0].source if asked else self.me, now)
        elif asked and (ahead := self._inbox.stances(self._listed.next[0].id)):
            self._add(self._listed.next[0], min(ahead), now)

    def _take_requests(self, now: float) -> None:
        for site, notice in self._inbox.notices.items():
            for request in notice.requests:
                is_its_own = request.asker == ("" if calls.is_call(request) else site)
                if is_its_own and request.id not in self._known and self._has_room(site):
                    self._add(request, site, now)

    def _has_room(self, source: str) -> bool:
        return sum(record.source == source for record in self._open()) < OPEN_MAX

    def _add_own(self, request: Request, now: float) -> Record:
        if not self._has_room(self.me):
            raise SumError(f"this site has {OPEN_MAX} questions open; wait for one, or decline one")
        return self._add(request, self.me, now)

    def _add(self, request: Request, source: str, now: float) -> Record:
        is_listed = request in (*self._listed.current, *self._listed.next)
        record = Record(
            number=self._last_number + 1,
            request=request,
            source=source,
            asker=_STUDY if is_listed else self.roster.names[source],
            asked_at=now,
            changed_at=now,
            words=(one_line(calls.title(request)),),
        )
        self._save(record)
        self._last_number = record.number
        self._known.add(request.id)
        return record

    def _work_on(self, request: Request) -> _Work:
        """Its digest covers the whole table, since a program may count the rows that it skips."""
        if request.spec != self._spec:
            raise SumError("the site that asks has another spec; give all sites the same file")
        plan = self._planner(request.question())
        used = sorted((one_line(column), _digest_of(rows)) for column, rows in plan.rows.items())
        return _Work(plan, digest(_digest_of(self.accounts.rows()), used))

    def _checked(self, record: Record) -> Record:
        """The record with its present words, rows and warnings.

        Raises:
            SumError: it cannot be answered.
        """
        if record.number not in self._work:
            self._work[record.number] = self._work_on(record.request)
        work = self._work[record.number]
        if record.secret and record.rows != work.rows:
            what = "values" if calls.is_call(record.request) else "rows"
            raise SumError(f"the {what} of this site have changed since it approved; ask again")
        if record.answers or work.checked == self.accounts.changes:
            return record
        warnings = self.accounts.warnings(work.plan, _stance(record).key)
        words = tuple(map(one_line, (*work.plan.words, self._cost(work.plan))))
        if self._listed.earlier and record.request in self._listed.current:
            words += (wording.AGAIN,)
        record = self._save(record, words=words, rows=work.rows, warnings=warnings)
        work.checked = self.accounts.changes
        return record

    def _cost(self, plan: Plan) -> str:
        if not plan.releases:
            return wording.EXACT
        budget = self.accounts.budget
        delta = budget.config.delta if budget else wording.DELTA
        return wording.noise_text(plan.releases, self.roster, delta)

    def _consent(self, record: Record, now: float) -> Record:
        if record.is_approved:
            return record
        if not record.secret:  # the others may rely on key and edition, so neither ever changes
            secret = self._random_bytes(SECRET_BYTES)
            record = record.model_copy(update={"secret": secret, "offered": EDITION})
        return self._save(record, accepted=record.warnings, changed_at=now)

    # --- from approval to the end ----------------------------------------------------------------

    def _advance(self, record: Record, now: float) -> None:
        """Go on with an open question, or end it.

        Catching `Exception` is deliberate: other sites choose a program's arguments and totals, and
        a fault that they find in it would else stop this node at every start.
        """
        stances = self._inbox.stances(record.request.id)
        try:
            if record.request.roster != self._roster_digest:
                raise SumError("it is for another roster than this site has")
            if reason := self._ended_elsewhere(stances):
                self._end(record.number, "followed", reason, now)
            elif self._patience.waited_s(record, now) > PATIENCE_S:
                raise SumError("it has not got on for a week")
            elif record.number in self._work or not calls.is_call(record.request):
                self._go_on(self._checked(record), stances, now)
        except (SumError, StateError) as error:
            self._end(record.number, "left", str(error), now)
        except OSError:
            raise
        except Exception as error:
            log.debug("question %d has failed", record.number, exc_info=True)
            self._end(record.number, "left", f"its program has failed: {error!r}", now)

    def _go_on(self, record: Record, stances: dict[str, Stance], now: float) -> None:
        if not record.answers and any(one.kind == "done" for one in stances.values()):
            raise SumError("the others have finished it with answers that this site has forgotten")
        is_own_run = record.source == self.me and record.request in self._listed.current
        if (self._approves_all or is_own_run) and not record.warnings:
            record = self._consent(record, now)
        if not record.is_approved:
            return
        keys = {site: one.key for site, one in stances.items() if one.kind == "consents"}
        if not record.answers:
            if len(keys) < len(self._others):
                return
            self._work[record.number].checked = None  # other nodes may have summed the rows since
            if not (record := self._checked(record)).is_approved:
                return
            edition = min(record.offered, *(one.edition for one in stances.values()))
            record = record.model_copy(update={"edition": edition})
            record = self._first_answer(record, keys | {self.me: public_key(record.secret)}, now)
        while not record.end:
            self._check_stances(record, stances)
            answers = self._inbox.answers(record.request.id, record.sums)
            if len(answers) < len(self._others):
                return
            record = self._next_answer(record, answers | {self.me: record.answers[-1].sealed}, now)

    def _first_answer(self, record: Record, keys: dict[str, bytes], now: float) -> Record:
        session = self._session(record, keys)
        answer = Answer(record.request.id, 0, session.answer())
        self.accounts.charge(self._work[record.number].plan, record.number, keys[self.me])
        return self._save(record, keys=keys, answers=(answer,), changed_at=now)

    def _next_answer(self, record: Record, answers: dict[str, bytes], now: float) -> Record:
        session = self._session(record, record.keys)
        total = session.party.total(answers)
        try:
            session.on_total(total)
        except SumError as error:  # decided from totals, so the others need our answer to see it
            plan = self._work[record.number].plan
            ended = self._end(record.number, "done", str(error), now, sums=session.sums)
            if session.sums == 1:
                self.accounts.refund(plan, record.number, record.keys[self.me])
            return ended
        self.accounts.keep(record.keys[self.me])
        if isinstance(session.pending, Result):
            self._archive.save_result(record.number, session.pending)
            return self._end(record.number, "done", "", now, sums=session.sums)
        both = record.answers[-1], Answer(record.request.id, session.sums, session.answer())
        self._archive.save_total(record.number, record.sums, total)
        return self._save(record, sums=session.sums, answers=both, changed_at=now)

    def _session(self, record: Record, keys: dict[str, bytes]) -> Session:
        """The question's program, at its present sum."""
        work = self._work[record.number]
        if work.session is None:
            if record.edition < EDITION:
                raise SumError("a site has approved it with an outdated p2pfl; ask it again")
            if record.answers:  # the node may have been restarted with a budget
                self.accounts.charge(work.plan, record.number, keys[self.me])
            party = Party(self.me, self.roster, record.request.id, record.secret, keys)
            session = Session(party, self.roster, work.plan.start(), work.plan.noised_sums)
            for of_sum in range(record.sums):
                session.on_total(self._archive.total(record.number, of_sum))
            work.session = session
        return work.session

    def _check_stances(self, record: Record, stances: dict[str, Stance]) -> None:
        """Raises `SumError` if a site will never answer the present sum."""
        for site, stance in stances.items():
            name = self.roster.names[site]
            if stance.kind == "consents" and stance.key != record.keys[site]:
                raise SumError(f"{name} has changed its key, as after a loss of its state")
            if stance.kind == "done" and stance.sums <= record.sums:
                raise SumError(
                    f"the program of {name} has ended after {count_text(stance.sums, 'sum')}, and "
                    "goes on here; "
                    "do all sites have the same p2pfl?"
                )

    def _ended_elsewhere(self, stances: dict[str, Stance]) -> str:
        left = [site for site, stance in stances.items() if stance.kind == "left"]
        if left:
            names = and_list([self.roster.names[site] for site in left])
            why = self._fault_of(left[0]) or "`p2pfl questions` there says why"
            return f"it was declined or ended at {names}; {why}"
        if any(stance.kind == "followed" for stance in stances.values()):
            return "it was declined or ended at another site"
        return ""

    def _end(
        self,
        number: int,
        end: Literal["done", "left", "followed"],
        reason: str,
        now: float,
        **changes: Any,
    ) -> Record:
        record = self.records[number]
        # the order of the ends decides which result is the newest, even if the clock was set back
        last = max((one.changed_at for one in self.records.values() if one.end), default=-math.inf)
        record = self._save(
            record,
            end=end,
            reason=one_line(reason),
            secret=b"",
            answers=record.answers[-1:] if end == "done" else (),
            changed_at=max(now, math.nextafter(last, math.inf)),
            **changes,
        )
        self._work.pop(number, None)
        self._is_outdated[number] = False
        self._has_stale_totals = True
        return record

    def _settle(self, record: Record, now: float) -> None:
        """Drop the last answer once no site can need it."""
        if not record.answers:
            return
        ended = self._seen_ended.setdefault(record.number, set())
        stances = self._inbox.stances(record.request.id)
        ended |= {site for site, stance in stances.items() if stance.kind != "consents"}
        if len(ended) == len(self._others) or self._patience.waited_s(record, now) > PATIENCE_S:
            self._save(record, answers=())
            del self._seen_ended[record.number]

    # --- records ---------------------------------------------------------------------------------

    def _save(self, record: Record, **changes: Any) -> Record:
        changed = record.model_copy(update=changes)
        if changed != self.records.get(record.number):
            self._archive.save(changed)
            self.records[record.number] = changed
        return changed

    def _open(self) -> Iterator[Record]:
        return (record for record in self.records.values() if not record.end)

    def _open_like(self, request: Request) -> Record | None:
        """The oldest open question that asks the same, whoever has asked it."""
        same = request._replace(asker="", nonce=b"")
        likes = (one for one in self._open() if one.request._replace(asker="", nonce=b"") == same)
        return next(likes, None)

    def _key_in(self, request: Request) -> bytes:
        record = self._open_like(request)
        return _stance(record).key if record else b""

    def _open_record(self, number: int) -> Record:
        record = self.records.get(number)
        if record is None:
            raise SumError(f"there is no question {number} at this site")
        if record.end:
            raise SumError(f"question {number} has ended, and {wording.standing(record, None)}")
        return record

    def _waiting(self, record: Record) -> Waiting:
        what: Literal["approval", "answer"] = "answer" if record.answers else "approval"
        here: Iterable[str] = self._inbox.stances(record.request.id)
        if record.answers:
            here = self._inbox.answers(record.request.id, record.sums)
        return Waiting(what, tuple(self.roster.names[at] for at in self._others if at not in here))

    def _fault_of(self, site: str) -> str:
        name = self.roster.names[site]
        notice = self._inbox.notices.get(site)
        if site in self._inbox.unreadable:
            return f"what {name} publishes is damaged, or of another release of p2pfl"
        if notice is not None and notice.roster != self._roster_digest:
            return f"{name} has another roster: all sites need the same ids and `colluding`"
        if notice is not None and notice.spec != self._spec:
            return f"{name} has another spec: all sites need the same file"
        return ""


def _digest_of(rows: Hashes) -> bytes:
    return digest(np.sort(rows).tobytes())


def _stance(record: Record) -> Stance:
    if record.end:
        return Stance(record.request.id, record.end, sums=record.sums * (record.end == "done"))
    key = public_key(record.secret) if record.secret else b""
    return Stance(record.request.id, "consents", key, record.offered)
