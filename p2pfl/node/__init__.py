"""The node: a thin asynchronous shell around the pure core.

Transport, discovery, clock, executor and randomness are injected, so the same code runs on a LAN
and in the simulator.

    node.py          Node: components, background loops, shutdown
    initiator.py     outgoing exchanges and their resolution
    responder.py     the synchronous handler of incoming requests
    rpc.py           outgoing requests: timeouts, reply validation, piggybacking
    trainer.py       training, evaluation, recovery from learner errors
    peering.py       probes, first contact, leaving
    catch_up.py      pulling a model after joining or a crash
    trust.py         peer faults, bans, revocations
    incompatible.py  incompatible peers and warnings about them
    throttle.py      limits on bandwidth and device use
    work.py          chunked work on the event loop
    recorder.py      journal events and counters
    status.py        the status shown to peers, users and tools
    shared_status.py its gossip
"""

from p2pfl.node.node import Node, check_config

__all__ = ["Node", "check_config"]
