"""Gossip: a node trains at its own pace, and averages its model with one peer at a time.

Begin with `Trainer._cycle` in `training/trainer.py`, which shows one cycle in its order.

    training/   the cycle: steps, their update, evaluations and rollbacks
    exchange/   the exchanges that a node begins, and fetching a peer's model
    rules/      all decisions and arithmetic, without clock, socket, file or thread
    ports.py    what these parts need of the node that builds them

`node/exchange/responder.py` answers peers' exchanges, among all other requests. A run by epochs
uses this package too, for guests that gossip and for the steps of a task.
"""
