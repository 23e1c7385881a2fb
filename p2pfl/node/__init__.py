"""The node: a thin asynchronous shell around the pure core.

It never knows where it runs: transport, discovery, clock, worker and chance are arguments, the same
on a LAN and in the simulator.

    node.py       Node: its parts, its loops in one TaskGroup, and its farewell
    initiator.py  exchanges that it begins, and their QueryOutcome
    responder.py  everything it answers: one synchronous handler
    rpc.py        one request to a peer, and what became of it
    trainer.py    the training cycle, evaluation, and what happens when they go wrong
    peering.py    probes, first meetings, a newcomer's first pull, goodbyes
    trust.py      who may take part: faults, proofs, denials
    alone.py      who does not mix with it, and what people are told of that
    throttle.py   what is held back for the sake of the LAN and the device
    work.py       whole vectors, chunk by chunk, beside the event loop
    recorder.py   events for the journal, counts for the status
    status.py     what it tells others, people and tools
"""

from p2pfl.node.node import Node

__all__ = ["Node"]
