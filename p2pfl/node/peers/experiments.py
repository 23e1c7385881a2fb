"""Keeps the models of different experiments apart, and lets loaded weights win over new ones.

    the peer                                              the two nodes
    is in another experiment (`core/results/experiment`)  do not mix
    began from new weights, and has taken few steps       take the loaded ones, whose age is raised
    began from new weights, and has taken many            do not mix, and a loop that loaded stops

A member without data follows the trainers. Once none of its experiment is left, it gives its model
up for that of another. In a run by epochs it holds no model of its own, and serves any experiment.

The extension `experiment` rides on all packets, but on the updates of such a run only until both
ends agree. A swarm of tasks that load no weights sends none. A release up to 0.17 sends none
either, so each of its starts counts as an experiment that began from new weights. But where this
node begins its next fold unasked, the same script on that release continues the last one.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass, replace

import numpy as np

from p2pfl.core.exchange import GossipState
from p2pfl.core.exchange.replica import Cause
from p2pfl.core.generations import age_of, generation_of, is_behind, leading_steps, steps_of
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters.initial import trained_arrays
from p2pfl.core.results.experiment import Experiment, new_key, pack_experiment, unpack_experiment
from p2pfl.core.results.provenance import SETTLING_STEPS
from p2pfl.core.wire.capabilities import COMMON_END, Capability
from p2pfl.core.wire.messages import Body, Packet, SharedUpdates, ShareUpdates
from p2pfl.errors import WireError
from p2pfl.node.recorder import Recorder
from p2pfl.ports import Checkpoint, Clock, Learner
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

_EXTENSION = "experiment"
_NEWCOMER_AGE = 0.1
"""A model with less than this share of another's age is replaced, and not averaged."""
_RAISES_MAX = 3
"""A fast peer may outgrow the raised age before it has heard of it."""
_PASSING_S = 3.0
"""Members change to their next fold at slightly different times, which needs no warning."""


def first_experiment(
    learner: Learner, saved: Checkpoint, node: str, incarnation: int, *, is_resumed: bool
) -> Experiment:
    """Return the experiment in which a node starts."""
    if (chosen := learner.experiment) is not None:
        return replace(chosen, keys=chosen.keys or (new_key(node, incarnation),))
    if learner.task_digest and learner.has_data and not is_resumed:
        return Experiment(loaded=trained_arrays(learner.layout, saved.weights))
    return saved.provenance.node_state.experiment or Experiment()


@dataclass(slots=True)
class _Peer:
    """What one start of a peer has stated.

    Attributes:
        is_first: it is the first start of that peer which this node has met.
        experiment, age: of its model; None until it has stated them.
        is_in_run: it trains by epochs or in lockstep.
        raises: how often this node has raised its age above the peer's.
        apart_since: None while the two mix.
    """

    incarnation: int
    name: str
    is_first: bool
    experiment: Experiment | None = None
    age: int = 0
    states_none: bool = False
    has_data: bool = True
    is_in_run: bool = False
    raises: int = 0
    apart_since: float | None = None
    has_warned: bool = False


