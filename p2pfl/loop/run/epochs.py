"""Cuts a program's batches into the epochs of the swarm, and counts those that it trains on.

The loader is gone through again and again, whatever the epochs. An epoch ends when the swarm's
progress passes its end, so a fast device has more batches in it, and a slow one goes on where it
stopped. For a member alone both coincide, and every call is that of the plain script.

With others, a batch counts once a step has used its gradients. Alone it counts in any case, since
the plain script does not make up for a batch that it skips.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from p2pfl.errors import ConfigError, RunError
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.start import OF_EPOCHS
from p2pfl.loop.failures import consumer, is_break
from p2pfl.loop.protocol import CloseCause
from p2pfl.loop.run.passes import END, Passes
from p2pfl.loop.run.pending import Pending
from p2pfl.loop.run.planned import PlannedLoop
from p2pfl.loop.schedules.schedulers import Scheduler
from p2pfl.loop.schedules.schedules import Schedules
from p2pfl.ports import pack_json, unpack_json
from p2pfl.updates.rules.progress import DONE

if TYPE_CHECKING:
    from p2pfl.loop.watching.activity import Activity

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


class Epochs:
    """What `Swarm.epochs` iterates over; all of it runs in the program's thread."""

    def __init__(
        self,
        loop: PlannedLoop,
        learner: LoopLearner,
        loader: Iterable[Any],
        each_step: Sequence[Scheduler],
        each_epoch: Sequence[Scheduler],
    ) -> None:
        self._loop = loop
        self._learner = learner
        self._run = loop.run
        self._plan = plan = loop.run.plan
        self._loader = loader
        self._passes = Passes(loader, plan.epoch_batches)
        self._schedules = Schedules(plan, each_step, each_epoch)
        self._is_followed = bool(self._schedules)
        self._activity: Activity | None = None
        if learner.contract is not None:
            from p2pfl.loop.watching.activity import Activity

            self._activity = Activity(learner.contract, tells_turns=bool(each_step))
            learner.contract.steps.listeners.append(self)
        self._value = self._steps = self._skipped = 0
        self._trainable_at_start: list[bool] = []
        self._has_begun = self._was_left = self._has_missed = self._takes_pieces = False
        self._pending = Pending()
        # of the present epoch
        self._epoch: Epoch | None = None
        self._given = self._drawn = self._first_step = self._first_place = 0
        self._is_exhausted = self._has_plain_pass = False
        self._training: Iterator[Any] | None = None

    @property
    def progress(self) -> float:
        """See `Swarm.progress`."""
        self._is_followed = True
        # in whole batches, so that it is rounded as the plain script's `step / steps`
        done = self._pending.uncounted - self._pending.is_in_hand if self._is_alone else 0
        return min((self._position + max(done, 0)) / self._plan.batches, 1.0)

    @property
    def _position(self) -> int:
        """The progress in batches of this member's plan."""
        self._value = max(self._value, self._run.value)
        return self._value * self._plan.batches // DONE

    @property
    def _is_alone(self) -> bool:
        return not self._run.progress.others

    # --- epochs ----------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Epoch]:
        self._begin()
        last, number = self._plan.epochs - 1, 0
        while True:
            due = min(self._position // self._plan.epoch_batches, last)
            if due > number:
                self._tell_of_missed(number, due)
            number = max(number, due)
            program, _ = consumer()
            try:
                yield self._open_epoch(number)
            except GeneratorExit:
                self._was_left = is_break(program)
                raise
            self._close_epoch()
            number += 1
            if number > last or self._is_cut_short():
                break
        if self._is_idle():
            raise RunError(
                f"swarm.epochs: the last {self._pending.drawn:,} batches were skipped without a "
                "step, so this member leaves the run to the others; call swarm.step() or "
                "swarm.mix() after training, and start it again"
            )
        self._schedules.on_epoch(number)
        self._move(is_in_turn=True, is_at_end=True)
        self._end()

    def _open_epoch(self, number: int) -> Epoch:
        is_first, length = self._epoch is None, self._plan.epoch_batches - self._passes.at
        if not self._is_alone:
            length = self._given or self._plan.epoch_batches
            if self._steps == self._first_step:  # no later step stands for a whole epoch more
                self._pending.clear()
        self._epoch = epoch = Epoch(number)
        epoch._epochs, epoch._length = self, length
        self._given = self._drawn = 0
        self._first_step, self._first_place = self._steps, self._passes.at
        self._is_exhausted = self._has_plain_pass = False
        self._training = None
        self._schedules.on_epoch(number)
        self._move(is_in_turn=not is_first)
        self._note("trainable", [self._trainable_at_start, self._find_trainable()])
        self._note_schedules()
        return epoch

    def _close_epoch(self) -> None:
        if not self._given:
            raise ConfigError(
                "swarm.epochs: no batch was taken from this epoch; write `for batch in epoch:` in "
                "place of `for batch in loader:`"
            )
        if not self._is_exhausted:
            self._skip_rest()
        if self._is_alone:
            self._count(self._pending.uncounted)
        self._schedules.check()
        if not (self._steps or self._first_place):  # a restart may leave too few for a step
            self._loop.warn_once(
                "an epoch has passed without swarm.step() or swarm.mix(), so nothing is shared"
            )
        if not self._is_followed and self._loop.has_scheduler:
            self._loop.warn_once(
                "the optimizer has a scheduler that does not follow the swarm; give it to "
                "swarm.epochs as each_step= or each_epoch=, and do not step it yourself"
            )

    def _skip_rest(self) -> None:
        """The program has left an epoch early, after which a plain one begins its loader anew."""
        rest = self._plan.epoch_batches - (self._passes.at if self._is_alone else self._drawn)
        self._passes.reopen(0)
        self._on_drawn(max(rest, 0))
        self._pending.is_in_hand = False
        self._pending.unused += self._plan.epoch_batches
        if self._is_alone:
            return
        if self._steps > self._first_step:  # such an epoch is the whole of its plain script's
            self._count(self._pending.uncounted)
            self._pending = Pending()
        self._loop.warn_once(
            "this program leaves its epochs early, so it may get ahead of the swarm and end the "
            "run for all; give swarm.epochs a shorter loader instead"
        )

    def _tell_of_missed(self, first: int, present: int) -> None:
        if not self._has_missed:
            self._has_missed = True
            log.warning(
                "the run is at epoch %d, so this program skips %s; if it changes its training at "
                "one epoch, write `if epoch >= n` in place of `if epoch == n`",
                present,
                f"epochs {first} to {present - 1}" if present > first + 1 else f"epoch {first}",
            )

    # --- the end ---------------------------------------------------------------------------------

    def _end(self) -> None:
        with self._loop.checked():
            self._loop.end()

    def _is_cut_short(self) -> bool:
        return self._loop.has_ended or (self._loop.is_over and self._run.value < DONE)

    def _is_idle(self) -> bool:
        """Whether this member has got ahead of the run by skipping; it must not end it for all."""
        pending, batches = self._pending, self._plan.epoch_batches
        if self._is_alone or self._loop.is_over or pending.drawn < batches:
            return False
        return self._position < self._plan.batches - (batches if pending.unused < batches else 0)

    def _end_if_last(self) -> None:
        is_last = self._epoch == self._plan.epochs - 1 or self._is_cut_short()
        self._loop.has_last_batch = is_last and not self._is_idle()
        if self._loop.has_last_batch and not self._pending.drawn:  # else one more step may follow
            self._end()

    def cause_to_close(self, cause: CloseCause) -> CloseCause:
        """A program that has left its epochs by `break` means to end the run, also if it exits."""
        if self._was_left and cause in ("exit", "replaced"):
            return "call"
        if cause == "exit" and self._epoch is not None and not self._loop.has_ended:
            log.warning("if this program means to end the run for all, call swarm.close()")
        return cause

    # --- batches ---------------------------------------------------------------------------------

    def batches(self, epoch: Epoch) -> Iterator[Any]:
        """Begin a loop over an epoch. Once it has trained, a further loop is a plain pass.

        For a program that trains on pieces, as with `islice(epoch, 4)`, it goes on instead.
        """
        if epoch is not self._epoch:
            return iter(self._loader)
        if self._takes_pieces and self._training is not None:
            return self._training
        if self._given and self._steps > self._first_step:
            self._has_plain_pass = True
            return iter(self._loader)
        self._training = self._training_batches(epoch)
        return self._training

    def _training_batches(self, epoch: Epoch) -> Iterator[Any]:
        if self._given:  # the earlier loop has only looked at them
            self._on_drawn(-min(self._drawn, self._pending.uncounted))
            self._passes.reopen(self._first_place)
            self._given, self._is_exhausted = 0, False
        while True:
            self._loop.wait_while_paused()
            # at the end of a pass, the loader is asked once more, as a `for` loop would
            if not self._passes.is_at_end and self._is_due(epoch):
                break
            if (batch := self._draw()) is not END:
                yield batch
                self._after_batch()
        epoch._length, self._is_exhausted = self._given, True
        if self._steps > self._first_step:  # else the program may be about to train on them
            if self._is_alone:
                self._count(self._pending.uncounted)
                self._note_schedules()
            self._end_if_last()

    def _is_due(self, number: int) -> bool:
        """Whether the epoch ends here; while gradients accumulate, only where a plain one would."""
        if not self._given:
            return False
        plan, position, pending = self._plan, self._position, self._pending
        end = (number + 1) * plan.epoch_batches
        if self._is_alone and position + pending.uncounted >= end:
            return True
        if pending.drawn and self._drawn % plan.epoch_batches:
            return False
        if self._loop.is_over or position >= end:
            return True
        if self._is_alone or pending.drawn < plan.epoch_batches:
            return False
        # the program skips all its batches, or steps only after its loop
        assert plan.position is not None
        return pending.unused >= plan.epoch_batches or plan.position(pending.trained) >= end

    def _draw(self) -> Any:
        passes, pending = self._passes, self._pending
        note, place = passes.note, passes.at
        batch, length = passes.draw(self._run.progress.own.batches + pending.uncounted)
        if batch is END:
            if self._is_alone:  # the loader's length may have been an estimate
                self._on_drawn(length)
                pending.drawn -= length
            elif length and not self._given and place == self._first_place:
                passes.reopen(place)  # persistent workers serve one pass, and scoring has used it
                self._first_place = 0
            return END
        if passes.note is not note:
            self._note("passes", passes.note)
        self._move()
        self._on_drawn(length)
        pending.drawn, pending.is_in_hand = max(pending.drawn, 1), True
        self._given += 1
        self._has_plain_pass = False
        if self._activity is not None:
            self._activity.on_batch()
        return batch

    def _on_drawn(self, batches: int) -> None:
        self._drawn += batches
        self._pending.drawn += batches
        self._pending.uncounted += batches
        self._schedules.on_batches(batches)

    def _after_batch(self) -> None:
        activity, pending = self._activity, self._pending
        if activity is not None and activity.stepped:  # and `Swarm.step` comes later
            pending.apply()
            activity.on_turn(is_call=False)
            self._on_turn(1)
        accumulated = self._accumulated()  # also after a step, whose gradients may remain
        if pending.is_in_hand:
            pending.after_batch(accumulated)
        if self._given == self._plan.epoch_batches:
            self._schedules.on_whole_epoch()

    def _accumulated(self) -> int:
        if self._activity is None or self._is_alone:
            return self._pending.accumulated + 1
        return self._activity.accumulated(self._pending.accumulated)

    def _count(self, batches: int) -> None:
        if batches:
            self._run.progress.count(batches)
        self._pending.clear()

    # --- steps -----------------------------------------------------------------------------------

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        activity, pending = self._activity, self._pending
        assert activity is not None
        if pending.is_in_hand and pending.accumulated and not activity.stepped:
            pending.accumulated = max(self._accumulated() - 1, 0)  # it may have dropped the others
        has_collected = self._is_exhausted and pending.unused >= self._plan.epoch_batches
        if has_collected and activity.has_gradients():  # as with `list(epoch)`
            pending.accumulated = pending.uncounted
        if self._has_begun and not self._schedules.is_counted and not self._loop.has_ended:
            self._schedules.before_first_step(
                min(self._position, self._plan.batches - 1),
                lambda one: activity.drives(optimizer, one.optimizers),
            )

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        if self._activity is not None and optimizer not in self._activity.stepped:
            self._activity.stepped.append(optimizer)

    def before_call(self) -> None:
        """Call at the start of `Swarm.step`, before the node writes into the model."""
        if self._activity is not None:
            self._activity.on_turn(is_call=True)

    def on_steps(self, steps: int) -> None:
        """Count steps of the program's optimizer, which the node has been told of."""
        if self._has_plain_pass:
            self._takes_pieces |= not self._is_exhausted
            self._loop.warn_once(
                "this program has trained in a further loop over an epoch, which began the loader "
                "anew and does not count; to take an epoch in pieces, call iter(epoch) only once"
            )
        counted = self._pending.uncounted if self._is_alone else self._pending.trained
        self._skipped += self._pending.uncounted - counted
        self._count(counted)
        self._steps += steps
        self._pending = Pending()
        self._on_turn(steps)
        self._note_schedules()
        self._loop.after_step()
        if self._skipped >= self._plan.epoch_batches:
            self._loop.warn_once(
                "this member has skipped an epoch's worth of batches, or drawn them ahead of one "
                "backward(); a batch counts only if a backward() of its own leads to a step, so "
                "the run takes longer"
            )
        if self._is_exhausted:
            self._end_if_last()

    def _on_turn(self, steps: int) -> None:
        """The plain script would step its schedulers here."""
        if self._has_begun and not self._loop.has_ended:
            activity = self._activity
            self._schedules.on_steps(
                steps, lambda one: activity is None or activity.is_turn_of(one.optimizers)
            )
            self._move(is_in_turn=True)

    def _move(self, *, is_in_turn: bool = False, is_at_end: bool = False) -> None:
        if self._schedules:
            self._schedules.is_counted &= self._is_alone
            # the plain script takes no step at the rate which follows its last one
            position = min(self._position, self._plan.batches - (not is_at_end))
            self._schedules.move(position, is_in_turn=is_in_turn)

    # --- restarts --------------------------------------------------------------------------------

    def _begin(self) -> None:
        notes, is_resumed = self._learner.notes, self._run.is_resumed
        saved = {
            key.removeprefix(OF_EPOCHS): unpack_json(notes[key])
            for key in list(notes)
            if key.startswith(OF_EPOCHS) and is_resumed
        }
        self._schedules.begin(self._position, saved.get("schedules", {}) if is_resumed else None)
        if is_resumed:
            self._passes.resume(self._run.progress.own.batches, saved.get("passes", []))
        self._trainable_at_start = self._find_trainable()
        first, latest = saved.get("trainable", ([], []))
        if self._learner.contract is not None and self._trainable_at_start == first:
            # the script has frozen or unfrozen these in an epoch that it does not see again
            for parameter, trains in zip(self._learner.contract.parameters(), latest, strict=True):
                parameter.requires_grad_(trains)
        self._has_begun = True

    def _find_trainable(self) -> list[bool]:
        contract = self._learner.contract
        return [one.requires_grad for one in contract.parameters()] if contract else []

    def _note_schedules(self) -> None:
        if self._schedules and self._has_begun:
            self._note("schedules", self._schedules.note(self._position))

    def _note(self, name: str, value: Any) -> None:
        self._learner.notes = {**self._learner.notes, OF_EPOCHS + name: pack_json(value)}
