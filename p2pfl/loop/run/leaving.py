"""Notices that a script has left its loop over `Swarm.epochs` or `Swarm.steps` before the end.

Python closes a loop's generator alike after a `break` and after an exception, so the script's next
call says what it meant. If it asks for a further epoch or step, it has only paused. If it comes to
a barrier, asks for the result or closes the swarm, it has stopped early.

One released behaviour has no next call: a script without a `with` block that breaks and exits ends
the run for all, while one that exits from inside its loop, as by `sys.exit(1)`, does not. Only for
that is the bytecode read.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from types import CodeType
from typing import TypeVar

from p2pfl.errors import ConfigError

T = TypeVar("T")

MISPLACED_BARRIER = (
    "swarm.together() at a step that the other members may skip; give swarm.steps every=n, and "
    "meet only if step % n == 0, or at the last step"
)


@dataclass(slots=True)
class Leaving:
    """What is known of the script's loop since it got its latest epoch or step.

    Attributes:
        is_outside: its `for` statement has ended, though another may take the iterator up again.
        is_for_good: it has dropped the iterator too.
        was_break: a `break` or `return` has ended that statement.
        has_ended_run: a barrier outside that statement was taken for the script's last.
        handling: the exception in whose handler the script trains, if any.
    """

    is_outside: bool = False
    is_for_good: bool = False
    was_break: bool = False
    has_ended_run: bool = False
    handling: BaseException | None = None

    def ends_run_at_barrier(self, *, is_common_point: bool) -> bool:
        """Decide whether a barrier that the script calls now follows the last of its training.

        A script that keeps its iterator may go on after a barrier at a point that all members
        reach. One that is handling a new exception has failed, and must not end the others' run.
        """
        has_left = self.is_for_good or (self.is_outside and not is_common_point)
        self.has_ended_run |= has_left and sys.exception() in (None, self.handling)
        return self.has_ended_run


class RunIterator(Iterator[T]):
    """Gives each `for` statement its own generator, which closes even if a variable keeps this."""

    def __init__(self, items: Generator[T, None, None], leaving: Leaving) -> None:
        self.close = items.close
        self._items = items
        self._leaving = leaving

    def __next__(self) -> T:
        leaving = self._leaving
        if leaving.has_ended_run and not leaving.is_for_good:
            raise ConfigError(MISPLACED_BARRIER)
        leaving.is_outside, leaving.was_break, leaving.handling = False, False, sys.exception()
        return next(self._items)

    def __iter__(self) -> Iterator[T]:
        for item in iter(self.__next__, None):
            script, _ = _consumer()
            try:
                yield item
            except GeneratorExit:
                self._leaving.is_outside = True
                self._leaving.was_break = _consumer() in ((script, "POP_TOP"), (script, "POP_ITER"))
                raise


def _consumer() -> tuple[CodeType | None, str]:
    """Return the code that resumes or closes the calling generator, and its present instruction."""
    frame = inspect.currentframe()
    while frame is not None and (
        frame.f_globals is globals() or frame.f_code.co_flags & inspect.CO_GENERATOR
    ):
        frame = frame.f_back
    if frame is None:
        return None, ""
    return frame.f_code, dis.opname[frame.f_code.co_code[frame.f_lasti]]
