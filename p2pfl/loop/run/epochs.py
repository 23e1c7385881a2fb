"""Cuts a program's batches into the epochs of the swarm, and counts those that it trains on.

The loader is gone through again and again, whatever the epochs. An epoch ends when the swarm's
progress passes its end, so a fast device has more batches in it, and a slow one goes on where it
stopped. For a member alone both coincide, and every call is that of the plain script.

With others, a batch counts once a step has used its gradients. Alone it counts in any case, since
the plain script does not make up for a batch that it skips.
"""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NoReturn

from p2pfl.epochs.rules.plan.progress import DONE
from p2pfl.errors import ConfigError, RunError
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.run.counter import Counter
from p2pfl.loop.run.passes import END, Passes
from p2pfl.loop.run.pending import Pending

log = logging.getLogger(__name__)


class Epoch(int):
    """The number of an epoch, from 0 as in `range(count)`; iterate over it for its batches.

    Its length is exact for a member alone, and after the loop; until then it is an estimate.
    """

    _epochs: Epochs
    _length: int

    def __iter__(self) -> Iterator[Any]:
        return self._epochs.batches(self)

    def __len__(self) -> int:
        return self._length

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"an epoch of swarm.epochs has no attribute {name!r}; it is a number that gives "
            "batches, so ask your loader for anything else"
        )

    def __deepcopy__(self, memo: object) -> int:
        return int(self)

    def __reduce__(self) -> NoReturn:
        # `torch.save` would succeed, and write a file that `torch.load` refuses
        raise ConfigError("an epoch of swarm.epochs holds its batches; save int(epoch) instead")


@dataclass(slots=True)
class _Open:
    """The present epoch.

    Attributes:
        first_step, first_place: the script's steps before it, and where its loader stood.
        steps_before: the steps in the epoch before.
        given, drawn: its batches, and how many of the loader's length they stand for.
        is_collected: the script has drawn them all before any step, as with `list(epoch)`.
        has_plain_pass: its latest batch came from a further loop, which does not count.
    """

    epoch: Epoch | None
    first_step: int
    first_place: int
    steps_before: int
    given: int = 0
    drawn: int = 0
    is_exhausted: bool = False
    is_collected: bool = False
    has_plain_pass: bool = False
    training: Iterator[Any] | None = None


