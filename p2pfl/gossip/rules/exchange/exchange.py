"""The state machine of both ends of an exchange (PROTOCOL sections 2 to 5).

`GossipState` does no I/O and takes the time as an argument. It returns whole-vector arithmetic to
the caller, either as a `Mixing` that advances as payload bytes arrive, or as an iterator that
processes one chunk per step and must be exhausted. Other calls may interleave between chunks.

- Payloads have been validated (length, layout, finiteness) before they get here.
- An exchange takes effect at both ends or at neither (`reply_cache.py`).
- An untrained node never averages: it catches up by copying a peer's weights (`replica.py`). One
  that has slept first catches up in part (`staleness.py`).
- In robust mode (`fault_model = "byzantine"`) a node never catches up from a single peer's offer,
  and every received model is filtered (`filters.py`).
"""

from p2pfl.gossip.rules.exchange.initiator_end import InitiatorEnd
from p2pfl.gossip.rules.exchange.responder_end import ResponderEnd


class GossipState(InitiatorEnd, ResponderEnd):
    """A node's model with both ends of its exchanges; `End` has the arguments and attributes."""
