"""A profiler inside the process, which needs no tool and no permission to trace.

It looks at each thread's stack many times a second. The times are of the wall clock, so a wait for
the device or for the interpreter's lock counts for the line that waits.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from traceback import walk_stack
from types import CodeType

import p2pfl

_PERIOD_S, _LEAST_S, _LEAST_SHARE, _SHOWN = 0.005, 0.2, 0.03, 8
_PACKAGE = str(Path(p2pfl.__file__).parent)
_IDLE = {"EpollSelector.select", "Condition.wait", "_worker", "LoopLearner.step"}

type _Stack = tuple[tuple[CodeType, int], ...]
"""The innermost frame comes first."""


class Sampler:
    """Samples all other threads, for as long as `phase` returns a name."""

    def __init__(self, phase: Callable[[], str]) -> None:
        self._phase = phase
        self._seconds: dict[tuple[str, str], Counter[_Stack]] = defaultdict(Counter)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        before = time.perf_counter()
        while not self._stopped.wait(_PERIOD_S):
            now, frames = time.perf_counter(), sys._current_frames()
            for thread in threading.enumerate() if (phase := self._phase()) else ():
                if thread is not self._thread and (frame := frames.get(thread.ident)):
                    stack = tuple((one.f_code, line) for one, line in walk_stack(frame))
                    self._seconds[phase, thread.name][stack] += now - before
            before, frames, frame = now, None, None  # or they would keep the frames' tensors

    def report(self, folded: Path) -> str:
        """Stop, write all stacks in the format of flame graphs, and return the busiest lines."""
        self._stopped.set()
        self._thread.join()
        with folded.open("w") as file:
            for names, stacks in self._seconds.items():
                for stack, seconds in stacks.items():
                    frames = [_place(*one) for one in reversed(stack)]
                    print(";".join([*names, *frames]), round(1000 * seconds), file=file)
        return "".join(_busiest(*names, stacks) for names, stacks in self._seconds.items())


def _place(code: CodeType, line: int) -> str:
    return f"{Path(code.co_filename).stem}.{code.co_name}:{line}"


def _busiest(phase: str, thread: str, stacks: Counter[_Stack]) -> str:
    """Name each stack by its innermost two lines in p2pfl, and leave out the time without work."""
    places: Counter[str] = Counter()
    for stack, seconds in stacks.items():
        ours = [_place(*one) for one in stack if one[0].co_filename.startswith(_PACKAGE)]
        if stack[0][0].co_qualname not in _IDLE:
            is_import = any(code.co_name == "_find_and_load" for code, _ in stack)
            places["imports" if is_import else " < ".join(ours[:2]) or "outside p2pfl"] += seconds
    if (busy_s := places.total()) < _LEAST_S:
        return ""
    shown = [
        f"{seconds:.2f} {place}"
        for place, seconds in places.most_common(_SHOWN)
        if seconds >= _LEAST_SHARE * busy_s
    ]
    return f"  {phase}, {thread}: busy for {busy_s:.1f} s; {'; '.join(shown)}\n"
