"""The `LentWeights` of a torch module, which avoids copies of the model wherever it can.

    in place   float32 in the CPU's memory
    flat       on one device (`learning/pytorch/flat_parameters.py`); an accelerator has a mirror
    copied     all else: on several devices, in float64, or without room for a mirror

A program may move or cast its model at any time, so that is looked at for each use.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext

import numpy as np
import torch

from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.arrays import HOST
from p2pfl.epochs.rules.local.mirrored import Mirror, Mirrored
from p2pfl.epochs.rules.local.pieces import Pieces, TrainedWeights
from p2pfl.epochs.rules.model.common import Move
from p2pfl.learning.pytorch.device_arrays import DeviceArrays
from p2pfl.learning.pytorch.device_copy import DeviceCopy, correct, fingerprint
from p2pfl.learning.pytorch.flat_parameters import (
    FlatParameters,
    add_product,
    can_be_flat,
    needed_bytes,
)
from p2pfl.learning.pytorch.free_memory import lack_of_room
from p2pfl.learning.pytorch.optimizer_watch import TorchOptimizerWatch
from p2pfl.learning.pytorch.statistics import read_statistics, write_statistics
from p2pfl.learning.pytorch.tensors import placement
from p2pfl.learning.pytorch.weights import ModuleWeights
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.run.lent_weights import LentWeights
from p2pfl.loop.script_model import Aside

log = logging.getLogger(__name__)


class LentModule:
    """The `LocalWeights` of such a loop; the arguments are those of `LentWeights`."""

    def __init__(self, learner: LoopLearner, common: Vector) -> None:
        assert isinstance(learner.weights, ModuleWeights)
        self._weights = learner.weights
        self.wait = learner.weights.wait
        self._copied = LentWeights(learner, common)
        self.merge_moments = self._copied.merge_moments
        self._flat: FlatParameters | None = None
        self._arrays: DeviceArrays | None = None
        self._mirror: Mirror | None = None
        self._has_warned = False
        self._placed: object = None
        self._has_joined_on_cpu = self._weights.parameters()[0].is_cpu
        self._offset: Vector | None = None  # of a model that is changed in place
        assert learner.contract is not None
        self.has_masters = learner.contract.has_masters
        self.watch = TorchOptimizerWatch(learner.contract.optimizers, learner.contract.parameters)
        learner.contract.steps.listeners.append(self.watch)

    @property
    def is_direct(self) -> bool:
        """See `LocalWeights`."""
        return self._flat is not None or self._weights.is_flat

    @property
    def has_mirror(self) -> bool:
        """See `LocalWeights`."""
        return self._mirror is not None and self._mirror.values is not None

    @contextmanager
    def lend(self, *, with_statistics: bool) -> Iterator[tuple[TrainedWeights, Vector]]:
        """See `LocalWeights`."""
        self._follow_placement()
        if self._mirror is not None and not self._has_room():
            z, self._flat, self._arrays, self._mirror = self.read(), None, None, None
            self._copied.load(z)
        with self._writing(), ExitStack() as stack:
            if not self.is_direct:
                yield stack.enter_context(self._copied.lend(with_statistics=with_statistics))
                return
            statistics = np.empty(0, np.float32)
            if with_statistics:
                statistics = stack.enter_context(self.lend_statistics())
            if self._flat is None:
                yield self._in_place(), statistics
            elif self._mirror is None:
                flat = stack.enter_context(self._flat.lent())
                yield Pieces([flat.numpy()], add_product), statistics
            else:
                yield Mirrored(stack.enter_context(self._flat.lent()), self._mirror), statistics

    @contextmanager
    def lend_statistics(self) -> Iterator[Vector]:
        """See `LocalWeights`."""
        with self._writing():
            before = read_statistics(self._weights)
            yield (statistics := before.copy())
            if not np.array_equal(before, statistics):
                write_statistics(self._weights, statistics)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        working = nullcontext() if self._arrays is None else self._arrays.working()
        with torch.inference_mode(False), self._weights.writing(), working:
            yield
        if self._arrays is not None and self._arrays.fault and not self._has_warned:
            self._has_warned = True
            log.warning(
                "the CPU does a part of each update, so updates are fewer; it has failed on %s: %s",
                self._arrays.device,
                self._arrays.fault,
            )

    def _in_place(self) -> Pieces:
        self._copied.take_rest()
        views = [one.detach().numpy().reshape(-1) for one in self._weights.parameters()]
        return Pieces(views, add_product)

    @torch.inference_mode(False)
    def _follow_placement(self) -> None:
        parameters = self._weights.parameters()
        if self._placed != (placed := placement(parameters)):
            self._placed, self._flat, self._arrays, self._mirror = placed, None, None, None
            if not self._weights.is_flat and self._has_room():
                self._flat = FlatParameters(parameters, self._copied.take_rest())
                if not parameters[0].is_cpu:
                    self._arrays = DeviceArrays(self._flat.device, has_stream=False)
                    self._mirror = Mirror(self._arrays)

    def _has_room(self) -> bool:
        parameters = self._weights.parameters()
        if not can_be_flat(parameters):
            return False
        if self._mirror is None:
            lack = lack_of_room(parameters[0].device, needed_bytes(parameters))
        else:  # all but the mirror lives only while the activations' memory is free
            mirror_bytes = 4 * self._weights.layout.trained_size
            lack = lack_of_room(parameters[0].device, mirror_bytes, is_taken=True)
        if lack:
            log.warning(
                "the whole model crosses to the CPU and back for each update, and so updates are "
                "fewer, since %s; a copy of the common model there would spare that",
                lack,
            )
        return not lack

    def _forget_mirror(self) -> None:
        if self._mirror is not None:
            self._mirror.forget()

    def read(self) -> Vector:
        """See `LocalWeights`."""
        z = self._copied.read()
        if self._flat is not None:
            self._flat.add_rest_to(z)
        self._forget_mirror()  # a member alone makes this copy the common model
        return z

    def load(self, weights: Vector) -> None:
        """See `LocalWeights`."""
        was_flat, self._flat, self._offset = self._flat is not None, None, None  # frees the rest
        self._forget_mirror()
        self._copied.load(weights)
        if was_flat:
            with torch.inference_mode(False):
                self._flat = FlatParameters(self._weights.parameters(), self._copied.take_rest())

    def set_offset_aside(self, common: Vector, pending: Move, moves: Sequence[Move]) -> None:
        """See `LocalWeights`."""
        self._follow_placement()
        with self._writing():
            if not self.is_direct:
                self._copied.set_offset_aside(common, pending, moves)
            elif self._flat is None:
                self._offset = self._in_place().take_movement(common, pending)
            else:
                mirror = self._mirror or Mirror(HOST)
                with mirror.ahead(common[: self._flat.size], pending, moves) as target:
                    self._flat.set_offset_aside(torch.as_tensor(target, device=self._flat.device))

    def add_offset_back(self) -> None:
        """See `LocalWeights`; the script may have moved or cast its model in the meantime."""
        offset, self._offset = self._offset, None
        if self._flat is not None and self._placed != placement(self._weights.parameters()):
            offset = np.zeros(self._flat.size, np.float32)
            self._flat.add_rest_to(offset)
        if offset is not None:
            with self.lend(with_statistics=False) as (z, _):
                z.add_dense(offset)
        else:
            with self._writing():
                (self._flat or self._copied).add_offset_back()

    def fingerprint(self) -> bytes:
        """See `LentWeights`; only checksums cross an accelerator's bus."""
        weights = self._weights
        if self._has_joined_on_cpu:  # where a hash is faster
            return self._copied.fingerprint()
        return fingerprint(weights.parameters()) + read_statistics(weights).tobytes()

    def release(self) -> None:
        """Free the mirror, once the run is over."""
        self._placed = self._flat = self._arrays = self._mirror = None
        self._copied.release()

    def show_mirror(self, common: Vector, moves: Sequence[Move]) -> Aside | None:
        """Set z aside on its device and write the common model, if there is a mirror.

        Args:
            moves: what the mirror lacks of that model. Wrong ones cost transfers, but no bit.
        """
        weights, parameters = self._weights, self._weights.parameters()
        flat, mirror = self._flat, self._mirror
        if not (flat and mirror and self.has_mirror and self._placed == placement(parameters)):
            return None
        with mirror.arrays.working():  # the CPU takes the copy if the device has no room for it
            own = DeviceCopy(parameters, read_statistics(weights))

        def write_back() -> None:
            with weights.writing():
                own.write_to(weights.parameters())
            write_statistics(weights, own.statistics)

        try:
            with self._writing():
                with mirror.plus(moves) as values:
                    flat.write(values)
                correct(parameters, common)
            write_statistics(weights, common[flat.size :])
        except BaseException:  # such as Ctrl-C
            write_back()
            raise
        return Aside(write_back, lambda: own.differs_from(weights.parameters()), is_swapped=True)
