"""What the thread that trains does between two steps: it adds the others' updates, and makes one.

z is the weights that this thread trains. An update is made of z minus the common model
(`rules/local/author.py`), and goes to the node's thread as a `Draft`. *Statistics* are the running
ones of norm layers, and *moments* are Adam's second moments; both travel with some updates, which
is called *measuring*. Updates that have arrived wait in the *inbox*, or as one *dense* sum if many.

It waits for no peer. A member alone makes no updates, so its weights stay those of the plain
script; it only gives the node a copy now and then.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Protocol

import numpy as np

from p2pfl.core.cycle.pace import SHARE
from p2pfl.core.exchange.shares import POWERS, Rule
from p2pfl.core.parameters import Vector, is_finite
from p2pfl.core.update.moments import SharedMoments
from p2pfl.core.update.optimizer_watch import OptimizerWatch
from p2pfl.errors import LearnerError
from p2pfl.node.components import Components
from p2pfl.ports import Clock
from p2pfl.support.text import printable
from p2pfl.updates.members.guests import Guests
from p2pfl.updates.members.member import Draft, Member
from p2pfl.updates.rules.local.author import Author, statistics_of
from p2pfl.updates.rules.local.deferral import STALE, Deferral
from p2pfl.updates.rules.local.pieces import Trained
from p2pfl.updates.rules.local.unsent import Unsent, too_little
from p2pfl.updates.rules.model.coding import pack_moments
from p2pfl.updates.rules.model.common import Move
from p2pfl.updates.rules.model.notes import Note
from p2pfl.updates.rules.model.products import matrices_of
from p2pfl.updates.rules.model.update import Change, Stream
from p2pfl.updates.rules.plan.progress import Work, shares_of
from p2pfl.updates.training.guard import Guard, WildStepsError
from p2pfl.updates.training.weighing import Weighing

log = logging.getLogger(__name__)

_POWERS = POWERS | {Rule.SQRT: 0.5}
"""Of a member's rows, in its share. "linear" has 1, and with "equal" all plans are the same."""
_MEASURES_EVERY = 50
"""Adam's second moments and running statistics travel every so many batches, and sooner at first:
whenever the member's batches have grown by a quarter. Checkpoints need recent statistics."""
_PRIVATE_STEP_S = 0.25
"""Stands for a private step's duration, which depends on the records and so must size no update."""


class Weights(Protocol):
    """The weights z that a learner trains."""

    @property
    def is_direct(self) -> bool:
        """Whether `lend` needs no copy of them."""
        ...

    def lend(self, *, with_statistics: bool) -> AbstractContextManager[tuple[Trained, Vector]]:
        """Give the trained values and, if asked, the running statistics; changes to both stay."""
        ...

    def read(self) -> Vector:
        """Return a copy, (d,) float32."""
        ...

    def load(self, weights: Vector) -> None:
        """Set all from (d,) float32."""
        ...

    def merge_moments(self) -> None:
        """Have `SharedMoments.merge` called, now or with the next steps."""
        ...


