"""What a run has decided to do about members whose data differ.

A remedy works only if all members apply it. Any member may ask for one or refuse it, and a refusal
wins. Every message repeats the flags that its sender knows, and no flag is cleared during a run,
so all members come to the same decision in whatever order they hear them.
"""

from __future__ import annotations

from enum import IntFlag


class Remedies(IntFlag):
    """One bit each."""

    NONE = 0
    COMMON_STEPS = 1
    """Some steps begin at the common model; see `training/common_steps.py`."""
    FREEZE_BATCHNORM = 2
    """All normalise by the common running statistics; see `training/statistics.py`."""
    NO_COMMON_STEPS = 4
    NO_FREEZE_BATCHNORM = 8
    WANTS_FREEZING = 32
    """A member has the key, so all prepare for `FREEZE_BATCHNORM`."""
    WANTS_COMMON_STEPS = 64
    """A member has the key, or is private, so nobody sets `THIN_UPDATES`."""
    THIN_UPDATES = 128
    """The reason for `NO_COMMON_STEPS` is that they would cost accuracy, so nobody warns."""

    @property
    def refusal(self) -> Remedies:
        """The flag that refuses this remedy."""
        return Remedies(self << 2)

    @property
    def kept(self) -> int:
        """What a checkpoint keeps. Members state their keys anew at each start."""
        kept = Remedies.NONE if Remedies.THIN_UPDATES in self else self & Remedies.COMMON_STEPS
        if self.applies(Remedies.FREEZE_BATCHNORM):
            kept |= Remedies.FREEZE_BATCHNORM
        return kept.value

    @property
    def corrects(self) -> bool:
        """Whether all correct their BatchNorm; see `training/correction.py`."""
        return not self & _BARS_CORRECTION

    def applies(self, remedy: Remedies) -> bool:
        """Whether a remedy was asked for, and nobody stands in its way."""
        return remedy in self and remedy.refusal not in self


_BARS_CORRECTION = (
    Remedies.WANTS_FREEZING | Remedies.FREEZE_BATCHNORM | Remedies.NO_FREEZE_BATCHNORM
)
