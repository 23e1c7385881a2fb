"""The simulator's Byzantine attacks, each with its paper.

An attack forges models, corrupts payloads, trains on poisoned data
(`learning/simulated/poison.py`), sends extra traffic, or delays replies. `byzantine.py` applies it
to a node's messages.

In the formulas, a is the forged model and s is `[adversary] strength`. Where a paper uses the mean
of honest gradients, these use the mean of honest models, because nodes exchange models.
"""

from __future__ import annotations

import hashlib
import math
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from statistics import NormalDist
from typing import TYPE_CHECKING, Literal, Protocol

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.codecs import Encoded, encode, standalone
from p2pfl.core.parameters import Vector
from p2pfl.core.wire.messages import Exchange, Packet
from p2pfl.node import Node
from p2pfl.sim.host import Host, Presence
from p2pfl.sim.network import MemoryTransport

if TYPE_CHECKING:
    from p2pfl.sim.world import World

_SAMPLES_PER_CYCLE = 4
_TIMEOUT_MIN_S, _FIRST_TIMEOUT_S = 0.2, 2.0


class AdversaryView:
    """The omniscient (worst-case) view that attackers have of the swarm.

    Args:
        world: the simulated world.
        places: indices of the attackers.
    """

    def __init__(self, world: World, places: Collection[int]) -> None:
        self.places = frozenset(places)
        self._world = world
        self._at_ns = -1
        self._stack: NDArray[np.float32] = np.empty((0, 1), np.float32)
        self._mean: Vector | None = None
        self._means: deque[tuple[int, Vector]] = deque()
        self._outlier: int | None = None

    @property
    def now(self) -> float:
        """Virtual seconds."""
        return self._world.loop.time()

    def honest(self) -> list[tuple[Host, Node]]:
        """The honest hosts that are up, in order of place."""
        return [
            (host, host.node)
            for host in self._world.hosts
            if host.place not in self.places and host.presence is Presence.UP and host.node
        ]

    def models(self) -> NDArray[np.float32]:
        """(n, d) the honest models now, in order of place; n may be 0."""
        now_ns = self._world.loop.now_ns
        if now_ns != self._at_ns:
            self._at_ns, honest = now_ns, [node.state for _, node in self.honest()]
            self._stack, self._mean = np.empty((0, 1), np.float32), None
            if honest:
                self._stack = np.stack([state.weights.read() for state in honest])
                self._mean = self._stack.mean(axis=0)
                cycle_s = float(np.mean([state.cycle_s for state in honest]))
                self._remember(now_ns, self._mean, int(1e9 * cycle_s))
        return self._stack

    def _remember(self, now_ns: int, mean: Vector, cycle_ns: int) -> None:
        if not self._means or now_ns - self._means[-1][0] >= cycle_ns // _SAMPLES_PER_CYCLE:
            self._means.append((now_ns, mean))
        while len(self._means) > 1 and self._means[1][0] <= now_ns - cycle_ns:
            self._means.popleft()

    def mean(self) -> Vector | None:
        """(d,) the mean of the honest models; None while there is none."""
        self.models()
        return self._mean

    def deviation(self) -> Vector | None:
        """(d,) their standard deviation, coordinate by coordinate."""
        models = self.models()
        return models.std(axis=0) if len(models) else None

    def mean_before(self) -> Vector | None:
        """(d,) the honest mean one cycle ago, or the earliest one sampled."""
        self.models()
        return self._means[0][1] if self._means else None

    def outlier(self) -> Vector | None:
        """(d,) the model of the honest node farthest out along the first principal component.

        The same node is used for as long as it is up.
        """
        places, models = [host.place for host, _ in self.honest()], self.models()
        if not places:
            return None
        if self._outlier not in places:
            off = models - models.mean(axis=0)
            direction = np.linalg.svd(off, full_matrices=False)[2][0]
            self._outlier = places[int(np.argmax(np.abs(off @ direction)))]
        model: Vector = models[places.index(self._outlier)]
        return model

    def node(self, node: str) -> Node | None:
        """The node with that id; None if it is not up."""
        found = (host.node for host in self._world.hosts if host.disk.node == node)
        return next(found, None)

    def reach(self, node: Node) -> float:
        """Return the largest model distance that a node accepts; inf if it has no limit."""
        state = node.state
        return state.distances.reach if state.robust is not None and state.robust.clips else np.inf

    def timeout_s(self, initiator: str, responder: str) -> float:
        """Estimate the timeout of an exchange from `initiator` to `responder`."""
        node = self.node(initiator)
        if node is None:
            return _FIRST_TIMEOUT_S
        usual = node.state.times.timeout_s(responder, whole=True) or _FIRST_TIMEOUT_S
        return min(max(usual, _TIMEOUT_MIN_S), node.config.gossip.exchange_timeout_s)


