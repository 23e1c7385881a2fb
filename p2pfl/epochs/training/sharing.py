"""A step of a run by epochs, after the optimizer has moved the weights: see `Sharing.step`.

Each member has two models. The *common model* is the first weights plus everybody's updates, and
only the node's thread writes it. The *local weights* z are those that the optimizer trains. They
get the others' updates too, so z minus the common model is the training that this member has not
sent yet. An update is that difference, weighted and compressed. What compression leaves out stays
in z for a later update, which is error feedback.

Some updates also carry *measures*: Adam's second moments, and the running statistics of norm
layers. Nothing here waits for a peer. A member alone makes no updates, so its weights stay those of
the plain script. Where the members' data differ, `Sharing.prepare_next_step` applies two remedies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import NamedTuple

import numpy as np

from p2pfl.core.parameters import Vector, is_finite
from p2pfl.core.update.optimizer_watch import OptimizerWatch
from p2pfl.epochs.replication.handoff import Draft, ForGuests, Handoff
from p2pfl.epochs.rules.local.author import Author
from p2pfl.epochs.rules.local.deferral import STALE, Deferral
from p2pfl.epochs.rules.local.factors import packed_bytes
from p2pfl.epochs.rules.local.pieces import Pieces, TrainedWeights
from p2pfl.epochs.rules.local.unsent import Unsent, too_little
from p2pfl.epochs.rules.model.coding import pack_moments
from p2pfl.epochs.rules.model.common import NO_MOVE, Move
from p2pfl.epochs.rules.model.notes import Note
from p2pfl.epochs.rules.model.products import matrices_of
from p2pfl.epochs.rules.model.update import Change, Stream
from p2pfl.epochs.rules.plan.progress import Work
from p2pfl.epochs.training.common_steps import CommonSteps
from p2pfl.epochs.training.guard import Guard, WildStepsError
from p2pfl.epochs.training.statistics import RunningStatistics
from p2pfl.epochs.training.vote import Vote
from p2pfl.epochs.training.weighing import Weighing, data_shares
from p2pfl.epochs.training.weights import LocalWeights
from p2pfl.errors import LearnerError
from p2pfl.gossip.rules.pace import SHARE
from p2pfl.node.components import Components
from p2pfl.ports import Clock

_MEASURES_EVERY = 50
"""Adam's second moments and running statistics travel every so many batches, and sooner at first:
whenever the member's batches have grown by a quarter. Checkpoints need recent statistics."""
_PRIVATE_STEP_S = 0.25
"""Stands for a private step's duration, which depends on the records and so must size no update."""


class _Locked(NamedTuple):
    """What the stages of a step work on, while the node cannot change the common model.

    Attributes:
        z, statistics: the local parameters and running statistics.
        arrivals, dense: what the inbox held: the others' updates, and a vector to add besides.
        work, shares: each member's batches so far, and its share of the data.
        sends_measures: this member's update is to carry its statistics and moments.
    """

    z: TrainedWeights
    statistics: Vector
    arrivals: list[Change]
    dense: Vector | None
    work: dict[str, Work]
    shares: dict[str, float]
    sends_measures: bool


