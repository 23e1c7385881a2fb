"""Checks what a script gives to `Swarm.mean`, and gives the result the same form."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from p2pfl.core.wire.fields import REAL_MAX, brief_repr
from p2pfl.epochs.rules.model.notes import NAME_CHARS_MAX, SCORES_MAX, CallPart, GivenScore
from p2pfl.errors import ConfigError
from p2pfl.support.units import list_text


def part_of(value: Any, rows: Any) -> CallPart:
    """Return what a member brings to a mean, still without its key.

    Raises:
        ConfigError: an argument is no number, or beyond a limit.
    """
    weight = number_of("rows", rows)
    if not 0 <= weight <= REAL_MAX:
        raise ConfigError(f"swarm.mean: rows is {weight:g}, expected a count >= 0")
    if not weight:
        return CallPart("")
    if not isinstance(value, Mapping):
        return CallPart("", rows=weight, scores=(GivenScore(None, number_of("the value", value)),))
    if len(value) > SCORES_MAX:
        raise ConfigError(f"swarm.mean: got {len(value):,} values, expected at most {SCORES_MAX:,}")
    for name in value:
        if not (isinstance(name, str) and len(name) <= NAME_CHARS_MAX and name.isprintable()):
            raise ConfigError(
                f"swarm.mean: a key is {brief_repr(name)}, expected a printable string of at most "
                f"{NAME_CHARS_MAX} characters"
            )
    scores = tuple(GivenScore(name, number_of(repr(name), one)) for name, one in value.items())
    return CallPart("", rows=weight, scores=scores)


def number_of(name: str, value: Any, call: str = "mean") -> float:
    """Return an argument of that call of `Swarm` as a float, or raise a `ConfigError`."""
    with suppress(TypeError, ValueError, RuntimeError, OverflowError):
        number = value.item() if hasattr(value, "item") else value
        if not isinstance(number, str | bytes):
            return float(number)
    raise ConfigError(f"swarm.{call}: {name} is {brief_repr(value)}, expected one number")


def shaped_as(value: Any, means: Mapping[str | None, float]) -> float | dict[str, float]:
    """Return the means as a number or a dict, as the script has given its own.

    Raises:
        ConfigError: another member has given the other form.
    """
    named = {name: mean for name, mean in means.items() if name is not None}
    is_dict = isinstance(value, Mapping) or (value is None and bool(named))
    if None in means if is_dict else named:
        raise ConfigError(
            "swarm.mean: some members have given a number, and others a dict; make the same calls "
            "in the same order at all of them"
        )
    return dict.fromkeys(value or (), math.nan) | named if is_dict else means.get(None, math.nan)


def faults_of(parts: Sequence[CallPart], names: Mapping[str, str]) -> Iterator[str]:
    """Say what a script should know of a mean, given the members' names by key."""
    with_rows = [part for part in parts if part.rows]
    if not with_rows:
        yield "no member that is here has rows, so the result is NaN"
    keys = {score.name for part in with_rows for score in part.scores if score.name is not None}
    for part in with_rows:
        name = names.get(part.member, part.member)
        if bad := [score for score in part.scores if not math.isfinite(score.value)]:
            what = "score" if bad[0].name is None else repr(bad[0].name)
            yield (
                f"the {what} of {name} is {bad[0].value}, so the mean is not finite either, and "
                "cannot tell the best model; give rows=0 where a member has no such score"
            )
        if lacking := sorted(map(repr, keys - {score.name for score in part.scores})):
            yield f"{name} has given no {list_text(lacking, 3)}, so that is the mean of the others"