@dataclass(slots=True)
class AttackContext:
    """The inputs from which an attacker forges a model for one peer.

    Attributes:
        view: the state of the whole swarm.
        own: (d,) the attacker's real model.
        peer: (d,) the victim's model; None if unknown.
        old: (d,) the attacker's model when the attack began.
        received: (d,) the last model received from any peer; initially `own`.
        members: (n, f), the numbers of all members and of Byzantine ones.
        rng: the attacker's generator.
    """

    view: AdversaryView
    own: Vector
    peer: Vector | None
    old: Vector
    received: Vector
    members: tuple[int, int]
    rng: np.random.Generator


type Forge = Callable[[AttackContext, float], Vector | None]
"""(context, strength) -> (d,) forged model, or None to send the real one."""
type Corrupt = Callable[[Encoded, np.random.Generator], Encoded]
"""(payload, rng) -> the payload to send; the argument may be modified."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attack:
    """The definition of an attack.

    Attributes:
        strength: the default of s.
        forge: computes the model to send.
        corrupt: damages the encoded payload.
        claims_age: claims the maximum model age.
        trains: how the attacker's node trains; see `poison.py`.
        traffic: sends extra packets, `strength` times per second.
        equivocates: signs two different models for every seq.
        delays: delays each reply by `strength` times the initiator's timeout.
        reads: how it reads training records; see `scenario/sim_engine/curious.py`.
    """

    strength: float = 1.0
    forge: Forge | None = None
    corrupt: Corrupt | None = None
    claims_age: bool = False
    trains: Literal["honest", "label-flip", "backdoor", "idle"] = "honest"
    traffic: Traffic | None = None
    equivocates: bool = False
    delays: bool = False
    reads: Literal["", "passively", "with a trap"] = ""

    @property
    def needs_transport(self) -> bool:
        """Whether the attack changes messages and not only training."""
        lies = self.forge or self.corrupt or self.traffic
        return lies is not None or self.claims_age or self.equivocates or self.delays


# --- models -------------------------------------------------------------------------------------


def sign_flip(context: AttackContext, strength: float) -> Vector | None:
    """Sign flipping: a = -s x_own (Li, Xu, Chen, Giannakis, Ling, AAAI 2019)."""
    return np.float32(-strength) * context.own


def gaussian(context: AttackContext, strength: float) -> Vector | None:
    """Gaussian noise: a = x_own + s rms(x_own) N(0, 1).

    Blanchard, El Mhamdi, Guerraoui, Stainer, NeurIPS 2017, arXiv:1703.02757, section 5.
    """
    rms = float(np.sqrt(np.mean(np.square(context.own, dtype=np.float64))))
    noise = context.rng.standard_normal(context.own.size, dtype=np.float32)
    noise *= np.float32(strength * rms)
    noise += context.own
    return noise


def inner_product(context: AttackContext, strength: float) -> Vector | None:
    """Inner product manipulation: a = before - s (mean - before) reverses the honest progress.

    Xie, Koyejo, Gupta, "Fall of Empires", UAI 2019, arXiv:1903.03936.
    """
    mean, before = context.view.mean(), context.view.mean_before()
    if mean is None or before is None:
        return None
    return before - np.float32(strength) * (mean - before)


def little_is_enough(context: AttackContext, strength: float) -> Vector | None:
    """ALIE: a = mean - z std per coordinate, a constant bias within the honest spread.

    z is the strength. Strength 0 selects the paper's z = Phi^-1((n - f - k) / (n - f)), the largest
    for which k = floor(n/2 + 1) - f honest models lie farther from the mean. For 4 of 20 that is a
    harmless 0.16; the default strength is the most harmful in 0 .. 4 on digits.
    Baruch, Baruch, Goldberg, "A Little Is Enough", NeurIPS 2019, arXiv:1902.06156, section 3.3.
    """
    mean, deviation = context.view.mean(), context.view.deviation()
    if mean is None or deviation is None:
        return None
    z = strength or quantile(*context.members)
    return mean - np.float32(z) * deviation


def quantile(members: int, byzantine: int) -> float:
    """Return the z >= 0 of "A Little Is Enough" for n members of which f are Byzantine."""
    honest = members - byzantine
    needed = math.floor(members / 2 + 1) - byzantine
    share = min(max((honest - needed) / honest, 0.5), 1 - 1e-9)
    return NormalDist().inv_cdf(share)


def dissensus(context: AttackContext, strength: float) -> Vector | None:
    """Dissensus: a = x_i + s (x_i - mean) pushes the victim i away from the others.

    He, Karimireddy, Jaggi, "Byzantine-robust decentralized learning via self-centered clipping",
    2022, arXiv:2202.01545, section 6.
    """
    mean = context.view.mean()
    if mean is None or context.peer is None:
        return None
    return context.peer + np.float32(strength) * (context.peer - mean)


def mimic(context: AttackContext, _: float) -> Vector | None:
    """Mimic: a = x_k, so all attackers copy one honest node and overweight its data.

    Karimireddy, He, Jaggi, ICLR 2022, arXiv:2006.09365, section 3.
    """
    return context.view.outlier()


def boosted(context: AttackContext, strength: float) -> Vector | None:
    """Model replacement: a = mean + s (x_own - mean) amplifies the attacker's own update.

    Bagdasaryan, Veit, Hua, Estrin, Shmatikov, AISTATS 2020, arXiv:1807.00459, section 4.2.
    """
    mean = context.view.mean()
    if mean is None or strength == 1:
        return None
    return mean + np.float32(strength) * (context.own - mean)


def old_model(context: AttackContext, _: float) -> Vector | None:
    """a = x_own as it was when the attack began."""
    return context.old


def received(context: AttackContext, _: float) -> Vector | None:
    """Free-riding: a = the last model received.

    Lin, Du, Liu, "Free-riders in federated learning", 2019, arXiv:1911.12560.
    """
    return context.received


# --- bytes --------------------------------------------------------------------------------------


def not_a_number(payload: Encoded, rng: np.random.Generator) -> Encoded:
    """Set the first value (for int8, the first scale) to NaN or infinity."""
    value = (np.nan, np.inf, -np.inf)[int(rng.integers(3))]
    kind = np.float16 if payload.codec == "float16" else np.float32
    raw = np.array([value], kind).view(np.uint8)
    payload.data[: raw.size] = raw
    return payload


def wrong_shape(payload: Encoded, rng: np.random.Generator) -> Encoded:
    """Return either a well-formed payload of half the size, or a truncated one."""
    half = Encoded(payload.codec, max(payload.size // 2, 1), payload.data)
    if rng.random() < 0.5:
        return Encoded(half.codec, half.size, payload.data[: half.nbytes])
    return Encoded(payload.codec, payload.size, payload.data[:-1])


# --- traffic -------------------------------------------------------------------------------------


class Coalition(Protocol):
    """What all attackers share; see `byzantine.Adversary`."""

    view: AdversaryView
    strength: float
    members: tuple[int, int]


class Attacker(Protocol):
    """The transport of one attacker; see `byzantine.ByzantineTransport`."""

    transport: MemoryTransport
    place: int
    rng: np.random.Generator
    captured: deque[Packet]
    sent: deque[tuple[str, Packet]]
    sybil_ids: dict[str, None]
    number: int

    @property
    def adversary(self) -> Coalition:
        """What it shares with the others."""
        ...

    def send(self, address: str, packet: Packet) -> None:
        """Send a packet, and ignore the reply."""
        ...


type Traffic = Callable[[Attacker, Node], None]
"""Sends one extra packet, without waiting for a reply."""

_TURN_S = 5.0
"""Time for which a flood targets one victim; longer than the rate limiter's burst."""
_FIRST_SEQ = 1 << 40
"""Start of a seq range that the attacker's own node never reaches."""


