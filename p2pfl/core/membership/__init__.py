"""Who is in the swarm; `membership.py` has the state machine of SWIM with Lifeguard."""

from p2pfl.core.membership.membership import (
    JOIN_RUMOURS,
    JOINS_PER_INTERVAL,
    REFUSED_FACTOR,
    Membership,
)

__all__ = ["JOINS_PER_INTERVAL", "JOIN_RUMOURS", "REFUSED_FACTOR", "Membership"]
