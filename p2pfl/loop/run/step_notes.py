"""Describes a script's rates and its first step for `epochs/rules/collectives/comparison.py`."""

from __future__ import annotations

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.wire.fields import REAL_MAX
from p2pfl.epochs.rules.collectives.comparison import RateRecorder, sketch_of
from p2pfl.epochs.rules.model.notes import Note
from p2pfl.epochs.run import PlannedRun
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.thread import NodeThread

_SAMPLE = 1024
"""Values of each tensor."""
_MOVED_MIN = 64
"""Adam's first step has only signs, and fewer of those may agree by chance."""


class StepNotes:
    """The first step is told by its gradients, since a warm-up may begin at a rate of 0.

    Arrays show no gradients, so their first movement stands in.
    """

    def __init__(self, thread: NodeThread, learner: LoopLearner, run: PlannedRun) -> None:
        self._thread = thread
        self._learner = learner
        self._run = run
        self._rates = RateRecorder()
        self._is_first = False
        self._first_step: tuple[float, ...] = ()
        self._arrays: Vector | None = None

    def begin(self) -> None:
        """Call when the members have met."""
        self._is_first = not (self._run.is_resumed or self._thread.node.config.is_private)
        if self._is_first and self._learner.contract is None:
            self._arrays = self._sample()

    def before_step(self) -> None:
        """Call before each step of a torch optimizer."""
        if self._is_first and self._learner.contract is not None:
            self._share_first(self._learner.contract.sample_gradients(_SAMPLE))

    def on_step(self, progress: int, rate: float) -> None:
        """Call after a step that began at this progress, before it is shared."""
        if self._is_first and self._arrays is not None:
            moved = self._sample() - self._arrays
            self._share_first(moved if np.count_nonzero(moved) >= _MOVED_MIN else moved[:0])
        self._is_first = False
        has_rate = self._learner.contract is not None and 0 <= rate <= REAL_MAX
        has_rate &= self._learner.budget is None  # as in gossip, a private node withholds it
        if has_rate and (rates := self._rates.on_step(progress, float(rate))):
            # now and then the first step too, for members that have come since
            self._share(Note(rates=(rates,), first_step=() if rates.span % 5 else self._first_step))

    def _sample(self) -> Vector:
        views = self._learner.layout.views(self._learner.weights.read()).values()
        return np.concatenate([one.ravel()[:_SAMPLE] for one in views])

    def _share_first(self, values: Vector) -> None:
        self._is_first = False
        if values.size:
            self._first_step = sketch_of(values)
            self._share(Note(first_step=self._first_step))

    def _share(self, note: Note) -> None:
        if self._thread.is_running:
            self._run.handoff.send(note)