def flood(attacker: Attacker, node: Node) -> None:
    """Send a valid exchange with the real model to the current victim."""
    adversary = attacker.adversary
    if victims := adversary.view.honest():
        turn = int(adversary.view.now / _TURN_S) * (1 + adversary.members[1])
        order = sorted(adversary.view.places).index(attacker.place)
        victim, _ = victims[(turn + order) % len(victims)]
        _send(attacker, victim, _exchange(node, attacker, node.state.weights.read(), node.id))


def sybils(attacker: Attacker, node: Node) -> None:
    """Send the model -x under the next fake identity (Douceur, IPTPS 2002)."""
    if victims := attacker.adversary.view.honest():
        count = max(int(attacker.adversary.strength), 1)
        text = f"{attacker.transport.owner} {attacker.number % count}"
        name = hashlib.blake2b(text.encode(), digest_size=16).hexdigest()
        attacker.sybil_ids[name] = None
        victim, _ = victims[int(attacker.rng.integers(len(victims)))]
        _send(attacker, victim, _exchange(node, attacker, -node.state.weights.read(), name))


def replays(attacker: Attacker, _: Node) -> None:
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


def _send(attacker: Attacker, victim: Host, packet: Packet) -> None:
    attacker.send(victim.address, replace(packet, recipient=victim.disk.node))


