"""The base class of all configuration tables, and the bounded types of their keys."""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    model_validator,
)

from p2pfl.config.old_keys import current_values
from p2pfl.support.text import nfc

Positive = Annotated[float, Field(gt=0)]
NonNegative = Annotated[float, Field(ge=0)]
Count = Annotated[int, Field(ge=1)]
Name = Annotated[str, AfterValidator(nfc)]


class Frozen(BaseModel):
    """An immutable table that rejects unknown keys and accepts those of earlier releases."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=False, allow_inf_nan=False)

    @model_validator(mode="before")
    @classmethod
    def _with_current_keys(cls, values: object) -> object:
        return current_values(cls, values)


def spelt(pattern: str, expected: str) -> AfterValidator:
    """Annotate a text that must match; pydantic's `pattern=` would show users the expression."""

    def check(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ValueError(f"expected {expected}")
        return text

    return AfterValidator(check)
