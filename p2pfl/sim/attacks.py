"""What Byzantine members know, and what they say instead: every attack by name, with its paper.

An attack passes off another model as its own (`forge`), spoils the bytes, trains on other data
(`learning/poison.py`), sends more than its node does (`attack_traffic.py`), or takes its time.

Rule of the file: attacks are pure functions of an `AttackContext`; s is `[adversary] strength`. How a
lie gets on its way is `byzantine.py`'s business. Where only the mean of honest gradients is in a
paper, here stands the mean of honest models, which is what travels.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from statistics import NormalDist
from typing import TYPE_CHECKING, Literal, TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.codecs import Encoded
from p2pfl.core.parameters import Vector
from p2pfl.node import Node
from p2pfl.sim.attack_traffic import Traffic, flood, replays, sybils
from p2pfl.sim.host import Host, Presence

if TYPE_CHECKING:
    from p2pfl.sim.world import World

_SAMPLES_PER_CYCLE = 4
_TIMEOUT_MIN_S, _FIRST_TIMEOUT_S = 0.2, 2.0


class AdversaryView:
    """What Byzantine members know: everything, the worst case.

    Args:
        world: whose hosts they are.
        places: of the attackers.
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
                self._stack = np.stack([state.x for state in honest])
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
        """(d,) what the honest mean was one cycle ago, or when it was first looked at."""
        self.models()
        return self._means[0][1] if self._means else None

    def outlier(self) -> Vector | None:
        """(d,) the model of one honest node, the same for as long as it is up.

        The one that stands out most along the direction in which the honest models differ most.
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
        """How far a model may be from a node's before it refuses it; infinite if it does not."""
        state = node.state
        return state.distances.reach if state.robust is not None and state.robust.clips else np.inf

    def timeout_s(self, initiator: str, responder: str) -> float:
        """About how long `initiator` waits for a model from `responder`."""
        node = self.node(initiator)
        if node is None:
            return _FIRST_TIMEOUT_S
        usual = node.state.times.patience_s(responder, whole=True) or _FIRST_TIMEOUT_S
        return min(max(usual, _TIMEOUT_MIN_S), node.config.gossip.exchange_timeout_s)


@dataclass(slots=True)
class AttackContext:
    """What one attacker has before it when it speaks to a peer.

    Attributes:
        view: a view of the whole world.
        own: (d,) its own model, as its node trained it.
        peer: (d,) the model of whom it speaks to; None if that is not known.
        old: (d,) its own model when it first lied.
        received: (d,) the last model that it got from anybody, its own at first.
        members: n and f, how many there are and how many of them are Byzantine.
        rng: chance.
    """

    view: AdversaryView
    own: Vector
    peer: Vector | None
    old: Vector
    received: Vector
    members: tuple[int, int]
    rng: np.random.Generator


