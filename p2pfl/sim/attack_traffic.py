"""Attack traffic: what some attackers send besides their node's own questions, a packet at a time.

Rule of the file: nothing here waits for an answer or looks at one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, TypeAlias

import numpy as np

from p2pfl.core.codecs import encode
from p2pfl.core.messages import Exchange, Packet
from p2pfl.core.parameters import Vector
from p2pfl.node import Node

if TYPE_CHECKING:
    from p2pfl.sim.byzantine import ByzantineTransport
    from p2pfl.sim.host import Host

Traffic: TypeAlias = "Callable[[ByzantineTransport, Node], None]"
"""Sends one extra packet, without waiting for a reply."""

_TURN_S = 5.0
"""Time for which a flood targets one victim; longer than the rate limiter's burst."""
_FIRST_SEQ = 1 << 40
"""Start of a seq range that the attacker's own node never reaches."""


def flood(attacker: ByzantineTransport, node: Node) -> None:
    """Send a valid exchange with the real model to the current victim."""
    adversary = attacker.adversary
    if victims := adversary.view.honest():
        turn = int(adversary.view.now / _TURN_S) * (1 + adversary.members[1])
        order = sorted(adversary.view.places).index(attacker.place)
        victim, _ = victims[(turn + order) % len(victims)]
        _send(attacker, victim, _exchange(node, attacker, node.state.x, node.id))


def sybils(attacker: ByzantineTransport, node: Node) -> None:
    """Send the model -x under the next fake identity (Douceur, IPTPS 2002)."""
    if victims := attacker.adversary.view.honest():
        count = max(int(attacker.adversary.strength), 1)
        text = f"{attacker.transport.owner} {attacker.number % count}"
        name = hashlib.blake2b(text.encode(), digest_size=16).hexdigest()
        attacker.sybil_ids[name] = None
        victim, _ = victims[int(attacker.rng.integers(len(victims)))]
        _send(attacker, victim, _exchange(node, attacker, -node.state.x, name))


def replays(attacker: ByzantineTransport, _: Node) -> None:
    """Replay a captured packet to a random node, or an own packet to its original recipient."""
    victims = attacker.adversary.view.honest()
    if not victims:
        return
    if attacker.number % 2 and attacker.sent:
        attacker.send(*attacker.sent[int(attacker.rng.integers(len(attacker.sent)))])
    elif attacker.captured:
        packet = attacker.captured[int(attacker.rng.integers(len(attacker.captured)))]
        victim, _ = victims[int(attacker.rng.integers(len(victims)))]
        attacker.send(victim.address, packet)


def _send(attacker: ByzantineTransport, victim: Host, packet: Packet) -> None:
    attacker.send(victim.address, replace(packet, recipient=victim.disk.node))


def _exchange(node: Node, attacker: ByzantineTransport, model: Vector, sender: str) -> Packet:
    body = Exchange(
        seq=_FIRST_SEQ + attacker.number,
        age=max(node.state.age, 1),
        own_steps=node.state.own_steps,
        cycle_steps=max(node.state.cycle_steps, 1),
        residence_s=0.0,
        lag_cycles=0.0,
        weight=node.config.gossip.mixing_weight,
        payload=encode(node.config.gossip.codec, np.ascontiguousarray(model), attacker.rng),
    )
    return Packet(
        swarm=node.config.swarm,
        layout=node.layout.digest,
        sender=sender,
        address=attacker.transport.address,
        incarnation=node.incarnation if sender == node.id else 1,
        body=body,
        own_steps=node.state.own_steps,
    )
