"""The `LentWeights` of a torch module, which avoids copies of the model wherever it can.

    in place   float32 in the CPU's memory
    mirrored   on one accelerator, or in 16 bits (`learning/pytorch/mirror.py`)
    copied     all else: on several devices, in float64, or without room for a mirror

A program may move or cast its model at any time, so that is looked at for each use.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch

from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.local.pieces import Pieces, TrainedWeights
from p2pfl.epochs.rules.model.common import Move
from p2pfl.learning.pytorch.device_copy import DeviceCopy, correct
from p2pfl.learning.pytorch.mirror import Mirrored, add_product, can_mirror, lacking_bytes
from p2pfl.learning.pytorch.optimizer_watch import TorchOptimizerWatch
from p2pfl.learning.pytorch.statistics import read_statistics, write_statistics
from p2pfl.learning.pytorch.tensors import placement
from p2pfl.learning.pytorch.weights import ModuleWeights
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.run.lent_weights import LentWeights
from p2pfl.loop.script_model import Aside
from p2pfl.support.units import size_text

log = logging.getLogger(__name__)


class LentModule:
    """The `LocalWeights` of such a loop; the arguments are those of `LentWeights`."""

    def __init__(self, learner: LoopLearner, common: Vector) -> None:
        assert isinstance(learner.weights, ModuleWeights)
        self._weights = learner.weights
        self.wait = learner.weights.wait
        self._copied = LentWeights(learner, common)
        self.merge_moments = self._copied.merge_moments
        self._mirrored: Mirrored | None = None
        self._placed: object = None
        self._offset: Vector | None = None  # of a model that is changed in place
        assert learner.contract is not None
        self.has_masters = learner.contract.has_masters
        self.watch = TorchOptimizerWatch(learner.contract.optimizers, learner.contract.parameters)
        learner.contract.steps.listeners.append(self.watch)

    @property
    def is_direct(self) -> bool:
        """See `LocalWeights`."""
        return self._mirrored is not None or self._weights.is_flat

    @contextmanager
    def lend(self, *, with_statistics: bool) -> Iterator[tuple[TrainedWeights, Vector]]:
        """See `LocalWeights`."""
        weights = self._weights
        with torch.inference_mode(False), weights.writing():
            if (z := self._trained()) is None:
                with self._copied.lend(with_statistics=with_statistics) as lent:
                    yield lent
                return
            before = read_statistics(weights) if with_statistics else np.empty(0, np.float32)
            yield z, (statistics := before.copy())
            if with_statistics and not np.array_equal(before, statistics):
                write_statistics(weights, statistics)

    def _trained(self) -> Pieces | Mirrored | None:
        """Return None if the model must be copied."""
        parameters = self._weights.parameters()
        if self._placed != (placed := placement(parameters)):
            self._placed, self._mirrored = placed, None
            if not self._weights.is_flat and self._has_room():
                self._mirrored = Mirrored(parameters, self._copied.take_rest())
        if self._mirrored is None and self._weights.is_flat:
            self._copied.take_rest()
            return Pieces([one.detach().numpy().reshape(-1) for one in parameters], add_product)
        return self._mirrored

    def _has_room(self) -> bool:
        parameters = self._weights.parameters()
        if not can_mirror(parameters):
            return False
        if lacking := lacking_bytes(parameters):
            log.warning(
                "%s lacks %s for a copy of the common model, so the whole model crosses to the CPU "
                "and back for each update, and updates are fewer; a smaller batch would make room",
                parameters[0].device,
                size_text(round(lacking)),
            )
        return not lacking

    def read(self) -> Vector:
        """See `LocalWeights`."""
        z = self._copied.read()
        if self._mirrored is not None:
            self._mirrored.add_rest_to(z)
            self._mirrored.forget_common()  # a member alone makes this copy the common model
        return z

    def load(self, weights: Vector) -> None:
        """See `LocalWeights`."""
        was_mirrored, self._mirrored = self._mirrored is not None, None  # frees its memory first
        self._offset = None
        self._copied.load(weights)
        if was_mirrored:
            with torch.inference_mode(False):
                self._mirrored = Mirrored(self._weights.parameters(), self._copied.take_rest())

    def set_offset_aside(self, common: Vector, pending: Move, moves: Sequence[Move]) -> None:
        """See `LocalWeights`."""
        with torch.inference_mode(False), self._weights.writing():
            if isinstance(z := self._trained(), Pieces):
                self._offset = z.take_movement(common, pending)
            else:
                (z or self._copied).set_offset_aside(common, pending, moves)

    def add_offset_back(self) -> None:
        """See `LocalWeights`; the script may have moved or cast its model in the meantime."""
        offset, self._offset = self._offset, None
        if self._mirrored is not None and self._placed != placement(self._weights.parameters()):
            offset = np.zeros(self._mirrored.size, np.float32)
            self._mirrored.add_rest_to(offset)
        if offset is not None:
            with self.lend(with_statistics=False) as (z, _):
                z.add_dense(offset)
        else:
            with torch.inference_mode(False), self._weights.writing():
                (self._mirrored or self._copied).add_offset_back()

    def release(self) -> None:
        """Free the mirror, once the run is over."""
        self._placed = self._mirrored = None
        self._copied.release()

    def show_mirror(self, common: Vector, moves: Sequence[Move]) -> Aside | None:
        """Set z aside on its device and write the common model, if there is a mirror.

        Args:
            moves: what the mirror lacks of that model. Wrong ones cost transfers, but no bit.
        """
        weights, parameters, mirrored = self._weights, self._weights.parameters(), self._mirrored
        if not (mirrored and mirrored.has_mirror and self._placed == placement(parameters)):
            return None
        own = DeviceCopy(parameters, read_statistics(weights))

        def write_back() -> None:
            with weights.writing():
                own.write_to(weights.parameters())
            write_statistics(weights, own.statistics)

        try:
            with weights.writing():
                mirrored.write_common(moves)
                correct(parameters, common)
            write_statistics(weights, common[mirrored.size :])
        except BaseException:  # such as Ctrl-C
            write_back()
            raise
        return Aside(write_back, lambda: own.differs_from(weights.parameters()), is_swapped=True)
