"""How many members stand for a swarm: for the model that it serves, and for a seal."""

QUORUM = 0.9
"""More than this share must take part: in a swarm of up to ten, everybody."""


def is_quorum(taking_part: int, members: int) -> bool:
    """Return whether so many are nearly all of a swarm's members."""
    return taking_part > QUORUM * members
