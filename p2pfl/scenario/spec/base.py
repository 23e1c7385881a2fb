"""The base class of a scenario's tables, and the checks that they share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
)

Probability = Annotated[float, Field(ge=0, lt=1)]
Share = Annotated[float, Field(ge=0, le=1)]


class Table(BaseModel):
    """A table of a scenario."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", allow_inf_nan=False, populate_by_name=True
    )


def exactly_one(given: Sequence[str], known: Sequence[str]) -> str:
    """Return the one given key of a mutually exclusive set.

    Raises:
        ValueError: none or several were given.
    """
    if len(given) != 1:
        what = " and ".join(given) or "none"
        raise ValueError(f"exactly one of {', '.join(known)} is needed, {what} given")
    return given[0]


def check_order(begins_s: float, ends_s: float | None) -> None:
    """Raise `ValueError` unless an interval ends after it begins."""
    if ends_s is not None and ends_s <= begins_s:
        raise ValueError(f"ends_s is {ends_s:g}, must be after begins_s = {begins_s:g}")