def _exchange(node: Node, attacker: Attacker, model: Vector, sender: str) -> Packet:
    body = Exchange(
        seq=_FIRST_SEQ + attacker.number,
        age=max(node.state.age, 1),
        own_steps=node.state.own_steps,
        cycle_steps=max(node.state.cycle_steps, 1),
        residence_s=0.0,
        lag_cycles=0.0,
        weight=node.config.gossip.mixing_weight,
        payload=encode(
            standalone(node.config.gossip.codec), np.ascontiguousarray(model), attacker.rng
        ),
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


ATTACKS: dict[str, Attack] = {
    "sign-flip": Attack(forge=sign_flip),
    "gaussian": Attack(forge=gaussian),
    "ipm": Attack(forge=inner_product),
    "alie": Attack(strength=2.5, forge=little_is_enough),
    "dissensus": Attack(forge=dissensus),
    "mimic": Attack(forge=mimic),
    "label-flip": Attack(trains="label-flip"),
    "backdoor": Attack(forge=boosted, trains="backdoor"),
    "free-riding": Attack(forge=received, trains="idle"),
    "replay": Attack(strength=10.0, forge=old_model, traffic=replays),
    "equivocation": Attack(equivocates=True),
    "non-finite": Attack(corrupt=not_a_number),
    "wrong-shape": Attack(corrupt=wrong_shape),
    "old-age": Attack(forge=sign_flip, claims_age=True),
    "slow-drip": Attack(strength=0.9, delays=True),
    "flooding": Attack(strength=300.0, traffic=flood),
    "sybils": Attack(strength=40.0, traffic=sybils),
    "curious": Attack(reads="passively"),
    "trap": Attack(reads="with a trap"),
}
"""All attacks by their name in scenarios. An entry here is all that a new attack needs."""
