"""Gives each of a member's updates its weight (`rules/local/gain.py`), whatever its optimizer."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from p2pfl.core.exchange.shares import POWERS, WeightingRule
from p2pfl.core.parameters import Layout, Vector
from p2pfl.core.update.optimizer_watch import OptimizerWatch
from p2pfl.epochs.replication.handoff import Handoff
from p2pfl.epochs.rules.local.gain import Agreement, adam_gain, looks_adaptive, weight_of
from p2pfl.epochs.rules.model.notes import Counting
from p2pfl.epochs.rules.plan.progress import Work, shares_of
from p2pfl.node.components import Components

_POWERS = POWERS | {WeightingRule.SQRT: 0.5}
"""A member's share of the data is its rows to this power; other rules have the power 1."""


def data_shares(node: Components, work: Mapping[str, Work]) -> dict[str, float]:
    """Return each member's share of the data, as `train.weighting` counts them."""
    return shares_of(work, _POWERS.get(node.masses.rule, 1.0))


class Weighing:
    """Runs in the thread that trains.

    Args:
        warn: tells the user once.
    """

    def __init__(
        self,
        handoff: Handoff,
        layout: Layout,
        watch: OptimizerWatch | None,
        warn: Callable[[str], None],
    ) -> None:
        self._handoff = handoff
        self._watch = watch
        self._looks_adaptive: bool | None = None
        self._warn = warn
        self.agreement = Agreement(layout)
        self._batches = 0

    @property
    def _is_adaptive(self) -> bool:
        """A member that cannot tell, as after a restart with arrays, goes by the others."""
        if self._watch is not None and self._watch.is_adaptive is not None:
            return self._watch.is_adaptive
        others = self._handoff.countings.values()
        return self._looks_adaptive or any(one.is_adaptive for one in others)

    def inspect(self, sample: Callable[[], Vector]) -> None:
        """Tell an unknown optimizer's kind from a sample of its first movement."""
        is_stated = self._watch is not None and self._watch.is_adaptive is not None
        if not is_stated and self._looks_adaptive is None and (moved := sample()).size:
            self._looks_adaptive = looks_adaptive(moved)

    def next_weight(self, work: Mapping[str, Work], shares: Mapping[str, float]) -> float:
        """Return the aggregation weight: the factor by which the next update is multiplied."""
        me, batches = self._handoff.me, {key: one.batches for key, one in work.items()}
        self.agreement.on_own_update()
        gain = adam_gain(shares, self.agreement.recent) if self._is_adaptive else 1.0
        weight = weight_of(me, shares, batches, gain)
        if (watch := self._watch) is not None:
            # All members decay the same weights alike, so their mean needs no gain.
            watch.decay_factor = min(weight_of(me, shares, batches, 1.0) / weight, 1.0)
            if watch.unshared:
                self._warn(
                    f"the optimizer {watch.unshared} scales each member's steps by that member's "
                    "own gradients. If the members' data differ much, as with separate classes, "
                    "the run ends far below pooled training; then use AdamW or SGD"
                )
        self._count(weight, self._handoff.unconfirmed)
        return weight

    def _count(self, weight: float, staleness: float) -> None:
        batches = self._handoff.progress.unsent
        self._batches += batches
        part = batches / self._batches if self._batches else 1.0
        old = self._handoff.own_counting or Counting()
        self._handoff.own_counting = Counting(
            old.weight + part * (weight - old.weight),
            old.staleness + part * (staleness - old.staleness),
            self._is_adaptive,
        )
