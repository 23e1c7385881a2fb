"""Lets Hugging Face's `Trainer` go through its loader as often as the swarm needs.

Before any hook of a training runs, the Trainer fixes two numbers: its steps, from which it builds
the schedule, and its passes through the loader. A fast device needs more passes, but the same
schedule. Larger arguments would change both, and mislead whatever else reads them. So the arguments
keep their values, and only the Trainer's rounding up to whole passes finds no end:

    passes = ceil(num_train_epochs)
    passes = max_steps // epoch_steps + int(max_steps % epoch_steps > 0)

A Trainer without the callback still stops at its last step, and copies are plain numbers.
`is_open` shows whether a release of transformers has computed its passes in this way.
"""

from __future__ import annotations

from typing import Any

_PASSES = 2**40


class _Epochs(float):
    def __ceil__(self) -> int:
        return _PASSES

    def __reduce__(self) -> tuple[type[float], tuple[float]]:
        return float, (float(self),)


class _Steps(int):
    def __mod__(self, epoch_steps: int) -> int:
        rest = int(self) % epoch_steps
        return _Rest(rest) if isinstance(rest, int) else rest

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        return int, (int(self),)


class _Rest(int):
    def __gt__(self, other: int) -> Any:
        return _PASSES if other == 0 else int(self) > other


def open_end(args: Any) -> None:
    """Take the limit on passes out of `TrainingArguments`."""
    if args.max_steps > 0:
        args.max_steps = _Steps(args.max_steps)
    else:
        args.num_train_epochs = _Epochs(args.num_train_epochs)


def is_open(state: Any) -> bool:
    """Whether a training that has begun has no limit on its passes, as over a stream."""
    return bool(state.num_train_epochs >= _PASSES)
