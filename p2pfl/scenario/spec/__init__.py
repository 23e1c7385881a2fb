"""The specification of a scenario: every table and key, with unit, default and bounds.

    [task]      what is learned, and how its data are split
    [duration]  how long, in cycles or in seconds
    [node]      configuration of every node: train, gossip, membership, limits
    [compute]   duration of a local step, and how it varies between nodes
    [network]   latency, loss, bandwidth; [[network.nodes]] and [[network.links]] for exceptions
    [churn]     nodes leaving and joining: at random, from a trace, or by [[churn.events]]
    [faults]    other faults: at random, or by [[faults.events]]
    [adversary] byzantine nodes and their attack
    [measure]   how often the swarm is sampled
    [expect]    bounds; a run passes only if every one of them holds

Seconds are the nodes' own: virtual ones in the simulator, real ones with processes. `who` is a
share of the nodes (0.3), a number of them (3), or names and ranges ("n01", "n05-n08", "all").

Tables are frozen, every value is bounded, and unknown keys or keys without effect are errors.
"""

from p2pfl.scenario.spec.base import Probability, Share, Table
from p2pfl.scenario.spec.faults import (
    FAULTS,
    Adversary,
    Churn,
    ChurnEvent,
    FaultEvent,
    FaultKind,
    Faults,
)
from p2pfl.scenario.spec.measures import Bound, Expect, Measure
from p2pfl.scenario.spec.scenario import FORMAT, Scenario
from p2pfl.scenario.spec.selectors import Names, Who, count_of, names, resolve_names
from p2pfl.scenario.spec.setting import (
    CLINICS,
    MODELLED,
    Compute,
    Duration,
    Link,
    NetworkSpec,
    NodeLink,
    OneWay,
    TaskSpec,
)

__all__ = [
    "CLINICS",
    "FAULTS",
    "FORMAT",
    "MODELLED",
    "Adversary",
    "Bound",
    "Churn",
    "ChurnEvent",
    "Compute",
    "Duration",
    "Expect",
    "FaultEvent",
    "FaultKind",
    "Faults",
    "Link",
    "Measure",
    "Names",
    "NetworkSpec",
    "NodeLink",
    "OneWay",
    "Probability",
    "Scenario",
    "Share",
    "Table",
    "TaskSpec",
    "Who",
    "count_of",
    "names",
    "resolve_names",
]
