"""What a run has decided to do about members whose data differ.

A remedy works only if all members apply it. Any member may ask for one or refuse it, and a refusal
wins. Every message repeats the flags that its sender knows, and no flag is cleared during a run,
so all members come to the same decision in whatever order they hear them.
"""

from __future__ import annotations

from enum import IntFlag


class Remedies(IntFlag):
    """One bit each; a released bit keeps its meaning."""

    NONE = 0
    COMMON_STEPS = 1
    """Some steps begin at the common model; see `training/common_steps.py`."""
    FREEZE_BATCHNORM = 2
    """All normalise by the common running statistics; see `training/statistics.py`."""
    NO_COMMON_STEPS = 4
    NO_FREEZE_BATCHNORM = 8
    OLDER_NODE = 16
    """A node of release 0.12 is in the run. It neither applies a remedy nor passes flags on."""
    WANTS_FREEZING = 32
    """A member has the key, so all prepare for `FREEZE_BATCHNORM`."""
    WANTS_COMMON_STEPS = 64
    """A member has the key, or is private, so nobody sets `THIN_UPDATES`."""
    THIN_UPDATES = 128
    """The reason for `NO_COMMON_STEPS` is that they would cost accuracy, so nobody warns."""
    BEFORE_0_14 = 256
    """A node of an earlier release is in the run. It corrects no BatchNorm."""

    @property
    def for_0_13(self) -> int:
        """The bits that release 0.13 accepts."""
        return self.value & 127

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
        elif Remedies.BEFORE_0_14 in self:  # such a node keeps its request, though it was refused
            kept |= self & Remedies.NO_FREEZE_BATCHNORM
        return kept.value

    @property
    def corrects(self) -> bool:
        """Whether all correct their BatchNorm; see `training/correction.py`."""
        return not self & _BARS_CORRECTION

    def applies(self, remedy: Remedies) -> bool:
        """Whether a remedy was asked for, and nobody stands in its way."""
        return remedy in self and not self & (remedy.refusal | Remedies.OLDER_NODE)


_BARS_CORRECTION = (
    Remedies.WANTS_FREEZING
    | Remedies.FREEZE_BATCHNORM
    | Remedies.NO_FREEZE_BATCHNORM
    | Remedies.BEFORE_0_14
)
