"""Keeps a program's rates at those which its plain script has at the swarm's progress.

Each scheduler has a *target*: the steps that the plain script would have given it by now. Alone,
these are counted. With others they follow from the progress and the `Cadence`. The schedulers are
then stepped to their targets in the plain script's order, from the rates that they have set.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any

from p2pfl.core.plan import Plan
from p2pfl.loop.schedules.cadence import Cadence
from p2pfl.loop.schedules.schedulers import Scheduler

log = logging.getLogger(__name__)

_REVISIONS = (2, 3, 4, 8, 16)
"""After these steps of a member, its schedule may go back."""


@dataclass(slots=True, eq=False)
class _Track:
    """A scheduler, and where it should be.

    Attributes:
        cadence: None for one that steps with each epoch.
        batches: drawn since its latest step.
        epoch_steps: its steps in this epoch.
    """

    scheduler: Scheduler
    cadence: Cadence | None = None
    target: int = 0
    batches: int = 0
    epoch_steps: int = 0


class Schedules:
    """All schedulers of a program. A `position` is the progress in batches of its plan.

    Attributes:
        is_counted: the program's own steps are all the progress so far, and all of them are known.
    """

    def __init__(
        self, plan: Plan, each_step: Sequence[Scheduler], each_epoch: Sequence[Scheduler]
    ) -> None:
        self.is_counted = True
        self.has_each_step = bool(each_step)
        self._plan = plan
        self._by_step = [_Track(one, Cadence()) for one in each_step]
        self._by_epoch = [_Track(one) for one in each_epoch]
        self._tracks = self._by_step + self._by_epoch
        self._setup: dict[str, Any] = {}
        self._rates_at_begin: list[float] = []

    def __bool__(self) -> bool:
        return bool(self._tracks)

    # --- restarts --------------------------------------------------------------------------------

    def begin(self, position: int, note: dict[str, Any] | None) -> None:
        """Find out where the schedulers are; `move` then brings them to the progress.

        Args:
            note: None in a new run; else the saved `note`, which may be empty.
        """
        names = [[one.scheduler.name, one.cadence is None] for one in self._tracks]
        saved = note if note and note["setup"]["names"] == names else None
        for at, track in enumerate(self._tracks):
            counters = saved["tracks"][at]["counters"] if saved else {}
            track.scheduler.begin(None if note is None else counters)
        self._setup = {
            "names": names,
            "settings": [one.scheduler.settings() for one in self._tracks],
            "bases": [float(group.get("initial_lr", 0)) for group in self._groups()],
        }
        if note is not None:
            self._restore_rates(saved and saved["setup"])
            self.is_counted = False
            if saved and self._fits(saved):
                self._resume(position, saved)
        self._rates_at_begin = self._setup["rates"] = self._rates()
        if saved and not self._is_at_start():
            self._setup = saved["setup"]

    def note(self, position: int) -> dict[str, Any]:
        """What a restart needs, as JSON values."""
        tracks = [
            {
                "counters": one.scheduler.counters,
                "target": one.target,
                "cadence": one.cadence and vars(one.cadence),
            }
            for one in self._tracks
        ]
        return {
            "setup": self._setup,
            "tracks": tracks,
            "epoch_batches": self._plan.epoch_batches,
            "counted": position if self.is_counted else None,
        }

    def _fits(self, saved: dict[str, Any]) -> bool:
        """A script with other batches or another schedule may also accumulate differently."""
        is_edited = self._is_at_start() and saved["setup"]["settings"] != self._setup["settings"]
        return saved["epoch_batches"] == self._plan.epoch_batches and not is_edited

    def _resume(self, position: int, saved: dict[str, Any]) -> None:
        self.is_counted, batches = saved["counted"] is not None, self._plan.epoch_batches
        for track, entry in zip(self._by_step, saved["tracks"], strict=False):
            track.cadence = Cadence(**entry["cadence"])
            if self.is_counted:  # after a kill, the model lacks the latest steps
                lost = (saved["counted"] - position) * track.cadence.per_epoch(batches) / batches
                track.target = entry["target"] - round(lost)

    def _restore_rates(self, first: dict[str, Any] | None) -> None:
        """Most schedulers multiply the rate that they find, which may be a restored optimizer's."""
        found = self._rates()
        for optimizer in self._optimizers():
            groups = optimizer.param_groups
            own = (one.scheduler for one in self._tracks if optimizer in one.scheduler.optimizers)
            told = [rates for one in own if len(rates := one.last_rates()) == len(groups)]
            if told and _rates_of(groups) not in told:
                _set_rates(groups, told[-1])
        if first is None or not self._is_at_start() or first["bases"] != self._setup["bases"]:
            return
        # a scheduler that was built on a restored optimizer has never seen the first rates
        is_same = first["settings"] == self._setup["settings"]
        for group, rate, was in zip(self._groups(), first["rates"], found, strict=True):
            if is_same and "initial_lr" in group:
                _set_rates([group], [rate])
            elif _rates_of([group]) == [was] != [rate]:
                log.warning(
                    "the schedule is repeated from the rate %g, but this run began at %g; if that "
                    "is the rate of a restored optimizer, it may decay twice, so do not restore it",
                    was,
                    rate,
                )

    def _is_at_start(self) -> bool:
        return not any(one.scheduler.position for one in self._tracks)

    def _optimizers(self) -> list[Any]:
        found = (one for track in self._tracks for one in track.scheduler.optimizers)
        return list({id(one.param_groups): one for one in found}.values())

    def _groups(self) -> list[dict[str, Any]]:
        return [group for one in self._optimizers() for group in one.param_groups]

    def _rates(self) -> list[float]:
        return _rates_of(self._groups())

    # --- what the program does -------------------------------------------------------------------

    def on_batches(self, batches: int) -> None:
        """It has drawn so many batches; a negative number takes them back."""
        for track in self._by_step:
            track.batches += batches

    def on_steps(self, steps: int, is_due: Callable[[Scheduler], bool]) -> None:
        """It has taken so many steps, after each of which it would step these schedulers."""
        for track in self._by_step:
            if track.cadence is not None and is_due(track.scheduler):
                for _ in range(steps):
                    track.cadence.on_step(track.batches, opens_epoch=not track.epoch_steps)
                    track.batches = 0
                    track.epoch_steps += 1
                track.target += steps if self.is_counted else 0

    def on_epoch(self, number: int) -> None:
        """It has come to this epoch, or to the end of the one before."""
        for track in self._by_step:
            track.epoch_steps = 0
        for track in self._by_epoch:
            track.target = number

    def on_whole_epoch(self) -> None:
        """It has just trained on as many batches of this epoch as its loader has."""
        for track in self._by_step:
            if track.cadence is not None:
                track.cadence.whole_epochs += 1
                track.cadence.whole_steps += track.epoch_steps

    # --- moving the schedulers -------------------------------------------------------------------

    def move(self, position: int, *, is_in_turn: bool = False) -> None:
        """Step all schedulers to their targets.

        Args:
            is_in_turn: the plain script would step them at this moment.

        Raises:
            ConfigError: the program has stepped one too.
        """
        for track in () if self.is_counted else self._by_step:
            track.target = position * self._per_epoch(track) // self._plan.epoch_batches
        if not self.is_counted and any(map(self._has_overshot, self._by_step)):
            self._rewind()
        self._step_to_targets(is_in_turn=is_in_turn and self.is_counted)

    def before_first_step(self, position: int, is_due: Callable[[Scheduler], bool]) -> None:
        """Move the schedulers whose first step is about to show how many batches it has."""
        for track in () if self.is_counted else self._by_step:
            if track.cadence and not track.cadence.steps and is_due(track.scheduler):
                guess = replace(track.cadence)
                guess.on_step(track.batches, opens_epoch=True)
                batches = self._plan.epoch_batches
                track.target = position * guess.per_epoch(batches) // batches
        self._step_to_targets(is_in_turn=False)

    def check(self) -> None:
        """See `Scheduler.check`."""
        for track in self._tracks:
            track.scheduler.check()

    def _per_epoch(self, track: _Track) -> Fraction:
        return track.cadence.per_epoch(self._plan.epoch_batches) if track.cadence else Fraction(1)

    def _has_overshot(self, track: _Track) -> bool:
        """Whether the first steps, by which a late member has skipped ahead, were unusually short.

        Going back repeats the whole schedule, so this is asked ever more rarely.
        """
        if track.cadence is None or track.cadence.steps not in _REVISIONS or track.batches:
            return False
        tolerance = 2 + self._per_epoch(track) * self._plan.epochs // 50
        return track.scheduler.position > track.target + tolerance

    def _rewind(self) -> None:
        if stuck := [one.scheduler.name for one in self._tracks if not one.scheduler.can_rewind]:
            log.warning(
                "the schedule is ahead of the run, since the first steps had fewer batches than "
                "later ones; give the %s a state_dict() of plain numbers, and load_state_dict()",
                stuck[0],
            )
            return
        for track in self._tracks:
            track.scheduler.rewind()
        _set_rates(self._groups(), self._rates_at_begin)

    def _step_to_targets(self, *, is_in_turn: bool) -> None:
        moved = behind = [one for one in self._tracks if one.scheduler.position < one.target]
        for track in moved:
            track.scheduler.check()
        # several may set one rate, so each step comes where the plain script would take it
        paces = {one: self._per_epoch(one) or 1 for one in moved if len(moved) > 1}
        while behind:
            track = min(behind, key=lambda one: (one.scheduler.position + 1) / paces.get(one, 1))
            track.scheduler.step(is_in_turn=is_in_turn)
            behind = [one for one in behind if one.scheduler.position < one.target]
        for track in moved:
            track.scheduler.settle()


def _rates_of(groups: Sequence[dict[str, Any]]) -> list[float]:
    return [float(group.get("lr") or 0) for group in groups]


def _set_rates(groups: Sequence[dict[str, Any]], rates: Sequence[float]) -> None:
    for group, found, rate in zip(groups, _rates_of(groups), rates, strict=False):
        if hasattr(group.get("lr"), "fill_"):  # a compiled step holds on to the tensor
            group["lr"].fill_(rate)
        elif rate != found:
            group["lr"] = rate
