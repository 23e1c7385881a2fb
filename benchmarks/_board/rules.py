"""The rules of learning that the board can switch off. A deleted rule loses its line here.

`board.py CASE --without RULE` measures what one gains. Those below have no measured gain in
accuracy, but a test shows the fault that each prevents. Three of them have no switch.

- `clip`: where nodes sleep and the loss is flat, their models would lie much farther apart
  (tests/sim/test_invariants.py).
- `momentum.MEMORY_STEPS`: short cycles would resonate with the optimizer's momentum, and diverge
  (tests/sim/test_convex.py).
- `plain-sgd`, which exempts steps without momentum from that span: table sites that run briefly
  each day would find less of a class that one of them has (tests/sim/test_month.py).
- `momentum.UNMIXED_CYCLES`: a node that is cut off would multiply its learning rate for good
  (tests/gossip/rules/update/test_momentum.py).
- `repeats`: nodes that do not train would send equal models again and again
  (tests/node/test_repeats.py).
- The reply `Busy` of a node whose CPU budget is spent: many callers would take most of its CPU
  time (tests/gossip/rules/test_pace.py).
- `link-load`: busy machines would compress on a fast link, which makes them busier
  (tests/core/links/test_cpu_load.py).

`calls` and `after-call` save bytes rather than gain accuracy, as in the case `script-joined`.

The simulator only estimates CPU time, so judge a rule that depends on it on real
processes: `peers.py --against COMMIT`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Switch:
    """Keys of a node's configuration as `KEY=VALUE`, and values for names in the code."""

    keys: tuple[str, ...] = ()
    names: Mapping[str, Any] = field(default_factory=dict)

    def __add__(self, other: Switch) -> Switch:
        return Switch(self.keys + other.keys, {**self.names, **other.names})


def _train(*keys: str) -> Switch:
    return Switch(tuple(f"train.{key}" for key in keys))


def _rules(name: str, value: Any) -> Switch:
    return Switch(names={f"p2pfl.gossip.rules.{name}": value})


def _ignore(*_: object) -> None:
    pass


RULES = {
    "stages": _train("momentum=0"),
    "momentum": _train("momentum=0", "share_moments=true", "share_schedule=true"),
    "shared-moments": _train("share_moments=false"),
    "shared-schedule": _train("share_schedule=false"),
    "masses": _train("weighting=equal"),
    "common-steps": _train("common_steps=false"),
    "corrected-batchnorm": _train("freeze_batchnorm=false"),
    "gain-cap": Switch(names={"p2pfl.epochs.rules.local.gain._CAP_OF_FEW": math.inf}),
    "beta-by-size": _train("momentum=0.9"),
    "clip": _rules("update.momentum.JUMP", math.inf),
    "trust": _rules("update.trust.TRUST_RATIO", math.inf),
    "guard": _rules("update.guard.SPIKE", math.inf),
    "fresh-models": _rules("update.momentum.FRESH_RATE", 0),
    "stale-models": _rules("update.momentum.FRESH_WEIGHT", 1e-9),
    "plain-sgd": Switch(names={"p2pfl.learning.numpy_learner.NumpyLearner.is_plain_sgd": False}),
    "peers-steps": _rules("update.momentum.Momentum.on_packet", _ignore),
    "mean-youth": _rules("exchange.swarm_mean._YOUTH", 1),
    "mean-renewal": _rules("exchange.swarm_mean.SwarmMean._renew_outdated", _ignore),
    "slow-start": _rules("links.link_policy.LARGE_VALUES", 0),
    "link-load": _rules("links.link_policy._CPU_MARGIN", 0.0),
    "repeats": _rules("links.repeats.LARGE_VALUES", math.inf),
    "calls": Switch(names={"p2pfl.gossip.exchange.calls.Calls.hold": _ignore}),
    "after-call": _rules("pace._AFTER_CALL", 1.0),
    "staleness": Switch(("gossip.staleness_exponent=0",)),
}
