"""The CPU time of a cycle's work, as `Pace` times it on real nodes in a closed swarm.

The budget compares exchanges by it, and the simulator charges it. `benchmarks/engines.py costs`
sets it beside what real nodes measure.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pfl.core.codecs import LOW_RANK, LOW_RANK_FLOW, NEAR, TERNARY


class Cost(NamedTuple):
    """CPU seconds: a fixed part, one for each value of a payload, and one for each weight."""

    fixed_s: float = 0.0
    value_s: float = 0.0
    weight_s: float = 0.0


UPDATE = Cost(0.3e-3, weight_s=4.4e-9)
REQUEST_S, ANSWER_S = 4.3e-3, 0.7e-3
CODECS = {
    "float32": Cost(value_s=14.5e-9),
    "float16": Cost(value_s=65e-9),
    "int8": Cost(value_s=13e-9),
    NEAR: Cost(1e-3, value_s=36e-9),
    TERNARY: Cost(1e-3, value_s=36e-9),
    LOW_RANK: Cost(1.3e-3, weight_s=8e-9),
    LOW_RANK_FLOW: Cost(1e-3, weight_s=5.5e-9),
}
"""What one end of an exchange adds to those, by the codec that it sends. A codec whose flow moves
the whole model, whatever its payload, has a `weight_s`; those of low rank are for rank 12."""
FLOW = Cost(0.27e-3, value_s=1.2e-9)
"""For taking a flow into a learner with cues."""


def cycle_cost_s(codec: str, size: int) -> float:
    """Return the cost of a cycle in which a node begins one whole exchange, and answers one."""
    reply = {NEAR: TERNARY, LOW_RANK: LOW_RANK_FLOW}.get(codec, codec)
    costs = UPDATE, CODECS[codec], CODECS[reply], FLOW, FLOW
    each_s = (cost.fixed_s + size * (cost.value_s + cost.weight_s) for cost in costs)
    return REQUEST_S + ANSWER_S + sum(each_s)
