"""What gossip needs of the node that it runs in.

The node builds gossip's parts and so imports them. They know the node only by these interfaces.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Set
from typing import Protocol

from p2pfl.config import NodeConfig
from p2pfl.core.exchange.masses import MassTable
from p2pfl.core.exchange.mixing import MixResult
from p2pfl.core.parameters import Layout, Vector
from p2pfl.core.topology import Rule
from p2pfl.core.wire.messages import Body
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.ports import Clock, Evaluation, Learner, Signer
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.requests import Requests

SLOW = 4.0
"""A peer more than so many times slower than the median is picked proportionally less often, and
its exchanges release their slot and weight. Otherwise a few deliberately slow peers could hold all
slots, as they try in the scenario `adversary-slow-drip`."""


class PeerTrust(Protocol):
    """Says with whom models may be exchanged; see `node/peers/trust.py`."""

    signer: Signer | None

    @property
    def revocation_wait_s(self) -> float:
        """For how long no model may be transferred yet."""

    def is_blocked(self, peer: str) -> bool:
        """Return whether a peer is banned or suspended."""

    def record_fault(self, peer: str, reason: str) -> None:
        """Count a peer's fault against it."""


class FirstDraws(Protocol):
    """Keeps unrelated first weights apart; see `node/peers/first_weights.py`.

    Attributes:
        may_fetch, on_wanted: whoever fetches models sets these.
    """

    may_fetch: Callable[[str], bool]
    on_wanted: Callable[[], None]

    def differs(self, node: str) -> bool:
        """Return whether a member has other first weights, and neither has given way yet."""

    def tick(self, sources: Callable[[], Iterable[str]]) -> None:
        """Have the model fetched to which this node gives way, from one of these peers."""


class Peers(Requests, Protocol):
    """The node's requests, with all that they know of the node; see `node/peers/rpc.py`."""

    me: str
    incarnation: int
    config: NodeConfig
    layout: Layout
    state: GossipState
    learner: Learner
    recorder: Recorder

    @property
    def clock(self) -> Clock:
        """That of the node."""

    @property
    def trust(self) -> PeerTrust:
        """Of this node in its peers."""

    @property
    def first_weights(self) -> FirstDraws:
        """Those of this node and its peers."""

    def is_apart(self, peer: str) -> bool:
        """Return whether no weights may go to a member or come from it."""

    def is_of_other_training(self, peer: str) -> bool:
        """Return whether a member is apart, whatever its first weights were."""

    def shuns(self, peer: str) -> bool:
        """Return whether a member's model belongs to another experiment."""

    def exchanged(
        self,
        peer: str,
        role: str,
        mixed: MixResult,
        *,
        received: Body | None,
        sent: Body | None,
        seconds: float,
    ) -> None:
        """Record the outcome of an exchange."""


class Neighbours(Protocol):
    """Chooses partners by the topology; see `node/exchange/partners.py`.

    Attributes:
        backoff_until: the peers that have refused or failed, and when they may be picked again.
    """

    rule: Rule
    masses: MassTable
    backoff_until: dict[str, float]

    def neighbours(self) -> tuple[str, ...]:
        """Return the ids of all neighbours."""

    def unsuspected(self) -> tuple[str, ...]:
        """Return those that seem to be up, and with which the node may mix."""

    def pick(self, without: Set[str] = ...) -> str | None:
        """Return a neighbour that can be called now, if there is one."""

    def pick_for_last_exchange(self, without: Set[str]) -> str | None:
        """As `pick`, but take a `SLOW` peer if there is no other."""

    def has_one_free_by(self, time: float) -> bool:
        """Return whether some neighbour can be called at this time."""

    def are_few(self) -> bool:
        """Return whether the swarm can split without most neighbours refusing any node."""


class Scoring(Protocol):
    """Is shown each evaluation, and keeps the best model; see `results/keeper.py`."""

    def on_new_data(self) -> None:
        """Note that this node has got training data which earlier models have not seen."""

    def on_new_test_data(self) -> None:
        """Note that earlier scores were measured on other test data."""

    def present(self) -> Vector:
        """Return the weights that stand for the swarm now."""

    async def score_best(
        self, present: Evaluation, evaluate: Callable[..., Awaitable[Evaluation | None]]
    ) -> None:
        """Score the best model on the rows of an evaluation, before `on_evaluation` takes that."""

    def on_evaluation(
        self, name: str, found: Evaluation, age: int, weights: Callable[[], Vector] | None = None
    ) -> None:
        """Take an evaluation of the mean or the latest model; `weights` returns a copy to keep."""

    async def score_kept(
        self, evaluate: Callable[[Vector], Awaitable[Evaluation | None]]
    ) -> tuple[Evaluation, int, str] | None:
        """Return the evaluation, age and name of a kept model that users get instead."""
