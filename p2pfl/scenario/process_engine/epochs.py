"""The stage of real nodes whose task has epochs: they begin together, and end with a seal."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence

from p2pfl.ports import Evaluation
from p2pfl.scenario.process_engine.stage import ProcessStage

_PARTIAL = 3
"""The exit code of a node whose run has ended without all members."""


class EpochProcesses(ProcessStage):
    """A `Stage` on which a node that has ended keeps the scores that it gave the sealed model."""

    may_end = True

    async def begin(self, first: Sequence[int], announce: Callable[[str], None]) -> None:
        """Start the first nodes so that they wait for each other, or one could end by itself."""
        waiting = [] if self._scenario.node.stop.members else ["--members", str(len(first))]
        for index in first:
            self.nodes[index].start(time.monotonic(), waiting)
        await super().begin(first, announce)

    def _start(self, index: int) -> None:
        if self._has_begun.is_set():
            super()._start(index)

    def _is_planned_exit(self, index: int) -> bool:
        if self.nodes[index].exit_code not in (0, _PARTIAL):
            return False
        self._on_end(index, self.now() if self._has_begun.is_set() else 0.0)
        return True

    def _score(self, index: int) -> Evaluation | None:
        final = self._final.get(index)
        if final is None:
            return super()._score(index)
        seal = final.provenance.sealed.seal if final.provenance.sealed else None
        for receipt in seal.receipts if seal else ():
            if receipt.name == self.nodes[index].name:
                scores = {one.name: one.value for one in receipt.scores}
                loss = math.nan if receipt.loss is None else receipt.loss
                return Evaluation(loss, scores.pop("accuracy", None), receipt.test_rows, scores)
        return None
