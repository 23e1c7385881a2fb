"""One member's part in deciding on a remedy for different data; see `rules/plan/remedies.py`."""

from __future__ import annotations

from collections.abc import Callable

from p2pfl.epochs.replication.handoff import Handoff
from p2pfl.epochs.rules.plan.remedies import Remedies
from p2pfl.node.components import Components

_TEXTS = {  # the key of `[train]`, what the remedy does, and what happens without it
    Remedies.COMMON_STEPS: (
        "common_steps",
        "some steps begin at the common model from now on, which suits different or private data",
        "steps from the common model are off, which costs accuracy with different or private data",
    ),
    Remedies.FREEZE_BATCHNORM: (
        "freeze_batchnorm",
        "BatchNorm is frozen at the members' mean statistics, which suits different data",
        "BatchNorm is not frozen, so with different statistics the result may score poorly",
    ),
}


class Vote:
    """Asks for a remedy or refuses it as its key says, and tells the user the outcome.

    Args:
        say: prints a line that is no warning.
        obstacle: why this member cannot apply the remedy; empty if it can.

    Attributes:
        is_forced: the key asks for the remedy, whatever the data are like.
    """

    def __init__(
        self,
        node: Components,
        handoff: Handoff,
        say: Callable[[str], None],
        remedy: Remedies,
        obstacle: str,
    ) -> None:
        self._key, self._with, self._without = _TEXTS[remedy]
        self._remedy, self._handoff, self.obstacle = remedy, handoff, obstacle
        self._say, self._warn = say, node.progress.warn_once
        self.is_forbidden = not getattr(node.config.train, self._key)
        self.is_forced = not (self.is_forbidden or node.config.train.is_auto(self._key))
        self._has_announced = False

    @property
    def has_passed(self) -> bool:
        """Whether all members apply the remedy now."""
        is_willing = not (self.is_forbidden or self.obstacle or self._handoff.is_alone)
        return is_willing and self._handoff.remedies.applies(self._remedy)

    @property
    def is_open(self) -> bool:
        """Whether the run has other members, and none has asked for the remedy yet."""
        return not self._handoff.is_alone and self._remedy not in self._handoff.remedies

    def ask(self) -> None:
        """Ask all members to apply the remedy for the rest of the run."""
        self._handoff.send(self._remedy)

    def follow(self, *, is_quiet: bool = False) -> None:
        """Call after each step, to state a refusal and to report what was decided.

        Args:
            is_quiet: a refusal is the run's own choice, and needs no warning.
        """
        flags, refusal = self._handoff.remedies, self._remedy.refusal
        if (self.is_forbidden or self.obstacle) and refusal not in flags:
            self._handoff.send(refusal)
        if self.has_passed:
            if not self._has_announced:
                self._has_announced = True
                self._say(f"{self._with} (train.{self._key})")
        elif self._remedy in flags and not (
            self.is_forbidden or is_quiet or self._handoff.is_alone
        ):
            why = f"another member has train.{self._key} = false, or a model that does not allow it"
            self._warn(f"{self._without}: {self.obstacle or why}")
