"""Makes the updates of a run in rounds, in place of `Sharing.step`.

Every round begins at the common model, and what compression leaves out is kept aside for the next.
An update's size is fixed, and no clock, node id or order of arrival enters its values. Since the
common model is an exact sum, a seeded run thus repeats bit for bit.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import numpy as np

from p2pfl.core.parameters import Vector, squared
from p2pfl.core.parameters.initial import UNRELATED
from p2pfl.core.parameters.running_statistics import UNCORRECTED, StatisticsWatch
from p2pfl.epochs.replication.handoff import Draft, Handoff
from p2pfl.epochs.rules.local.author import Author, check_range, statistics_of
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.coding import pack_moments
from p2pfl.epochs.rules.model.common import NO_MOVE, Move
from p2pfl.epochs.rules.model.products import matrices_of
from p2pfl.epochs.rules.model.update import Content, encode
from p2pfl.epochs.rules.plan.progress import DONE
from p2pfl.epochs.rules.plan.rounds import Round
from p2pfl.epochs.training.weights import LocalWeights
from p2pfl.node.components import Components


class _Update(NamedTuple):
    """The fields of a `Draft` that say what is added; by default nothing is."""

    content: Content = Content()
    change: tuple[Move, Vector] | None = NO_MOVE, NO_MOVE.values
    weights: Vector | None = None


class RoundUpdates:
    """Runs in the training thread. A round is `load`, the script's steps, `compress` and `send`."""

    def __init__(self, node: Components, handoff: Handoff, weights: LocalWeights) -> None:
        self._layout = layout = node.layout
        self._handoff = handoff
        self._weights = weights
        self._author = Author(np.random.default_rng(0), matrices_of(layout))
        self._moments = node.learner.moments if node.config.shares_moments else None
        self._warn = node.progress.warn_once
        self._statistics = StatisticsWatch(layout, lambda: self._warn(UNCORRECTED))
        self._generation = handoff.inbox.generation
        self._unsent: Vector | None = None
        self._earlier_steps: Vector | None = None  # of this round, since `set_steps_aside`
        self._update = self._sent = _Update()

    def load(self) -> None:
        """Give the script the common model, and the mean of the members' second moments."""
        inbox = self._handoff.inbox
        with inbox.lock:
            arrivals, _ = inbox.take()
            self._weights.load(self._handoff.common())
            if self._generation != inbox.generation:
                self._generation, self._unsent = inbox.generation, None
        self._earlier_steps, self._update = None, _Update()
        if self._moments is not None:
            for count, means in enumerate(sorted(one.moments for one in arrivals), 2):
                self._moments.receive_means(means, 1 / count)
            self._weights.merge_moments()

    def set_steps_aside(self) -> None:
        """Give the script the common model within a round; its steps still enter the update."""
        with self._handoff.inbox.lock:
            self._earlier_steps = self._movement(self._weights.read())
            self._weights.load(self._handoff.common())

    def _movement(self, z: Vector) -> Vector:
        with np.errstate(invalid="ignore", over="ignore"):
            moved = z - self._handoff.common()
            return moved if self._earlier_steps is None else moved + self._earlier_steps

    def compress(self, due: Round, *, adds: bool, edited: Collection[int]) -> None:
        """Turn the round's steps into an update.

        Args:
            adds: the update gets the round's gain.
            edited: the places of the parameters whose changes are only to be averaged.

        Raises:
            LearnerError, TaskError: as `Author.take`; the update then stays empty.
        """
        z, trained = self._weights.read(), self._layout.trained_size
        with self._handoff.inbox.lock:
            moved, before = self._movement(z), self._handoff.common()[trained:].copy()
        check_range(moved, z)
        if self._handoff.is_alone:
            z = z if self._earlier_steps is None else z + self._earlier_steps
            self._update = _Update(change=None, weights=z)
            return
        is_first_or_last = not self._handoff.progress.trained.batches or due.end == DONE
        if edited and is_first_or_last and squared(moved) > UNRELATED**2 * squared(z):
            self._warn(
                "the script has replaced its weights after join, so they are averaged with those "
                "of any member that has not done the same, and rounded; load weights before join"
            )
        weight = due.weight * (due.gain if adds else 1)
        for place, array in enumerate(self._layout.views(moved).values()):
            if place in edited:
                array *= due.share / weight
        statistics = statistics_of(before + moved[trained:], before, due.share)
        if before.size:
            self._statistics.record(before, moved[trained:], due.steps)
        unsent = moved[:trained] if self._unsent is None else moved[:trained] + self._unsent
        origin, nbytes = np.zeros(trained, np.float32), self._handoff.pace.largest
        content, move = self._author.take(Pieces([unsent]), origin, nbytes, weight)
        self._author.forget()
        Pieces([unsent]).add(move.scaled(-1 / weight))
        self._unsent = unsent
        content = content._replace(statistics=_packed(statistics), moments=self._own_moments())
        self._update = _Update(content, (move, statistics))

    def _own_moments(self) -> bytes:
        if self._moments is None:
            return b""
        self._moments.wants_means = True
        self._weights.merge_moments()
        return pack_moments(self._moments.take_means())

    def send(self, steps: int, end: int) -> None:
        """Count so many steps, and hand over their update for the round with this end."""
        self._handoff.progress.count(steps)
        self._sent, self._update = self._update, _Update()
        self._hand_over(self._sent, end)

    def take_back(self) -> None:
        """Send the negative of the latest update, since its round will never be complete.

        With different data, a round of only some members makes the model forget the others'.
        """
        (content, change, _), self._sent = self._sent, _Update()
        if change is None:
            return
        move, statistics = change[0], -change[1]
        products = tuple(one._replace(left=-one.left) for one in move.products)
        move = move._replace(values=-move.values, products=products)
        multiples = np.rint(move.values / np.float64(content.step or 1)).astype(np.int64)
        content = encode(move.at, multiples, content.step) if move.at.size else Content()
        content = content._replace(statistics=_packed(statistics))
        self._hand_over(_Update(content, (move, statistics)))

    def send_at_end(self, *, is_last: bool) -> None:
        """As `Sharing.send_at_end`, but empty: the steps of an unfinished round are dropped."""
        self._generation = self._handoff.inbox.generation
        self._hand_over(_Update(), is_last=is_last)

    def _hand_over(self, update: _Update, end: int = 0, *, is_last: bool = False) -> None:
        handoff, progress = self._handoff, self._handoff.progress
        work = progress.own._replace(batches=progress.unsent, reached=end or progress.own.reached)
        handoff.drafted += 1
        counted = progress.trained.batches
        handoff.send(Draft(handoff.drafted, self._generation, counted, work, is_last, *update))


def _packed(statistics: Vector) -> bytes:
    return statistics.astype("<f4").tobytes()
