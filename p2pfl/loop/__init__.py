"""`p2pfl.join`: a node in a background thread, for a training loop that exists already."""

from p2pfl.loop.joining import join
from p2pfl.loop.swarm import Swarm

__all__ = ["Swarm", "join"]