class Sharing:
    """Exchanges updates between the local weights and the node, in the training thread.

    Each method that sends raises a `LearnerError` if the training has diverged, after which the
    caller must `reload`. It raises a `TaskError` if a weight is too large for exact sums.

    Args:
        watch: tells what kind of optimizer trains, if that is known.
        cpu_clock: returns for how long the training thread has computed.
        say: prints a line that is no warning.
    """

    def __init__(
        self,
        node: Components,
        handoff: Handoff,
        weights: LocalWeights,
        *,
        watch: OptimizerWatch | None,
        rng: np.random.Generator,
        cpu_clock: Clock,
        say: Callable[[str], None],
    ) -> None:
        self._node = node
        self._handoff = handoff
        self._weights = weights
        self._watch = watch
        self._cpu_clock = cpu_clock
        self._warn = node.progress.warn_once
        self._author = Author(rng, matrices_of(node.layout))
        self._deferral = Deferral(node.layout.size)
        self._moments = node.learner.moments if node.config.shares_moments else None
        # clipping bounds a private step, and its noise may well exceed the first weights
        is_guarded = node.config.train.guard and not node.config.is_private
        if is_guarded != node.config.train.guard and "guard" in node.config.train.model_fields_set:
            self._warn("train.guard does nothing with privacy, where clipping bounds each step")
        self.guard = Guard(handoff, is_on=is_guarded)
        self._weighing = Weighing(handoff, node.layout, watch, self._warn)
        vote = partial(Vote, node, handoff, say)
        self._common_steps = CommonSteps(handoff, weights, vote, is_private=node.config.is_private)
        self.statistics = RunningStatistics(node, handoff, weights, watch, vote)
        self.is_at_common_model = False  # the learner holds it in place of z, for one step
        self._generation = handoff.inbox.generation
        self._is_half_written = False
        self._latest_move = NO_MOVE
        self._stepped_at = self._sent_at = node.clock()
        self._steps = self._updates = self._measures_due = self._guests_served = 0
        self._unsent = self._nothing_unsent()
        self._step_s = self._cost_s = self._cpu_at_start = self._unsent_norm = 0.0
        self._node_before = handoff.node_cpu_s, handoff.received

    # --- entry points ----------------------------------------------------------------------------

    def step(self, steps: int, rate: float) -> None:
        """Share steps that the optimizer has just taken at this learning rate.

        The caller has added their batches to the run's progress. The pace decides whether an
        update is due, so one update may cover many steps.
        """
        self._count(steps, rate)
        self.statistics.follow()
        if not self.is_update_due:
            if self.is_at_common_model or self._is_receiving_due():
                self.receive()
            return
        self._send_now(can_wait=True)

    def prepare_next_step(self) -> None:
        """Correct BatchNorm, and let some steps begin at the common model, if the run says so.

        Whichever entry point follows adds such a step to z.
        """
        self.statistics.prepare_next_step()
        is_next = self._common_steps.is_next(updates_differ=self._weighing.agreement.is_low)
        if is_next and not self.statistics.await_freezing:  # such steps would blur them
            self.go_to_common_model()

    def go_to_common_model(self) -> None:
        """Give the learner the common model for the next step, and set the rest of z aside."""
        self._prepare()
        with self._handoff.inbox.lock, self._writing():
            moves = [self._author.last_move, *self._deferral.moves]
            # A gradient that misses the latest update is stale, which a high rate does not bear.
            pending = self._latest_move if self._handoff.added < self._handoff.drafted else NO_MOVE
            self._weights.set_offset_aside(self._common(), pending, moves)
            self.is_at_common_model = True
        self._cost_s += self._cpu_clock() - self._cpu_at_start

    def receive(self) -> None:
        """Add the updates that have arrived to the local weights, and send nothing."""
        self._prepare()
        self._receive()
        self._cost_s += self._cpu_clock() - self._cpu_at_start

    def flush(self) -> None:
        """Send an update without a step, for a member that waits; none may be in flight."""
        self._send_now(can_wait=False)

    def send_at_barrier(self) -> None:
        """Send an update with measures; the common model must have all earlier ones."""
        self._send_now(can_wait=False, needs_measures=True)

    def send_at_end(self, *, is_last: bool) -> None:
        """Send a larger update, without moments; the common model must have all earlier ones."""
        self._prepare()
        if self._handoff.is_alone:
            self._hand_over(self._whole_model()._replace(is_last=is_last))
            return
        with self._locked(sends_measures=is_last) as model:
            self._add_arrivals(model, defers=False)
            self._check_divergence(model, can_wait=False)
            weight = self._weighing.next_weight(model.work, model.shares)
            if is_last:
                self._warn_if_much_is_unsent(model, weight)
            draft = self._compress(model, weight, self._handoff.pace.closing_count)
        self._hand_over(draft._replace(is_last=is_last))

    def reload(self) -> None:
        """Set the local weights to the common model; steps that no update has are lost."""
        with self._handoff.inbox.lock:
            self._reload()

    def moves_up_to(self, counts: Mapping[Stream, int]) -> list[Move]:
        """Return what a common model with so many updates has gained since z was last changed."""
        changes = list(self._handoff.inbox.changes)
        held = (one for one in changes if one.entry.number <= counts.get(one.entry.stream, 0))
        return [self._author.last_move, *self._deferral.moves, *(one.move for one in held)]

    def _receive(self) -> None:
        if not (self._handoff.is_alone and self._handoff.inbox.is_empty):
            with self._locked(sends_measures=False) as model:
                model.z.add(*self._admit(model.arrivals))
                _add_dense_and_statistics(model)
            self._merge_moments(model)

    def _send_now(self, *, can_wait: bool, needs_measures: bool = False) -> None:
        self._prepare()
        if self._handoff.is_alone:
            self._hand_over(self._whole_model())
            return
        draft = None
        with self._locked(sends_measures=needs_measures or self._are_measures_due()) as model:
            self._add_arrivals(model)
            if self._check_divergence(model, can_wait=can_wait):
                weight = self._weighing.next_weight(model.work, model.shares)
                draft = self._compress(model, weight, self._handoff.pace.count)
        self._hand_over(self._with_moments(draft, model))

    # --- what is due -----------------------------------------------------------------------------

    @property
    def is_outdated(self) -> bool:
        """Whether z needs a `reload`: the common model was replaced, or a write was interrupted."""
        return self._is_half_written or self._generation != self._handoff.inbox.generation

    @property
    def is_update_due(self) -> bool:
        """Whether the pause after the last update is over, and that update has been delivered."""
        return self._node.clock() >= self._handoff.pace.due and not self._handoff.is_in_flight

    def _is_receiving_due(self) -> bool:
        """Whether to add arrivals now; a model that must be copied for that gets them later."""
        handoff, now = self._handoff, self._node.clock()
        is_cheap = self._weights.is_direct or self._cost_s <= SHARE * (now - self._sent_at)
        has_time = is_cheap or now >= handoff.pace.due
        return self.is_outdated or (has_time and not handoff.inbox.is_empty)

    def _are_measures_due(self) -> bool:
        handoff = self._handoff
        is_due = handoff.progress.own.batches >= self._measures_due
        return is_due and handoff.pace.can_measure and not self.statistics.is_averaging

    # --- the stages, in their order --------------------------------------------------------------

    def _count(self, steps: int, rate: float) -> None:
        """Record the steps: the guard expects movement by their rate, and the pace times them."""
        self.guard.on_steps(steps, rate)
        now = self._node.clock()
        self._step_s = _PRIVATE_STEP_S if self._node.config.is_private else now - self._stepped_at
        self._stepped_at = now
        self._steps += not self._handoff.is_alone

    def _prepare(self) -> None:
        """Start timing the cost of sharing, and make sure that the learner holds a valid z."""
        self._weights.wait()
        self._cpu_at_start = self._cpu_clock()
        if self.is_outdated:
            self.reload()
        elif self.is_at_common_model:
            with self._writing():
                self._weights.add_offset_back()
                self.is_at_common_model = False

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Leave z marked as outdated if the block is interrupted, as by Ctrl-C."""
        self._is_half_written = True
        yield
        self._is_half_written = False

    @contextmanager
    def _locked(self, *, sends_measures: bool) -> Iterator[_Locked]:
        """Keep the node from changing the common model, empty the inbox, and lend out z."""
        handoff, layout = self._handoff, self._node.layout
        has_statistics = layout.size > layout.trained_size
        with handoff.inbox.lock:
            if self.is_outdated:  # the node may have replaced the model just now
                self._reload()
            work = handoff.progress.work
            shares = data_shares(self._node, work)
            with self._writing():
                arrivals, dense = handoff.inbox.take()
                gets_statistics = dense is not None or any(one.entry.is_last for one in arrivals)
                is_needed = has_statistics and (sends_measures or gets_statistics)
                with self._weights.lend(with_statistics=is_needed) as (z, statistics):
                    yield _Locked(z, statistics, arrivals, dense, work, shares, sends_measures)
            handoff.has_mirror = self._weights.has_mirror
        if sends_measures:
            handoff.send(Note(counting=handoff.own_counting))
            batches = work[handoff.me].batches
            self._measures_due = batches + min(_MEASURES_EVERY, batches // 4 + 1)

    def _common(self) -> Vector:
        """Return the common model, under the lock; beside a mirror, it may lack its backlog."""
        return self._handoff.common() if self._weights.has_mirror else self._whole_common()

    def _whole_common(self) -> Vector:
        """Only the node writes the model, so a member that has lost its mirror makes a copy."""
        common = self._handoff.common()
        if (backlog := self._handoff.backlog()).products:
            Pieces([common := common.copy()]).add(backlog)
        return common

    def _common_in_z(self) -> AbstractContextManager[Vector]:
        """Lend that part of the common model which z has got; a mirror has just that."""
        if self._weights.has_mirror:
            return nullcontext(self._common())
        return self._deferral.left_out_of(self._common())

    def _add_arrivals(self, model: _Locked, *, defers: bool = True) -> None:
        """Add the others' updates to z, and scale this member's previous one down to its weight.

        Until now z has held that one in full, as a stand-in for the updates that were on their
        way. From here on, z differs from the common model only by unsent training.
        """
        moves = self._admit(model.arrivals)
        self._author.weigh_last(model.z, *moves, *(() if defers else self._deferral.release()))
        _add_dense_and_statistics(model)

    def _admit(self, arrivals: list[Change]) -> list[Move]:
        """Return what z gets now; a part of each stale update is deferred, to damp oscillation."""
        handoff = self._handoff
        for one in arrivals:
            self._weighing.agreement.record(one.entry.author, one.move)
        aged = ((one.move, handoff.staleness.get(one.entry.author, 0)) for one in arrivals)
        return self._deferral.admit(aged, handoff.progress.trained.batches)

    def _check_divergence(self, model: _Locked, *, can_wait: bool) -> bool:
        """Raise if the unsent training would destroy the model, and return whether to send it.

        With `can_wait`, a very large first update is held back until the others have trained,
        since it is intended if theirs are as large.
        """
        with self._common_in_z() as common:
            self._unsent_norm, model_norm = model.z.norms(common)
            try:
                may_send = self.guard.clears(self._unsent_norm, model_norm, can_wait=can_wait)
            except WildStepsError:
                if self._watch is not None:  # or the optimizer's momentum would repeat the steps
                    self._watch.reset()
                raise
            self._weighing.inspect(partial(self._author.sample, model.z, common))
        return may_send

    def _compress(self, model: _Locked, weight: float, nbytes: int) -> Draft:
        """Encode the unsent training times `weight` in about `nbytes`, by low rank or top-k."""
        handoff, packs = self._handoff, not self._weights.has_mirror  # its device would stand idle
        with self._common_in_z() as common:
            content, move = self._author.take(model.z, common, nbytes, weight, packs=packs)
        if handoff.has_high_latency and handoff.unconfirmed >= STALE:
            self._author.weigh_half(model.z)
        self._weighing.agreement.record(handoff.me, move)
        self._common_steps.on_update(move, weight * self._unsent_norm)
        own = model.statistics if model.sends_measures else model.statistics[:0]
        statistics = self.statistics.change(own, model.shares)
        content = content._replace(statistics=statistics.astype("<f4").tobytes())
        draft = self._empty_draft()._replace(content=content, change=(move, statistics))
        if (correction := self.statistics.correction) is None:
            return draft
        return draft._replace(batch_statistics=correction.for_update(nbytes))

    def _with_moments(self, draft: Draft | None, model: _Locked) -> Draft | None:
        """Merge the second moments that have arrived, and add this member's to its update."""
        self._merge_moments(model)
        self._updates += draft is not None
        if draft is None or self._moments is None:
            return draft
        moments = pack_moments(self._moments.take_means())
        return draft._replace(content=draft.content._replace(moments=moments))

    def _merge_moments(self, model: _Locked) -> None:
        shares, own = model.shares, model.shares[self._handoff.me]
        news = [one for one in model.arrivals if one.moments and one.entry.author in shares]
        if self._moments is not None and (news or model.sends_measures):
            for one in news:
                theirs = shares[one.entry.author]
                self._moments.receive_means(one.moments, theirs / (theirs + own))
            self._moments.wants_means |= model.sends_measures
            self._weights.merge_moments()

    def _hand_over(self, draft: Draft | None) -> None:
        """Pass the update to the node's thread, which sends it; guests get a copy of z."""
        handoff = self._handoff
        if (request := handoff.guest_request) > self._guests_served:
            self._guests_served = request
            handoff.send(ForGuests(self._weights.read()))
        self._cost_s += self._cpu_clock() - self._cpu_at_start
        if draft is not None:
            self._schedule_next(draft)
            handoff.drafted = draft.number
            self._latest_move = draft.change[0] if draft.change else NO_MOVE
            handoff.send(draft)

    def _schedule_next(self, draft: Draft) -> None:
        """Tell the pace what this update has cost both threads, which sets when the next is due."""
        handoff, pace, now = self._handoff, self._handoff.pace, self._node.clock()
        cpu_s, received = self._node_before
        self._node_before = handoff.node_cpu_s, handoff.received
        cost_s, self._cost_s, self._sent_at = self._cost_s, 0.0, now
        if draft.weights is not None:
            pace.on_copy(now, cost_s)
            return
        # Faster members send several updates for each of this one's. If those lengthened its
        # period, there would be room for ever more of them.
        peers = max(len(handoff.present) - 1, 1)
        rounds = (1 + max((handoff.received - received) / peers, 1)) / 2
        nbytes = sum(len(part) for part in draft.content if isinstance(part, bytes))
        nbytes += packed_bytes(draft.unpacked)
        pace.on_measures(len(draft.content.statistics) + len(draft.content.moments), nbytes)
        node_s = handoff.node_cpu_s - cpu_s
        if handoff.has_mirror:
            pace.on_update(now, cost_s / rounds, self._step_s, nbytes, node_s / rounds)
        else:
            pace.on_update(now, (cost_s + node_s) / rounds, self._step_s, nbytes)

    # --- rarer cases -----------------------------------------------------------------------------

    def _whole_model(self) -> Draft:
        """Return a copy of z, which the node of a member alone saves and gives to newcomers."""
        self._receive()
        if not is_finite(weights := self._weights.read()):
            raise LearnerError("the weights are not finite")
        return self._empty_draft()._replace(weights=weights)

    def _empty_draft(self) -> Draft:
        progress = self._handoff.progress
        work = progress.own._replace(batches=progress.unsent)
        return Draft(self._handoff.drafted + 1, self._generation, progress.trained.batches, work)

    def _reload(self) -> None:
        handoff = self._handoff
        handoff.inbox.take()
        self._weights.load(self._whole_common())
        handoff.has_mirror = self._weights.has_mirror
        self.is_at_common_model = False
        if not self._updates:  # the run begins from another member's weights
            self._unsent = self._nothing_unsent()
        self._generation, self._is_half_written = handoff.inbox.generation, False
        self._author.forget()
        self._latest_move = NO_MOVE
        self._deferral.release()
        handoff.progress.drop()
        if self._moments is not None:
            self._moments.take_means()  # they may be those of the lost steps

    def _nothing_unsent(self) -> Unsent:
        return Unsent(self._handoff.common()[: self._node.layout.trained_size])

    def _warn_if_much_is_unsent(self, model: _Locked, weight: float) -> None:
        handoff = self._handoff
        counts = self._unsent.share(model.z, handoff.common(), weight), self._updates, self._steps
        text = too_little(*counts, is_cut_by_line=handoff.pace.is_cut_by_line)
        # after a late restart, this process has seen too little of the run to judge it
        if text and 4 * handoff.progress.trained.batches > model.work[handoff.me].batches:
            self._warn(text)


def _add_dense_and_statistics(model: _Locked) -> None:
    """Add the inbox's dense vector, and the running statistics of members that have finished."""
    statistics = model.statistics
    for change in model.arrivals:
        # All last updates must lead from the same statistics, so that their sum is the mean.
        if change.entry.is_last and change.statistics.size == statistics.size:
            statistics += change.statistics
    if (dense := model.dense) is not None:
        model.z.add_dense(dense)
        statistics += dense[dense.size - statistics.size :]
