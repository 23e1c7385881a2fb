"""The node: a thin asynchronous shell around the pure core.

Transport, discovery, clock, executor and randomness are injected, so the same code runs on a LAN
and in the simulator. Every node builds the parts of `p2pfl/gossip`, which has the cycle.

    node.py          Node: builds and connects the components
    lifetime.py      runs them: tasks, background loops, shutdown
    model_change.py  replaces the node when the swarm agrees on another model
    training/        checkpoints and kept models
    exchange/        partners by the topology, and the answers to all requests
    peers/           requests, discovery, probes, trust, and what peers publish
    members/         the record of members, and what operators have decided about them
    mode.py          what differs between gossip and a run by epochs;
                     `p2pfl/modes.py` chooses
    hooks.py         what the node asks of the features that stand on it
    status.py        the status shown to peers, users and tools
"""

from p2pfl.node.config_checks import check_config
from p2pfl.node.node import Node

__all__ = ["Node", "check_config"]
