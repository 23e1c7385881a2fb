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

    @property
    def refusal(self) -> Remedies:
        """The flag that refuses this remedy."""
        return Remedies(self << 2)

    @property
    def asked(self) -> Remedies:
        """The remedies that were asked for, which a checkpoint keeps."""
        return self & (Remedies.COMMON_STEPS | Remedies.FREEZE_BATCHNORM)

    def applies(self, remedy: Remedies) -> bool:
        """Whether a remedy was asked for, and nobody stands in its way."""
        return remedy in self and not self & (remedy.refusal | Remedies.OLDER_NODE)
