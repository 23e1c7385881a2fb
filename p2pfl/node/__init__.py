"""The node: a thin asynchronous shell around the pure core.

Transport, discovery, clock, executor and randomness are injected, so the same code runs on a LAN
and in the simulator.

    node.py           Node: components, background loops, shutdown
    config_checks.py  what is checked before a node starts
    initiator.py      outgoing exchanges and their resolution
    responder.py      the synchronous handler of incoming requests
    rpc.py            outgoing requests: timeouts, reply validation, piggybacking
    trainer.py        training, evaluation, recovery from learner errors
    privacy.py        when a private node takes its steps
    moments.py        swaps of an optimizer's second moments
    peering.py        probes, first contact, leaving
    one_way.py        links that only one end can open, as behind a NAT
    catch_up.py       pulling a model after joining or a crash; with download.py and uploads.py
    documents.py      the gossip of members' documents
    trust.py          peer faults, bans, revocations
    incompatible.py   incompatible peers and warnings about them; with peer_settings.py
    throttle.py       limits on bandwidth and device use
    checkpointer.py   checkpoints
    keeper.py         the shared, the best and earlier models; with model_writer.py
    work.py           chunked work on the event loop
    recorder.py       journal events and counters
    status.py         the status shown to peers, users and tools; with member_status.py
    shared_status.py  its gossip
"""

from p2pfl.node.config_checks import check_config
from p2pfl.node.node import Node

__all__ = ["Node", "check_config"]
