"""Notices that a script has left its loop over `Swarm.epochs` or `Swarm.steps` before the end.

After a `break`, the script's next call says what it meant. If it asks for a further epoch or step,
it has only paused. If it comes to a barrier, asks for the result or closes the swarm, it has
stopped early, which ends the run for all.

Released scripts rely on a failure ending nothing: the others train on if one member leaves its loop
by `sys.exit(1)`, or catches Ctrl-C and validates once more. Such a script makes the same calls as
after a `break`, and Python closes its generator alike. Only the bytecode tells the two apart.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from types import CodeType

from p2pfl.errors import ConfigError

MISPLACED_BARRIER = (
    "swarm.together() at a step that the other members may skip; give swarm.steps every=n, and "
    "meet only if step % n == 0, or at the last step"
)


@dataclass(slots=True)
class Leaving:
    """What is known of the script's loop since it got its latest epoch or step.

    Attributes:
        was_break: a `break` or `return` has ended its `for` statement.
        is_dropped: no variable keeps the iterator, so no further statement can take it up.
        has_ended_run: a barrier after that `break` was taken for the script's last.
    """

    was_break: bool = False
    is_dropped: bool = False
    has_ended_run: bool = False

    @property
    def has_stopped(self) -> bool:
        """Whether the script has left its loop on purpose, and cannot go on with it."""
        return self.was_break and self.is_dropped

    def ends_run_at_barrier(self, *, is_common_point: bool) -> bool:
        """Decide whether a barrier that the script calls now follows the last of its training.

        One that keeps its iterator may go on after a barrier at a point that all members reach.
        """
        self.has_ended_run |= self.has_stopped or (self.was_break and not is_common_point)
        return self.has_ended_run


class RunIterator[T](Iterator[T]):
    """Gives each `for` statement its own generator, which closes even if a variable keeps this."""

    def __init__(self, items: Generator[T], leaving: Leaving) -> None:
        self.close = items.close
        self._items = items
        self._leaving = leaving

    def __next__(self) -> T:
        leaving = self._leaving
        if leaving.has_ended_run and not leaving.is_dropped:
            raise ConfigError(MISPLACED_BARRIER)
        leaving.was_break = False
        return next(self._items)

    def __iter__(self) -> Iterator[T]:
        for item in iter(self.__next__, None):
            script, _ = _consumer()
            try:
                yield item
            except GeneratorExit:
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
