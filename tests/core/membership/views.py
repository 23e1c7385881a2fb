"""The membership of one node, which a test drives step by step."""

import math

import numpy as np

from p2pfl.config import MembershipConfig
from p2pfl.core.membership import Membership
from p2pfl.core.wire.messages import Rumour, Status

ALIVE, SUSPECT, DEAD = Status.ALIVE, Status.SUSPECT, Status.DEAD
CONFIG = MembershipConfig()
INTERVAL, TIMEOUT = CONFIG.probe_interval_s, CONFIG.probe_timeout_s


def suspicion_s(n: int, config: MembershipConfig = CONFIG) -> float:
    """The minimum suspicion time: suspicion_mult x max(1, log10(n + 1)) x probe_interval_s."""
    return config.suspicion_mult * max(1.0, math.log10(n + 1)) * config.probe_interval_s


def view(peers: str = "bcde", *, config: MembershipConfig = CONFIG, max_peers: int = 64):
    """The view of node "a" at time 0, with these peers verified and no broadcast pending."""
    membership = Membership("a", 5, config, np.random.default_rng(7), max_peers=max_peers)
    for peer in peers:
        receive(membership, peer)
    while any(rumour.node != "a" for rumour in membership.rumours_for("", 64)[1:]):
        pass
    for peer in peers:
        membership.rumours_for(peer)
    membership.tick(0.0)
    return membership


def receive(membership, peer, now=0.0, *, incarnation=1, refutation=0, steps=0, addresses=None):
    addresses = (f"{peer}:1",) if addresses is None else addresses
    return membership.on_message(peer, addresses, incarnation, refutation, steps, now)


def rumour_of(peer, status=ALIVE, incarnation=1, refutation=0, steps=0, addresses=None) -> Rumour:
    addresses = (f"{peer}:1",) if addresses is None else addresses
    return Rumour(peer, addresses, status, incarnation, refutation, steps)


def member(membership, peer):
    return next(m for m in membership.members() if m.node == peer)


def watch(membership, start: float, end: float, *, replying: str = ""):
    """Tick every 0.1 s; only the peers in `replying` reply.

    Returns:
        [(time, request)] and the changes.
    """
    requests, changes, due = [], [], []
    for step in range(round((end - start) / 0.1)):
        now = start + 0.1 * step
        for at, request in [entry for entry in due if entry[0] <= now]:
            due.remove((at, request))
            changes += membership.on_timeout(request.target, now)
        for request in membership.tick(now):
            requests.append((now, request))
            if request.target in replying:
                receive(membership, request.target, now)
                membership.on_ack(request.target)
            else:
                due.append((now + request.timeout_s, request))
        changes += membership.changes()
    return requests, changes
