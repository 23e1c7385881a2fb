"""What a site has chosen for itself when it approved, so that a later start cannot send more.

A node remembers its options only once it has started. A start can fail after the approval, and an
amendment sets the remembered options aside, so the approval has to hold them too.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from pydantic import BaseModel

from p2pfl.config import DeviceConfig

_READING = {"missing", "not_missing", "group"}


class OwnChoices(BaseModel):
    """The settings of a site that its screen has stated, where the study leaves a choice.

    Attributes:
        epsilon, delta: None without differential privacy.
        reading: the keys of `table` that say which values are missing and which rows are a group.
    """

    share_stats: bool = True
    approve_all: bool = False
    epsilon: float | None = None
    delta: float | None = None
    reading: dict[str, Any] = {}

    @classmethod
    def of(cls, config: DeviceConfig) -> OwnChoices:
        """Take them from the configuration that the screen describes."""
        privacy = config.privacy
        return cls(
            share_stats=config.table.share_stats,
            approve_all=config.approve_all,
            epsilon=privacy.epsilon,
            delta=privacy.delta if privacy.is_on else None,
            reading=config.table.model_dump(include=_READING, exclude_defaults=True),
        )

    def table_options(self, *, has_started: bool) -> dict[str, Any]:
        """Return those that hold unless they are given anew; a node's own reading is newer."""
        reading = {} if has_started else self.reading
        return reading | ({} if self.share_stats else {"share_stats": False})

    def exceeded_by(self, config: DeviceConfig) -> Iterator[str]:
        """Yield a sentence for each way in which a configuration would send more."""
        now = self.of(config)
        if now.share_stats and not self.share_stats:
            yield "You approved with --no-share-stats, but this start would share statistics."
        if now.approve_all and not self.approve_all:
            yield "You approved without --approve-all, but this start has it."
        for option, approved, given in (
            ("--epsilon ", self.epsilon, now.epsilon),
            ("--set privacy.delta=", self.delta, now.delta or self.delta),
        ):
            if approved is not None and (given is None or given > approved):
                has = "none" if given is None else f"{given:g}"
                yield f"You approved with {option}{approved:g}, but this start has {has}."