@dataclass(kw_only=True)
class Experiments:
    """The experiment of a node, and those that its peers have stated last.

    Attributes:
        own: belongs into every checkpoint.
        limit: how many peers are remembered.
        refusal: why a loop must stop, with the choice that its program has; else empty.
    """

    own: Experiment
    learner: Learner
    state: GossipState
    table: PeerTable
    recorder: Recorder
    clock: Clock
    limit: int
    refusal: str = ""

    def __post_init__(self) -> None:
        self._peers: dict[str, _Peer] = {}
        self._is_in_run = self._waits_for_members = False
        self.state.before_replacement.append(self._before_replacement)

    def on_run(self, members: int) -> None:
        """Take note of a run by epochs. Members that wait for each other stay in step."""
        self._is_in_run, self._waits_for_members = True, members > 1

    def _stated(self) -> Experiment:
        return replace(self.own, place=0) if self._waits_for_members else self.own

    # --- packets ----------------------------------------------------------------------------------

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> dict[str, bytes]:
        """Return what a packet to a member is to carry; `request` is what `body` answers."""
        own, known = self.own, self._peers.get(peer)
        is_asked = request is not None and _EXTENSION in request.extensions
        theirs = known.experiment if known else None
        if not (own.keys or own.loaded or theirs) or known is None or known.states_none:
            return {}
        if isinstance(body, ShareUpdates | SharedUpdates) and not is_asked:
            is_agreed = theirs and own.has_met(theirs) and not self._is_contested(known)
            if is_agreed or not (known.has_data and self.learner.has_data):
                return {}
        return {_EXTENSION: pack_experiment(self._stated(), self.state.age)}

    def on_packet(self, packet: Packet) -> None:
        """Read a packet, before it is decided whether its weights may be used."""
        peer = self._peers.get(packet.sender)
        if peer is None or peer.incarnation != packet.incarnation:
            peer = _Peer(packet.incarnation, printable(packet.name), is_first=peer is None)
            put_bounded(self._peers, packet.sender, peer, self.limit, self.table.kept)
        peer.states_none = not packet.capabilities & Capability.EXPERIMENTS.value
        data = packet.extensions.get(_EXTENSION)
        if data is None and peer.experiment is None and not (self.own.keys or self.own.loaded):
            return
        peer.has_data = not packet.capabilities & Capability.NO_DATA.value
        peer.is_in_run = peer.has_data and bool(packet.capabilities & COMMON_END.value)
        if peer.states_none:
            self._assume(packet, peer)
        elif data is not None:
            try:
                peer.experiment, peer.age = unpack_experiment(data)
            except WireError as error:
                self.recorder.counters.count_peer_fault(packet.sender, str(error))
                return
            self._follow(packet.sender, peer, peer.experiment)
        self._tell_if_apart(packet, peer)

    def _assume(self, packet: Packet, peer: _Peer) -> None:
        """Stand in for the statement of an earlier release; a command that only asks needs none."""
        if not (self.own.keys and self.table.is_member(packet.sender)) and not packet.own_steps:
            return
        peer.age = max(peer.age, getattr(packet.body, "age", 0) or packet.own_steps)
        # with many steps, or with those of this node, it may as well have loaded the same weights
        is_new = peer.experiment is None or peer.experiment.loaded == 0
        is_new &= not (peer.is_in_run or self._is_in_run) and peer.age <= SETTLING_STEPS
        key = new_key(packet.sender, packet.incarnation)
        # while this node ends a run, a peer that has restarted may have begun the next one
        keys = (key,) if self.own.keys and (peer.is_first or not self._is_in_run) else ()
        peer.experiment = Experiment(keys, loaded=0 if is_new and self.own.loaded else None)
        if not self._continues_last_fold(peer):
            self._follow(packet.sender, peer, peer.experiment)

    def _continues_last_fold(self, peer: _Peer) -> bool:
        return peer.states_none and peer.has_data and self.learner.is_next_fold

    def _follow(self, node: str, peer: _Peer, theirs: Experiment) -> None:
        is_host = not self.learner.has_data
        if self._stated().is_other(theirs):
            if not (is_host and peer.has_data) or self.own.has_left(theirs) or self._is_used(node):
                return
            self._give_up_model(peer)
        if (is_host and not self.state.age) or not (peer.has_data or peer.age):
            return  # it is not known yet whose model that member will hold
        self._merge(theirs)
        if not self._is_contested(peer):
            return
        if self._leads(peer):
            self._outrank(peer)
        elif self._takes_first_model_of(peer):
            self.own = replace(self.own, loaded=theirs.loaded)

    def _merge(self, theirs: Experiment) -> None:
        if self.state.robust is not None:  # a liar must not part this node from the others
            theirs = replace(theirs, left=())
        self.own = self.own.merged(theirs)

    def _before_replacement(self, age: int, cause: Cause) -> None:
        """A peer's model brings what is known of its first weights."""
        offers = [
            (abs(peer.age - age), node, peer.experiment)
            for node, peer in self._peers.items()
            if peer.experiment and peer.age and not self.differs(node)
        ]
        if cause.is_peers_model and offers:
            _, node, theirs = min(offers)
            self._merge(theirs)
            if not self._peers[node].states_none:
                self.own = replace(self.own, loaded=theirs.loaded)
            if not self.learner.has_data:
                self.own = replace(self.own, place=theirs.place)

    # --- loaded weights ---------------------------------------------------------------------------

    def _is_contested(self, peer: _Peer) -> bool:
        """Whether one of the two models began from weights that look more trained."""
        state, ours = self.state, self.own.loaded
        theirs = peer.experiment.loaded if peer.experiment else None
        if ours is None or theirs is None or ours == theirs:
            return False
        # in robust mode, nobody takes one member's word for its age; after a restore, that decides
        if state.robust is not None or not state.staleness.catch_up_ratio:
            return False
        if generation_of(state.age) != generation_of(peer.age):
            return False
        # two checkpoints of one training may differ in their counts
        return not min(ours, theirs) or steps_of(self._ages(peer)[0]) <= SETTLING_STEPS

    def _leads(self, peer: _Peer) -> bool:
        return (self.own.loaded or 0) > ((peer.experiment and peer.experiment.loaded) or 0)

    def _ages(self, peer: _Peer) -> tuple[int, int]:
        """Return the age of the model that began less trained, and that of the other."""
        return (peer.age, self.state.age) if self._leads(peer) else (self.state.age, peer.age)

    def _would_spoil(self, peer: _Peer) -> bool:
        """Whether an exchange would average the loaded weights with new ones, or replace them."""
        if not self._is_contested(peer):
            return False
        new, loaded = self._ages(peer)
        return steps_of(new) > 0 and not is_behind(new, loaded, _NEWCOMER_AGE)

    def _outrank(self, peer: _Peer) -> None:
        state, steps = self.state, steps_of(peer.age)
        if not self._would_spoil(peer):
            return
        has_few_steps = steps <= max(SETTLING_STEPS, steps_of(state.age))
        if (has_few_steps or peer.raises) and peer.raises < _RAISES_MAX:
            peer.raises += 1
            log.info("the loaded weights replace those of %s, which began from new ones", peer.name)
            state.adopt_age(age_of(generation_of(state.age), leading_steps(peer.age)))
            state.on_written()
        elif self.learner.is_loop:
            self.refusal = (
                f"your model has weights that look trained, but {peer.name} has taken {steps:,} "
                f"steps from new ones; give join resume=False and age={leading_steps(steps)} to "
                "put yours in their place, or resume=False and age=1 to take that model"
            )

    def _takes_first_model_of(self, peer: _Peer) -> bool:
        """Whether a run by epochs is about to replace this node's model with the peer's."""
        if not (peer.is_in_run and self._is_in_run):
            return False
        has_not_begun = self._waits_for_members and not self.state.age
        return has_not_begun or is_behind(self.state.age, peer.age, _NEWCOMER_AGE)

    # --- a member without data --------------------------------------------------------------------

    def _is_used(self, caller: str) -> bool:
        """Whether another trainer is here that may be in this node's experiment."""
        others = (self._peers.get(node) for node in self.table.trainers() if node != caller)
        return any(
            one is not None and one.experiment is not None and not self.own.is_other(one.experiment)
            for one in others
        )

    def _give_up_model(self, peer: _Peer) -> None:
        log.info("%s has begun another experiment, so this member gives up its model", peer.name)
        self.own = Experiment()
        self.state.replace_model(np.zeros_like(self.state.x), 0, Cause.RESTORE)

    # --- who is apart -----------------------------------------------------------------------------

    def differs(self, node: str) -> bool:
        """Whether no weights may go to a member or come from it."""
        peer, own = self._peers.get(node), self.own
        if peer is None or not (own.keys or own.loaded or peer.experiment):
            return False
        if (peer.is_in_run and not self.learner.has_data) or (
            self._is_in_run and not peer.has_data
        ):
            return False
        if self._continues_last_fold(peer):
            return True
        if peer.experiment is None:  # it answers this node's next packet with its statement
            return not peer.states_none and bool(own.left or own.loaded or own.place > 1)
        return self._stated().is_other(peer.experiment) or self._would_spoil(peer)

    def agreeing(self, peers: tuple[str, ...]) -> tuple[str, ...]:
        """Return these peers without those that differ."""
        if not (self.own.keys or self.own.loaded):
            return peers
        return tuple(peer for peer in peers if not self.differs(peer))

    def warnings(self, members: Iterable[str]) -> list[str]:
        """Return a sentence about the first of these members that has been apart for a while."""
        peers = (self._peers[one] for one in members if self.differs(one))
        return [self._sentence(one) for one in peers if one.has_warned][:1]

    def _tell_if_apart(self, packet: Packet, peer: _Peer) -> None:
        now = self.clock()
        if peer.experiment is None or not self.differs(packet.sender):
            peer.apart_since = None
        elif peer.apart_since is None:
            peer.apart_since = now
        elif now - peer.apart_since >= _PASSING_S and not peer.has_warned:
            peer.has_warned = True
            log.warning("%s", self._sentence(peer))
            self.recorder.notice("incompatible", self._sentence(peer), packet.address)

    def _sentence(self, peer: _Peer) -> str:
        own, theirs = self._stated(), peer.experiment or Experiment()
        if self._continues_last_fold(peer):
            why = (
                "this node has begun a new model, such as the next fold, where p2pfl 0.17 goes on "
                "from the last one. Upgrade it, or give join resume=False at all members"
            )
        elif own.has_left(theirs) or theirs.has_left(own):
            where = "still in an earlier" if own.has_left(theirs) else "in a later"
            why = (
                f"it is {where} experiment, such as another fold. If they are meant to be one, "
                "give all loops resume=False to begin anew, or resume=True to go on"
            )
        elif own.is_other(theirs):
            why = (
                f"it is in experiment {theirs.place} of its program, such as a fold, and this node "
                f"in experiment {own.place}. With swarm.epochs(wait_for=) the members keep in step"
            )
        else:
            loaded, new = ("this node", "that one") if self._leads(peer) else ("it", "this node")
            why = (
                f"{loaded} began from weights that look trained, while {new} has taken "
                f"{steps_of(self._ages(peer)[0]):,} steps from new ones. Load the same weights at "
                "all members, or at none"
            )
        return f"{peer.name} does not mix with us: {why}"
