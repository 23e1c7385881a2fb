"""When a run is over: the conditions of `[stop]`, for a node and for a joined loop alike."""

from __future__ import annotations

import math

from p2pfl.config import StopConfig


class Finished(Exception):  # noqa: N818 (a way to end, not an error)
    """A condition of `StopConfig` holds."""


def limit_s(stop: StopConfig) -> float:
    """How long the run may last."""
    return math.inf if stop.minutes is None else 60 * stop.minutes


def stop_reason(
    stop: StopConfig,
    *,
    cycles: int = 0,
    is_spent: bool = False,
    seconds: float = 0.0,
    accuracy: float | None = None,
) -> str | None:
    """Say which condition holds, if any; what the caller leaves out meets none.

    Args:
        cycles, seconds: of this run.
        is_spent: the privacy budget allows no further cycle.
        accuracy: of the newest evaluation.
    """
    target = stop.target_accuracy
    if target is not None and accuracy is not None and accuracy >= target:
        return f"accuracy {accuracy:.3f} reached the target {target:g}"
    if stop.cycles is not None and (cycles >= stop.cycles or is_spent):
        return f"{cycles} cycles are done"
    if stop.minutes is not None and seconds >= limit_s(stop):
        return f"{stop.minutes:g} minutes are over"
    return None