class Epochs:
    """What `Swarm.epochs` iterates over, and the `Batches` of its counter.

    Args:
        batches: the loader itself, or Opacus's `WholeBatches` of it.
    """

    def __init__(
        self, counter: Counter, learner: LoopLearner, loader: Iterable[Any], batches: Iterable[Any]
    ) -> None:
        self._counter = counter
        self._lifecycle = counter.lifecycle
        self._plan = counter.plan
        self._loader = loader
        self._passes = Passes(batches, counter.plan.epoch_batches)
        self._is_split = learner.budget is None and batches is not loader
        if learner.contract is not None:
            learner.contract.steps.listeners.append(self)
        self._skipped = 0
        self._has_missed = self._takes_pieces = False
        self._pending = Pending()
        self._now = _Open(None, 0, 0, 0)

    @property
    def _epoch_steps(self) -> int:
        return self._counter.steps - self._now.first_step

    # --- epochs ----------------------------------------------------------------------------------

    def __iter__(self) -> Generator[Epoch]:
        counter, run, number = self._counter, self._lifecycle.run, 0
        saved = counter.begin(self)
        if run.is_resumed:
            self._passes.resume(run.progress.own.batches, saved.get("passes", []))
        while counter.left:
            number = self._reach(number)
            yield from counter.give(self._open_epoch(number))
            self._close_epoch()
            number += 1
            if number == self._plan.epochs or counter.is_cut_short:
                break
        if self._is_idle():
            raise RunError(
                f"swarm.epochs: the last {self._pending.drawn:,} batches were skipped without a "
                "step, so this member leaves the run to the others; call swarm.step() or "
                "swarm.mix() after training, and start it again"
            )
        counter.schedules.on_epoch(number)
        counter.move_schedules(is_in_turn=True, is_at_end=True)
        counter.end()

    def _reach(self, number: int) -> int:
        """Go on to this epoch, or to the swarm's; skip none in which the others may yet meet."""
        counter, batches = self._counter, self._plan.epoch_batches
        due = min(counter.position // batches, self._plan.epochs - 1)
        met = (counter.next_meeting - 1) // batches
        if self._lifecycle.place.meetings or met >= number:
            due = min(due, met)
        if due > number:
            self._tell_of_missed(number, due)
        counter.reach((max(number, due) + 1) * batches, has_skipped=due > number)
        return max(number, due)

    def _open_epoch(self, number: int) -> Epoch:
        is_first, length = self._now.epoch is None, self._plan.epoch_batches - self._passes.at
        if not self._counter.is_alone:
            length = self._now.given or self._plan.epoch_batches
            if not self._epoch_steps:  # no later step stands for a whole epoch more
                self._pending.clear()
        epoch = Epoch(number)
        epoch._epochs, epoch._length = self, length
        self._now = _Open(epoch, self._counter.steps, self._passes.at, self._epoch_steps)
        self._counter.schedules.on_epoch(number)
        self._counter.move_schedules(is_in_turn=not is_first)
        self._counter.note_trainable()
        self._counter.note_schedules()
        return epoch

    def _close_epoch(self) -> None:
        if not self._now.given:
            raise ConfigError(
                "swarm.epochs: no batch was taken from this epoch; write `for batch in epoch:` in "
                "place of `for batch in loader:`"
            )
        if not self._now.is_exhausted:
            self._skip_rest()
        if self._counter.is_alone:
            self._count(self._pending.uncounted)
        self._counter.schedules.check()
        if not (
            self._counter.steps or self._now.first_place
        ):  # a restart may leave too few for a step
            self._lifecycle.news.warn_once(
                "an epoch has passed without swarm.step() or swarm.mix(), so nothing is shared"
            )

    def _skip_rest(self) -> None:
        """The program has left an epoch early, after which a plain one begins its loader anew."""
        rest = self._plan.epoch_batches - (
            self._passes.at if self._counter.is_alone else self._now.drawn
        )
        self._passes.reopen(0)
        self._on_drawn(max(rest, 0))
        self._pending.is_in_hand = False
        self._pending.unused += self._plan.epoch_batches
        if self._counter.is_alone:
            return
        if self._epoch_steps:  # such an epoch is the whole of its plain script's
            self._count(self._pending.uncounted)
            self._pending = Pending()
        self._lifecycle.news.warn_once(
            "this program leaves its epochs early, so it may get ahead of the swarm and end the "
            "run for all; give swarm.epochs a shorter loader instead"
        )

    def _tell_of_missed(self, first: int, present: int) -> None:
        if not self._has_missed:
            self._has_missed = True
            log.warning(
                "the run is at epoch %d (counted from 0, as in your loop), so this program skips "
                "%s; if it changes its training at one epoch, "
                "write `if epoch >= n` in place of `if epoch == n`",
                present,
                f"epochs {first} to {present - 1}" if present > first + 1 else f"epoch {first}",
            )

    # --- the end ---------------------------------------------------------------------------------

    def _is_idle(self) -> bool:
        """Whether this member has got ahead of the run by skipping; it must not end it for all."""
        pending, batches = self._pending, self._plan.epoch_batches
        if self._counter.is_alone or self._lifecycle.is_over or pending.drawn < batches:
            return False
        return self._counter.position < self._plan.batches - (
            batches if pending.unused < batches else 0
        )

    def _end_if_last(self) -> None:
        now, steps = self._now, self._epoch_steps
        is_last = now.epoch == self._plan.epochs - 1 or self._counter.is_cut_short
        # collected batches lead to one step, or to one each; only an earlier epoch shows which
        is_trained = not now.is_collected or steps >= (now.steps_before or now.given)
        self._lifecycle.has_last_batch = (
            is_last and (is_trained or steps == 1) and not self._is_idle()
        )
        if self._lifecycle.has_last_batch and is_trained and not self._pending.drawn:
            self._counter.end()

    # --- batches ---------------------------------------------------------------------------------

    def batches(self, epoch: Epoch) -> Iterator[Any]:
        """Begin a loop over an epoch. Once it has trained, a further loop is a plain pass.

        For a program that trains on pieces, as with `islice(epoch, 4)`, it goes on instead.
        """
        if epoch is not self._now.epoch:
            return iter(self._loader)
        if self._takes_pieces and self._now.training is not None:
            return self._now.training
        if self._now.given and self._epoch_steps:
            self._now.has_plain_pass = True
            return iter(self._loader)
        self._now.training = self._training_batches(epoch)
        return self._now.training

    def _training_batches(self, epoch: Epoch) -> Iterator[Any]:
        if self._now.given:  # the earlier loop has only looked at them
            self._on_drawn(-min(self._now.drawn, self._pending.uncounted))
            self._passes.reopen(self._now.first_place)
            self._now.given, self._now.is_exhausted, self._now.is_collected = 0, False, False
        while True:
            self._lifecycle.wait_while_paused()
            self._counter.count(0)
            # at the end of a pass, the loader is asked once more, as a `for` loop would
            if not self._passes.is_at_end and self._is_due(epoch):
                break
            if (batch := self._draw()) is not END:
                if not self._counter.take_batch():
                    break
                meetings = self._lifecycle.place.meetings
                yield from batch if self._is_split else [batch]
                if self._lifecycle.place.meetings > meetings:
                    self._check_meeting_in_epoch()
                self._after_batch()
        epoch._length, self._now.is_exhausted = self._now.given, True
        self._now.is_collected = not self._epoch_steps
        if self._epoch_steps:  # else the program may be about to train on them
            if self._counter.is_alone:
                self._count(self._pending.uncounted)
                self._counter.note_schedules()
            self._end_if_last()

    def _check_meeting_in_epoch(self) -> None:
        """Warn of a meeting that goes by a member's own count of batches.

        All members reach an epoch's first batch, and any value of `Swarm.progress`. The check
        follows the meeting, since until then the script might have left its loop by `break`.
        """
        counter = self._counter
        if not (counter.is_alone or self._now.given == 1 or counter.is_progress_read):
            self._lifecycle.news.warn_once(
                "swarm.together() was called between the batches of an epoch. Each member takes "
                "another number of them, so scores may lack a member, and best models may differ; "
                "meet after the epoch, or use swarm.steps(count, every=n) to validate every n steps"
            )

    def _is_due(self, number: int) -> bool:
        """Whether the epoch ends here; while gradients accumulate, only where a plain one would."""
        if not self._now.given:
            return False
        plan, position, pending = self._plan, self._counter.position, self._pending
        end = (number + 1) * plan.epoch_batches
        if (quota := self._lifecycle.run.quota) is not None:
            if quota.value * plan.batches // DONE >= end:
                return True
        elif self._counter.is_alone and position + pending.uncounted >= end:
            return True
        if pending.drawn and self._now.drawn % plan.epoch_batches:
            return False
        if self._lifecycle.is_over or position >= end:
            return True
        if self._counter.is_alone or pending.drawn < plan.epoch_batches:
            return False
        # the program skips all its batches, or steps only after its loop
        assert plan.position is not None
        return pending.unused >= plan.epoch_batches or plan.position(pending.trained) >= end

    def _draw(self) -> Any:
        passes, pending = self._passes, self._pending
        note, place = passes.note, passes.at
        batch, length = passes.draw(self._lifecycle.run.progress.own.batches + pending.uncounted)
        if batch is END:
            if self._counter.is_alone:  # the loader's length may have been an estimate
                self._on_drawn(length)
                pending.drawn -= length
            elif length and not self._now.given and place == self._now.first_place:
                passes.reopen(place)  # persistent workers serve one pass, and scoring has used it
                self._now.first_place = 0
            return END
        if passes.note is not note:
            self._counter.note("passes", passes.note)
        self._counter.move_schedules()
        self._on_drawn(length)
        pending.drawn, pending.is_in_hand = max(pending.drawn, 1), True
        self._now.given += 1
        self._now.has_plain_pass = False
        if self._counter.activity is not None:
            self._counter.activity.on_batch()
        return batch

    def _on_drawn(self, batches: int) -> None:
        self._now.drawn += batches
        self._pending.drawn += batches
        self._pending.uncounted += batches
        self._counter.schedules.on_batches(batches)

    def _after_batch(self) -> None:
        pending = self._pending
        if self._counter.take_silent_turn():
            pending.apply()
        accumulated = self._accumulated()  # also after a step, whose gradients may remain
        if pending.is_in_hand:
            pending.after_batch(accumulated)
        if self._now.given == self._plan.epoch_batches:
            self._counter.schedules.on_whole_epoch()

    def _accumulated(self) -> int:
        if self._counter.activity is None or self._counter.is_alone:
            return self._pending.accumulated + 1
        return self._counter.activity.accumulated(self._pending.accumulated)

    def _count(self, batches: int) -> None:
        self._counter.count(batches)
        self._pending.clear()

    # --- steps -----------------------------------------------------------------------------------

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        activity, pending = self._counter.activity, self._pending
        assert activity is not None
        if pending.is_in_hand and pending.accumulated and not activity.stepped:
            pending.accumulated = max(self._accumulated() - 1, 0)  # it may have dropped the others
        has_collected = self._now.is_exhausted and pending.unused >= self._plan.epoch_batches
        if has_collected and activity.has_gradients():  # as with `list(epoch)`
            pending.accumulated = pending.uncounted

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`."""

    @property
    def uncounted(self) -> int:
        """See `Batches`."""
        return max(self._pending.uncounted - self._pending.is_in_hand, 0)

    def take_trained(self) -> int:
        """See `Batches`."""
        if self._now.has_plain_pass:
            self._takes_pieces |= not self._now.is_exhausted
            self._lifecycle.news.warn_once(
                "this program has trained in a further loop over an epoch, which began the loader "
                "anew and does not count; to take an epoch in pieces, call iter(epoch) only once"
            )
        elif (
            self._now.is_collected
            and self._epoch_steps
            and self._now.given > 1
            and not self._counter.is_alone
        ):
            self._lifecycle.news.warn_once(
                "this program has drawn an epoch's batches ahead of their steps, as with "
                "list(epoch), so the schedule runs ahead of the training; give swarm.epochs the "
                "list, and train on each batch as it comes"
            )
        pending, self._pending = self._pending, Pending()
        counted = pending.uncounted if self._counter.is_alone else pending.trained
        self._skipped += 0 if self._lifecycle.run.quota else pending.uncounted - counted
        return counted

    def after_shared(self) -> None:
        """See `Batches`."""
        if self._skipped >= self._plan.epoch_batches:
            self._lifecycle.news.warn_once(
                "this member has skipped an epoch's worth of batches, or drawn them ahead of one "
                "backward(); a batch counts only if a backward() of its own leads to a step, so "
                "the run takes longer"
            )
        if self._now.is_exhausted:
            self._end_if_last()