class Sharing:
    """Call `share` after a step if `is_due`; all methods run in the thread that trains.

    Args:
        cpu_clock: for how long that thread has computed.
        post: has the node's thread call a function.
    """

    def __init__(
        self,
        node: Components,
        member: Member,
        guests: Guests,
        weights: Weights,
        *,
        watch: OptimizerWatch | None,
        rng: np.random.Generator,
        cpu_clock: Clock,
        post: Callable[[Callable[[], None]], None],
    ) -> None:
        self._node = node
        self._member = member
        self._guests = guests
        self._weights = weights
        self._cpu_clock = cpu_clock
        self._post = post
        self._author = Author(rng, matrices_of(node.layout))
        self._deferral = Deferral(node.layout.size)
        self._moments = node.learner.moments if node.config.shares_moments else None
        self._watch = watch
        # clipping bounds a private step, and its noise may well exceed the first weights
        is_guarded = node.config.train.guard and not node.config.is_private
        if is_guarded != node.config.train.guard and "guard" in node.config.train.model_fields_set:
            self._warn("train.guard does nothing with privacy, where clipping bounds each step")
        self.guard = Guard(member, post, self._warn, is_on=is_guarded)
        self._weighing = Weighing(member, watch, self._warn)
        self._generation = member.inbox.generation
        self._is_torn = self._is_meeting = False
        self._stepped_at = self._sent_at = node.clock()
        self._steps = self._updates = 0
        self._unsent = self._nothing_unsent()
        self._step_s = self._cost_s = 0.0
        self._measures_due = 0
        self._node_before = member.cpu_s, member.received

    @property
    def is_outdated(self) -> bool:
        """Whether z must be set to the common model before further steps are of any use."""
        return self._is_torn or self._generation != self._member.inbox.generation

    def is_due(self) -> bool:
        """Take note of a step, and return whether `share` has anything to do."""
        member, now = self._member, self._node.clock()
        self._step_s, self._stepped_at = now - self._stepped_at, now
        if self._node.config.is_private:
            self._step_s = _PRIVATE_STEP_S
        self._steps += not member.is_alone
        has_time = now >= member.pace.due
        if self.is_outdated or (has_time and not member.is_under_way):
            return True
        is_cheap = self._weights.is_direct or self._cost_s <= SHARE * (now - self._sent_at)
        return not member.inbox.is_empty and (has_time or is_cheap)

    def share(
        self,
        *,
        may_send: bool = True,
        must_send: bool = False,
        is_meeting: bool = False,
        is_closing: bool = False,
        is_last: bool = False,
    ) -> None:
        """Add what has arrived, and hand a draft over if one is due.

        Args:
            must_send: make one now; none may be under way.
            is_meeting: make one now, with the statistics; the member must be settled.
            is_closing: make one now, and a larger one; the member must be settled.

        Raises:
            LearnerError: z is not finite, or its steps were wild; `reload` must follow.
            TaskError: it is too large.
        """
        member, began = self._member, self._cpu_clock()
        if self.is_outdated:
            self.reload()
        self._is_meeting = is_meeting
        must_send |= is_meeting or is_closing
        is_sending = must_send or (
            may_send and self._node.clock() >= member.pace.due and not member.is_under_way
        )
        draft = None
        if not (member.is_alone and member.inbox.is_empty):
            is_updating = is_sending and not member.is_alone
            draft = self._add_and_draft(
                is_updating, can_wait=not must_send, is_closing=is_closing, is_last=is_last
            )
        if is_sending and draft is None and member.is_alone:
            draft = self._copy(is_last=is_last)
        if is_sending and self._guests.wants_weights:
            self._guests.wants_weights = False
            self._post(partial(self._guests.meet, self._weights.read()))
        self._cost_s += self._cpu_clock() - began
        if draft is not None:
            self._pace(draft)
            member.is_under_way = True
            self._post(partial(member.submit, draft))

    def moves_up_to(self, counts: Mapping[Stream, int]) -> list[Move]:
        """Return what a common model with so many updates has gained since z was last lent."""
        changes = list(self._member.inbox.changes)
        held = (one for one in changes if one.entry.number <= counts.get(one.entry.stream, 0))
        return [self._author.last_move, *self._deferral.moves, *(one.move for one in held)]

    def reload(self) -> None:
        """Set z to the common model; the steps that no update has are lost."""
        member = self._member
        member.inbox.lock.acquire()
        try:
            member.inbox.take()
            self._weights.load(member.gossip.replica.weights)
            if not self._updates:  # the run begins from another member's weights
                self._unsent = self._nothing_unsent()
            self._generation, self._is_torn = member.inbox.generation, False
        finally:
            member.inbox.lock.release()
        self._author.forget()
        self._deferral.release()
        member.progress.drop()
        if self._moments is not None:
            self._moments.take_means()  # they may be those of the lost steps

    def _warn(self, text: str) -> None:
        if (text := printable(text)) not in (warnings := self._node.progress.warnings):
            warnings.append(text)
            log.warning("%s", text)

    def _note(self) -> None:
        """Runs in the node's thread, just before the update that carries it."""
        member = self._member
        counting = member.countings.get(member.seat.key)
        member.next_note = (member.next_note or Note())._replace(counting=counting)

    def _nothing_unsent(self) -> Unsent:
        return Unsent(self._member.gossip.replica.weights[: self._node.layout.trained_size])

    def _draft(self, *, is_last: bool) -> Draft:
        progress = self._member.progress
        work = progress.own._replace(batches=progress.unsent)
        return Draft(self._generation, progress.trained.batches, work, is_last)

    def _copy(self, *, is_last: bool) -> Draft:
        if not is_finite(weights := self._weights.read()):
            raise LearnerError("the weights are not finite")
        return self._draft(is_last=is_last)._replace(weights=weights)

    def _add_and_draft(
        self, is_updating: bool, *, can_wait: bool, is_closing: bool, is_last: bool
    ) -> Draft | None:
        """Add the others' updates to z, and return this member's next one if `is_updating`."""
        member, inbox, draft = self._member, self._member.inbox, None
        work = member.progress.work
        shares = shares_of(work, _POWERS.get(self._node.masses.rule, 1.0))
        batches = work[member.seat.key].batches
        is_due = batches >= self._measures_due and member.pace.can_measure
        is_measuring = is_updating and (is_last or is_due or self._is_meeting)
        inbox.lock.acquire()
        try:
            if self.is_outdated:
                return None
            self._is_torn = True  # in case Ctrl-C comes before the end
            changes, dense = inbox.take()
            for change in changes:
                self._weighing.record(change.entry.author, change.move)
            has_statistics = dense is not None or any(one.entry.is_last for one in changes)
            is_needed = (is_measuring or has_statistics) and self._statistics_size > 0
            with self._weights.lend(with_statistics=is_needed) as (z, statistics):
                self._add_others(changes, z, is_updating=is_updating, is_closing=is_closing)
                _add_rest(changes, dense, z, statistics)
                if is_updating and self._may_send(z, can_wait=can_wait):
                    measured = statistics if is_measuring else statistics[:0]
                    draft = self._update(z, measured, work, shares, is_closing, is_last)
            self._is_torn = False
        finally:
            inbox.lock.release()
        if is_measuring:
            self._post(self._note)
            self._measures_due = batches + min(_MEASURES_EVERY, batches // 4 + 1)
        if self._moments is None or is_closing:
            return draft
        self._swap_moments(self._moments, changes, shares, is_asked=is_measuring)
        if draft is None:
            return None
        moments = pack_moments(self._moments.take_means())
        return draft._replace(content=draft.content._replace(moments=moments))

    def _add_others(
        self, changes: list[Change], z: Trained, *, is_updating: bool, is_closing: bool
    ) -> None:
        """Add the others' updates to z; a part of a stale one comes later (`deferral.py`)."""
        member = self._member
        arrivals = ((one.move, member.staleness.get(one.entry.author, 0)) for one in changes)
        moves = self._deferral.admit(arrivals, member.progress.trained.batches)
        if is_closing:
            moves += self._deferral.release()
        if is_updating:  # its own last update has stood in for these, at its full size
            self._author.weigh_last(z, *moves)
        else:
            z.add(*moves)

    def _may_send(self, z: Trained, *, can_wait: bool) -> bool:
        """Have the guard judge the movement; raises as `Guard.clears`."""
        with self._deferral.left_out_of(self._member.gossip.replica.weights) as base:
            try:
                is_cleared = self.guard.clears(*z.norms(base), can_wait=can_wait)
            except WildStepsError:
                if self._watch is not None:  # or their momentum would repeat the steps
                    self._watch.reset()
                raise
            self._weighing.inspect(partial(self._author.sample, z, base))
        return is_cleared

    @property
    def _statistics_size(self) -> int:
        return self._node.layout.size - self._node.layout.trained_size

    def _update(
        self,
        z: Trained,
        statistics: Vector,
        work: dict[str, Work],
        shares: dict[str, float],
        is_closing: bool,
        is_last: bool,
    ) -> Draft:
        member, me = self._member, self._member.seat.key
        common, pace = member.gossip.replica.weights, member.pace
        weight = self._weighing.next_weight(work, shares)
        count = pace.closing_count if is_closing else pace.count
        self._updates += not is_closing
        if is_last:
            self._warn_if_too_little(self._unsent.share(z, common, weight), work[me].batches)
        with self._deferral.left_out_of(common) as base:
            content, move = self._author.take(z, base, count, weight)
        if member.is_far and member.unconfirmed >= STALE:
            self._author.weigh_half(z)
        self._weighing.record(me, move)
        # the statistics of an absent member would be those of an earlier model
        present = sum(shares[key] for key in shares if key == me or key in member.present)
        of_common = common[common.size - statistics.size :]
        moved = statistics_of(statistics, of_common, shares[me] / present)
        content = content._replace(statistics=moved.astype("<f4").tobytes())
        return self._draft(is_last=is_last)._replace(content=content, change=(move, moved))

    def _warn_if_too_little(self, unsent: float, batches: int) -> None:
        """After a late restart, this process has seen too little of the run to judge it."""
        member, counts = self._member, (unsent, self._updates, self._steps)
        text = too_little(*counts, is_cut_by_line=member.pace.is_cut_by_line)
        if text and 4 * member.progress.trained.batches > batches:
            self._warn(text)

    def _swap_moments(
        self,
        moments: SharedMoments,
        changes: list[Change],
        shares: dict[str, float],
        *,
        is_asked: bool,
    ) -> None:
        own = shares[self._member.seat.key]
        news = [one for one in changes if one.moments and one.entry.author in shares]
        if news or is_asked:
            for one in news:
                theirs = shares[one.entry.author]
                moments.receive_means(one.moments, theirs / (theirs + own))
            moments.wants_means |= is_asked
            self._weights.merge_moments()

    def _pace(self, draft: Draft) -> None:
        member, now = self._member, self._node.clock()
        (cpu_s, received), self._node_before = self._node_before, (member.cpu_s, member.received)
        cost_s, self._cost_s, self._sent_at = self._cost_s, 0.0, now
        if draft.weights is not None:
            member.pace.on_copy(now, cost_s)
            return
        # Faster members send several updates for each of this one's. If those lengthened its
        # period, there would be room for ever more of them.
        peers = max(len(member.present) - 1, 1)
        rounds = (1 + max((member.received - received) / peers, 1)) / 2
        nbytes = sum(len(part) for part in draft.content if isinstance(part, bytes))
        member.pace.on_measures(len(draft.content.statistics) + len(draft.content.moments), nbytes)
        member.pace.on_update(now, (cost_s + member.cpu_s - cpu_s) / rounds, self._step_s, nbytes)


def _add_rest(changes: list[Change], dense: Vector | None, z: Trained, statistics: Vector) -> None:
    """Add what the `Inbox` held besides moves."""
    for change in changes:
        # All last updates must lead from the same statistics, so that their sum is the mean.
        if change.entry.is_last and change.statistics.size == statistics.size:
            statistics += change.statistics
    if dense is not None:
        z.add_dense(dense)
        statistics += dense[dense.size - statistics.size :]
