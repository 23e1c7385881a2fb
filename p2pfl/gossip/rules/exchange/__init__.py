"""The exchange of models between two nodes; `exchange.py` has the state machine of both ends."""

from p2pfl.gossip.rules.exchange.exchange import GossipState

__all__ = ["GossipState"]
