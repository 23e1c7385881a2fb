"""Robust mode's rules that judge several models together (`core/aggregation.py`).

Exchanges only buffer the models. Between two cycles, the aggregate replaces the node's own.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from p2pfl.config import RobustConfig
from p2pfl.core.aggregation import RULES, aggregate, is_enough
from p2pfl.core.parameters import Vector, is_finite, read_only
from p2pfl.errors import RuleError
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.ports import Clock, Executor
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.work import drive
from p2pfl.support.registry import is_built_in

_TOO_FEW_S = 10.0


@dataclass
class Aggregator:
    """Does nothing in other modes; `neighbours` returns the peers that can contribute models."""

    state: GossipState
    neighbours: Callable[[], tuple[str, ...]]
    executor: Executor
    recorder: Recorder
    clock: Clock
    _too_few_since: float = field(init=False)

    def __post_init__(self) -> None:
        self._too_few_since = self.clock()

    async def aggregate(self) -> None:
        """Apply the robust aggregation rule once enough models are buffered."""
        state, robust = self.state, self.state.robust
        if robust is None or not robust.window:
            return
        neighbours = len(self.neighbours())
        arrived = robust.take_window(neighbours)
        if arrived is None:
            self._warn_if_too_few(robust.config, neighbours)
            return
        lineage = state.lineage
        with state.snapshot("float32", self.clock()) as snapshot:
            await drive(snapshot.work)
            own = read_only(snapshot.encoded.values())
            try:
                moved = await self.executor(
                    _aggregation_delta, robust.config, own, tuple(arrived.values())
                )
            except RuleError as error:
                if error.is_fatal:
                    raise
                self.recorder.rule_failed(error)  # a peer's values may be the cause
                return
        await drive(state.merge(moved, lineage))

    def _warn_if_too_few(self, robust: RobustConfig, neighbours: int) -> None:
        """Warn once if the rule has had too few neighbours for a while."""
        now = self.clock()
        if is_enough(robust, min(neighbours, robust.window - 1)):
            self._too_few_since = now
        elif now - self._too_few_since >= _TOO_FEW_S:
            self._too_few_since = math.inf
            self.recorder.fault(
                "too-few",
                f"{robust.rule} cannot aggregate the models of {neighbours} "
                f"neighbour{'s' * (neighbours != 1)}, of which "
                f"{robust.byzantine_fraction:.0%} may be "
                'byzantine: nothing is mixed until more join (robust.rule = "clip" needs none)',
            )


def _aggregation_delta(robust: RobustConfig, own: Vector, others: tuple[Vector, ...]) -> Vector:
    """Return the aggregate minus our own model, (d,) float32; runs in the executor."""
    f = math.ceil(robust.byzantine_fraction * len(others))
    stack = np.stack(others)
    result = aggregate(robust.rule, own, stack, f=f, nnm=robust.nnm)
    if not is_built_in(RULES[robust.rule].aggregate) and not is_finite(result) and is_finite(own):
        text = f"your aggregation rule '{robust.rule}' returned NaN or infinity"
        raise RuleError(f"{text}, expected finite values", is_fatal=False)
    return result - own
