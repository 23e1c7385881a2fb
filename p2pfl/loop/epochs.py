"""Cuts a program's batches into the epochs of the swarm, and keeps its schedules in step.

The loader is gone through again and again, whatever the epochs. An epoch ends when the swarm's
progress passes its end, so a fast device has more batches in it, and a slow one goes on where it
stopped. For a member alone both coincide, and every call is that of the plain script.
"""

from __future__ import annotations

import inspect
from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Any, NoReturn

from p2pfl.errors import ConfigError
from p2pfl.loop.planned import PlannedLoop
from p2pfl.loop.schedulers import Scheduler
from p2pfl.results.rules.progress import DONE

_END = object()


class Epoch(int):
    """The number of an epoch, from 0 as in `range(count)`; iterate over it for its batches."""

    _batches: Iterator[Any]

    def __iter__(self) -> Iterator[Any]:
        return self._batches

    def __deepcopy__(self, memo: object) -> int:
        return int(self)

    def __reduce__(self) -> NoReturn:
        # `torch.save` would succeed, and write a file that `torch.load` refuses
        raise ConfigError("an epoch of swarm.epochs holds its batches; save int(epoch) instead")


class Epochs:
    """What `Swarm.epochs` iterates over; all of it runs in the program's thread."""

    def __init__(
        self,
        loop: PlannedLoop,
        loader: Iterable[Any],
        each_step: Sequence[Scheduler],
        each_epoch: Sequence[Scheduler],
    ) -> None:
        self._loop = loop
        self._run = loop.run
        self._plan = loop.run.plan
        self._loader = loader
        self._each_step = each_step
        self._each_epoch = each_epoch
        self._pass: Iterator[Any] | None = None
        self._left_in_pass = 0
        self._steps = self._counted = self._uncounted = 0
        self._has_stepped = False
        self._value = 0
        self._is_followed = bool(each_step or each_epoch)

    @property
    def progress(self) -> float:
        """See `Swarm.progress`."""
        self._is_followed = True
        # in whole batches, so that it is rounded as the plain script's `step / steps`
        return self._share_of(self._plan.batches) / self._plan.batches

    def _share_of(self, whole: int) -> int:
        self._value = max(self._value, self._run.value)
        return self._value * whole // DONE

    def __iter__(self) -> Iterator[Epoch]:
        last, number = self._plan.epochs - 1, 0
        for scheduler in (*self._each_step, *self._each_epoch):
            scheduler.begin(is_resumed=self._run.is_resumed)
        while True:
            number = min(max(number, self._share_of(last + 1)), last)
            self._advance_epochs(number)
            epoch, counted = Epoch(number), self._counted
            epoch._batches = batches = self._batches(number)
            yield epoch
            if inspect.getgeneratorstate(batches) != inspect.GEN_CLOSED:
                self._skip_rest(counted)
                batches.close()
            self._check_epoch()
            number += 1
            if number > last or self._is_cut_short():
                break
        self._advance_epochs(number)
        self._end()

    def _end(self) -> None:
        with self._loop.checked():
            self._loop.end()

    def _is_cut_short(self) -> bool:
        return self._loop.has_ended or (self._loop.is_over and self._run.value < DONE)

    # --- batches ---------------------------------------------------------------------------------

    def _batches(self, number: int) -> Generator[Any, None, None]:
        first = self._counted
        while True:
            self._loop.wait_while_paused()
            # at the end of a pass, the loader is asked once more, as a `for` loop would
            is_at_end = self._pass is not None and not self._left_in_pass
            if not is_at_end and self._is_due(number, self._counted - first):
                break
            if (batch := self._draw()) is not _END:
                self._advance_steps()
                self._has_stepped = False
                yield batch
            self._count()
        self._loop.has_last_batch = number == self._plan.epochs - 1 or self._is_cut_short()
        if self._loop.has_last_batch and self._has_stepped:  # else one more step may follow
            self._end()

    def _is_due(self, number: int, batches: int) -> bool:
        """Whether an epoch ends after so many batches.

        While gradients accumulate, it does so only where the plain script's would.
        """
        if not batches or (batches % self._plan.epoch_batches and not self._has_stepped):
            return False
        return self._loop.is_over or self._share_of(self._plan.epochs) > number

    def _draw(self) -> Any:
        """A pass counts as `len(loader)` batches, even where that is only an estimate."""
        if self._pass is None:
            self._pass, self._left_in_pass = iter(self._loader), self._plan.epoch_batches
        batch = next(self._pass, _END)
        if batch is _END:
            if self._left_in_pass == self._plan.epoch_batches:
                raise ConfigError(
                    "swarm.epochs: the loader gives no batch; it must begin anew each time, as a "
                    "DataLoader or a list does"
                )
            self._pass = None
        self._uncounted = self._left_in_pass if batch is _END else min(self._left_in_pass, 1)
        self._left_in_pass -= self._uncounted
        return batch

    def _count(self) -> None:
        if self._uncounted:
            self._run.progress.count(self._uncounted)
            self._counted += self._uncounted
            self._uncounted = 0

    def _skip_rest(self, first: int) -> None:
        """The program has left an epoch early, after which a plain one begins its loader anew."""
        self._count()
        if self._counted == first:
            raise ConfigError(
                "swarm.epochs: no batch was taken from this epoch; write `for batch in epoch:` in "
                "place of `for batch in loader:`"
            )
        self._pass = None
        self._uncounted = max(first + self._plan.epoch_batches - self._counted, 0)
        self._count()
        if self._run.progress.others:
            self._loop.warn_once(
                "this program leaves its epochs early, so it may get ahead of the swarm and end "
                "the run for all; give swarm.epochs a shorter loader instead"
            )

    def _check_epoch(self) -> None:
        if not self._steps:
            self._loop.warn_once(
                "an epoch has passed without swarm.step() or swarm.mix(), so nothing is shared"
            )
        if not self._is_followed and self._loop.has_scheduler:
            self._loop.warn_once(
                "the optimizer has a scheduler that does not follow the swarm; give it to "
                "swarm.epochs as each_step= or each_epoch=, and do not step it yourself"
            )

    # --- schedules -------------------------------------------------------------------------------

    def on_steps(self, steps: int) -> None:
        """Count steps of the program's optimizer, which the node has been told of."""
        self._count()
        self._steps += steps
        self._has_stepped = True
        if not self._loop.has_ended:
            self._advance_steps()
        self._loop.after_step()
        if self._loop.has_last_batch:
            self._end()

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`. Only the first step shows how many batches a step has."""
        if not self._steps:
            self._advance_to(self._share_of(self._plan.batches), 1, self._counted + 1)

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`."""

    def _advance_steps(self) -> None:
        if self._each_step and self._counted:
            self._advance_to(self._share_of(self._plan.batches), self._steps, self._counted)

    def _advance_to(self, position: int, steps: int, batches: int) -> None:
        """Go to a position in the plan's batches, of which so many make so many steps."""
        is_exact = position == batches or steps == batches
        for scheduler in self._each_step:
            scheduler.advance(position * steps // batches, is_estimate=not is_exact)

    def _advance_epochs(self, number: int) -> None:
        for scheduler in self._each_epoch:
            scheduler.advance(number)