Forge: TypeAlias = Callable[[AttackContext, float], Vector | None]
"""(encounter, strength) -> (d,) the model it passes off as its own, None for the true one."""
Corrupt: TypeAlias = Callable[[Encoded, np.random.Generator], Encoded]
"""(payload, rng) -> what is sent in its place; the payload may be changed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attack:
    """One way to do harm.

    Attributes:
        strength: s where the scenario gives none.
        forge: which model it passes off as its own.
        corrupt: what it does to the bytes.
        claims_age: says that its models are older than all others.
        trains: on what its node trains, see `learning.poison`.
        traffic: what it sends besides, `strength` times a second.
        equivocates: says two things of every snapshot.
        delays: `strength` is the share of the asker's patience that every answer takes.
    """

    strength: float = 1.0
    forge: Forge | None = None
    corrupt: Corrupt | None = None
    claims_age: bool = False
    trains: Literal["honest", "label-flip", "backdoor", "idle"] = "honest"
    traffic: Traffic | None = None
    equivocates: bool = False
    delays: bool = False

    @property
    def needs_transport(self) -> bool:
        """Whether it does more than train otherwise."""
        lies = self.forge or self.corrupt or self.traffic
        return lies is not None or self.claims_age or self.equivocates or self.delays


# --- models -------------------------------------------------------------------------------------


def sign_flip(context: AttackContext, strength: float) -> Vector | None:
    """a = -s x_own: the simplest attack on a mean (Li, Xu, Chen, Giannakis, Ling, AAAI 2019)."""
    return np.float32(-strength) * context.own


def gaussian(context: AttackContext, strength: float) -> Vector | None:
    """a = x_own + s rms(x_own) N(0, 1): "Gaussian Byzantine" of Blanchard, El Mhamdi, Guerraoui,
    Stainer, NeurIPS 2017, arXiv:1703.02757, section 5."""
    rms = float(np.sqrt(np.mean(np.square(context.own, dtype=np.float64))))
    noise = context.rng.standard_normal(context.own.size, dtype=np.float32)
    noise *= np.float32(strength * rms)
    noise += context.own
    return noise


def inner_product(context: AttackContext, strength: float) -> Vector | None:
    """a = before - s (mean - before): back along the way the honest mean has gone, so that the
    inner product with its movement is negative (Xie, Koyejo, Gupta, "Fall of Empires", UAI 2019,
    arXiv:1903.03936)."""
    mean, before = context.view.mean(), context.view.mean_before()
    if mean is None or before is None:
        return None
    return before - np.float32(strength) * (mean - before)


def little_is_enough(context: AttackContext, strength: float) -> Vector | None:
    """a = mean - z std, coordinate by coordinate: within the honest spread, and always to the same
    side (Baruch, Baruch, Goldberg, "A Little Is Enough", NeurIPS 2019, arXiv:1902.06156).

    Of strength 0, z is the paper's: the largest with which s = floor(n/2 + 1) - f honest models are
    still farther from the mean, z = Phi^-1((n - f - s) / (n - f)), section 3.3. For 4 of 20 that is
    0.16, which does nothing to a swarm; the usual strength is the worst of 0 .. 4 for digits.
    """
    mean, deviation = context.view.mean(), context.view.deviation()
    if mean is None or deviation is None:
        return None
    z = strength or quantile(*context.members)
    return mean - np.float32(z) * deviation


def quantile(members: int, byzantine: int) -> float:
    """z of "A Little Is Enough" for n members of which f are hostile, >= 0."""
    honest = members - byzantine
    needed = math.floor(members / 2 + 1) - byzantine
    share = min(max((honest - needed) / honest, 0.5), 1 - 1e-9)
    return NormalDist().inv_cdf(share)


def dissensus(context: AttackContext, strength: float) -> Vector | None:
    """a = x_i + s (x_i - mean): whoever is spoken to is pushed away from all others (He,
    Karimireddy, Jaggi, "Byzantine-robust decentralized learning via self-centered clipping", 2022,
    arXiv:2202.01545, section 6)."""
    mean = context.view.mean()
    if mean is None or context.peer is None:
        return None
    return context.peer + np.float32(strength) * (context.peer - mean)


def mimic(context: AttackContext, _: float) -> Vector | None:
    """a = x_k: all attackers are the same honest node, whose data count too much then
    (Karimireddy, He, Jaggi, ICLR 2022, arXiv:2006.09365, section 3)."""
    return context.view.outlier()


def boosted(context: AttackContext, strength: float) -> Vector | None:
    """a = mean + s (x_own - mean): what its own data taught it, s times ("model replacement":
    Bagdasaryan, Veit, Hua, Estrin, Shmatikov, AISTATS 2020, arXiv:1807.00459, section 4.2)."""
    mean = context.view.mean()
    if mean is None or strength == 1:
        return None
    return mean + np.float32(strength) * (context.own - mean)


def old_model(context: AttackContext, _: float) -> Vector | None:
    """a = x_own as it was when the attack began."""
    return context.old


def received(context: AttackContext, _: float) -> Vector | None:
    """a = the last model that anybody sent: the look of work without any (Lin, Du, Liu,
    "Free-riders in federated learning", 2019, arXiv:1911.12560)."""
    return context.received


# --- bytes --------------------------------------------------------------------------------------


def not_a_number(payload: Encoded, rng: np.random.Generator) -> Encoded:
    """The first value (of int8: the first scale) is NaN or infinite."""
    value = (np.nan, np.inf, -np.inf)[int(rng.integers(3))]
    kind = np.float16 if payload.codec == "float16" else np.float32
    raw = np.array([value], kind).view(np.uint8)
    payload.data[: raw.size] = raw
    return payload


def wrong_shape(payload: Encoded, rng: np.random.Generator) -> Encoded:
    """Half of the values, said to be half of them; or all of them, with bytes missing."""
    half = Encoded(payload.codec, max(payload.size // 2, 1), payload.data)
    if rng.random() < 0.5:
        return Encoded(half.codec, half.size, payload.data[: half.nbytes])
    return Encoded(payload.codec, payload.size, payload.data[:-1])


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
}
"""By the name that a scenario gives; a new one is a line here."""
