"""Keeps the models of different experiments apart, and lets loaded weights win over new ones.

    the peer                                              the two nodes
    is in another experiment (`core/results/experiment`)  do not mix
    is in a run with another name                         do not mix
    is a task that holds out other rows of this table     do not mix
    has trained for long a model like the loaded one      mix as two states of one training
    began from other weights that may be trained too      do not mix, and the newer loop stops
    began from new weights, and has taken few steps       take the loaded ones, whose age is raised
    began from new weights, and has taken many            do not mix, and a loop that loaded stops

Where no model replaces another, as in robust mode, loaded and new weights exclude each other too.

A member without data follows the trainers. Once none of its experiment is left, it gives its model
up for that of another. In a run by epochs it holds no model of its own, and serves any experiment.

The extensions `experiment` and `sources` ride on all packets, but on the updates of such a run only
until both ends agree. Tasks that load no weights and know no split send none. `present` goes only
to a peer that may have loaded an export of this node's model.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

import numpy as np

from p2pfl.core.generations import age_of, generation_of, is_behind, leading_steps, steps_of
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters.initial import SAME_START, are_unrelated, beginning_of, present_mark
from p2pfl.core.results.experiment import (
    RUN,
    Experiment,
    pack_experiment,
    pack_sources,
    unpack_experiment,
)
from p2pfl.core.results.provenance import SETTLING_STEPS
from p2pfl.core.weights import Cause
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Body, Exchange, Flow, Packet, SharedUpdates, ShareUpdates
from p2pfl.errors import StateError, WireError
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.ports import Checkpoint, Clock, Learner
from p2pfl.runtime.recorder import Recorder
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

_EXTENSION, _SOURCES_EXTENSION, _PRESENT_EXTENSION = "experiment", "sources", "present"
_NEWCOMER_AGE = 0.1
"""A model with less than this share of another's age is replaced, and not averaged."""
_RAISES_MAX = 3
"""A fast peer may outgrow the raised age before it has heard of it."""
_PASSING_S = 3.0
"""Members change to their next fold at slightly different times, which needs no warning."""
_FIRST_STEPS = 100
"""A model with no more steps is a newcomer's, whatever the peer's has."""
_ROBUST_WAIT_S = 10.0
"""In robust mode, an honest peer has so long to show that the first one's word was false."""
_ONE_LOADED = "only one began from weights that look trained, and here none replaces another"
_JOIN_IT = "start the one that came later with join(resume=True)"


def first_experiment(
    learner: Learner, saved: Checkpoint, key: int, *, is_resumed: bool, tells: bool
) -> Experiment:
    """Return the experiment in which a node starts.

    Args:
        key: for one that begins with this start.
        tells: peers may learn a hash of a task's split.

    Raises:
        StateError: a task tests on rows that its checkpoint has trained on.
    """
    if (chosen := learner.experiment) is not None:
        return replace(chosen, keys=chosen.keys or (key,))
    split, last = learner.split, saved.provenance.node_state.experiment or Experiment()
    if learner.task_digest and learner.has_data and not is_resumed:
        last = Experiment(**beginning_of(learner.layout, saved.weights)._asdict())
    if split and not (last.split and steps_of(saved.age) > 1):
        last = replace(last, keys=last.keys or (key,), sources=split.sources if tells else ())
    elif split and last.split and split.tests_on_training_of(last.split):
        raise StateError(
            "the checkpoint has trained on rows that the task now holds out, as in another fold; "
            "undo that change, or give each fold its own --swarm and --state-dir"
        )
    return replace(last, split=split)


@dataclass(slots=True)
class _Peer:
    """What one start of a peer has stated.

    Attributes:
        experiment, age: of its model; None until it has stated them.
        sources: as last stated; exchanges leave them out once the two have met, to save bytes.
        is_in_run: it trains by epochs.
        raises: how often this node has raised its age above the peer's.
        is_rival: only one of the two has loaded weights, and the other had trained for long when
            they met. No later count of steps settles that.
        apart_since: None while the two mix.
    """

    incarnation: int
    name: str
    experiment: Experiment | None = None
    age: int = 0
    sources: bytes = b""
    is_command: bool = False
    reads_present: bool = False
    has_data: bool = True
    is_in_run: bool = False
    raises: int = 0
    is_rival: bool = False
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
        self._began_at = self.clock()
        self.state.weights.before_replacement.append(self._before_replacement)

    def on_run(self, members: int) -> None:
        """Take note of a run by epochs. Members that wait for each other stay in step."""
        self._is_in_run, self._waits_for_members = True, members > 1

    @property
    def can_replace(self) -> bool:
        """Whether a model that is far behind a peer's is replaced on that peer's word."""
        return self.state.robust is None and self.state.staleness.catch_up_ratio > 0

    def _is_other(self, peer: _Peer) -> bool:
        """Whether a peer is in another experiment; those that wait for each other are in step."""
        own = self.own
        if self._waits_for_members and not (self.state.age or peer.age):
            own = replace(own, place=0)
        return peer.experiment is not None and own.is_other(peer.experiment)

    def _other_sources(self, peer: _Peer) -> set[int]:
        return self.own.with_other_sources(peer.experiment) if peer.experiment else set()

    # --- packets ----------------------------------------------------------------------------------

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> dict[str, bytes]:
        """Return what a packet to a member is to carry; `request` is what `body` answers."""
        own, known = self.own, self._peers.get(peer)
        is_asked = request is not None and _EXTENSION in request.extensions
        theirs = known.experiment if known else None
        if not (own.keys or own.loaded or theirs) or known is None or known.is_command:
            return {}
        if isinstance(body, ShareUpdates | SharedUpdates) and not is_asked:
            is_agreed = theirs and own.has_met(theirs) and not self._is_contested(known)
            if is_agreed or not (known.has_data and self.learner.has_data):
                return {}
        found = {_EXTENSION: pack_experiment(own, self.state.age)}
        is_known = isinstance(body, Exchange | Flow) and theirs and own.has_met(theirs)
        if (not is_known or self.differs(peer)) and (data := pack_sources(own)):
            found[_SOURCES_EXTENSION] = data
        has_settled = steps_of(self.state.age) > SETTLING_STEPS
        if known.reads_present and has_settled and (theirs is None or self._is_disputed(known)):
            found[_PRESENT_EXTENSION] = self._present_mark().to_bytes(8)
        return found

    def on_packet(self, packet: Packet) -> None:
        """Read a packet, before it is decided whether its weights may be used."""
        peer = self._peers.get(packet.sender)
        if peer is None or peer.incarnation != packet.incarnation:
            peer = _Peer(packet.incarnation, printable(packet.name))
            put_bounded(self._peers, packet.sender, peer, self.limit, self.table.kept)
        peer.is_command = not packet.capabilities & Capability.EXPERIMENTS.value
        peer.reads_present = bool(packet.capabilities & Capability.PRESENT_MARK.value)
        data = packet.extensions.get(_EXTENSION)
        if data is None and peer.experiment is None and not (self.own.keys or self.own.loaded):
            return
        peer.has_data = not packet.capabilities & Capability.NO_DATA.value
        peer.is_in_run = peer.has_data and bool(packet.capabilities & Capability.UPDATES.value)
        if data is not None:
            unchanged = peer.sources if isinstance(packet.body, Exchange | Flow) else b""
            sources = packet.extensions.get(_SOURCES_EXTENSION, unchanged)
            try:
                peer.experiment, peer.age = unpack_experiment(data, sources)
            except WireError as error:
                self.recorder.counters.count_peer_fault(packet.sender, str(error))
                return
            peer.sources = sources
            present = int.from_bytes(packet.extensions.get(_PRESENT_EXTENSION, b"")[:8])
            self._follow(packet.sender, peer, peer.experiment, present)
        self._tell_if_apart(packet, peer)

    def _follow(self, node: str, peer: _Peer, theirs: Experiment, present: int) -> None:
        is_host = not self.learner.has_data
        if self._is_other(peer) or self._other_sources(peer):
            if not (is_host and peer.has_data) or self.own.has_left(theirs) or self._is_used(node):
                return
            self._give_up_model(peer)
        if (is_host and not self.state.age) or not (peer.has_data or peer.age):
            return  # it is not known yet whose model that member will hold
        if present and self._has_loaded_export(peer, theirs, present):
            self.own = self.own.begun_as(theirs)
        if self._has_loaded_other(peer):
            what = f"your model and that of {peer.name} began from unrelated weights"
            self.refuse(f"{what}, which may both be trained", peer.age)
            return
        if self._cannot_settle(peer):
            if self.state.age:  # or it may yet begin a run by epochs, which can
                self.refuse(f"of your model and that of {peer.name}, {_ONE_LOADED}", peer.age)
            return
        self._merge(theirs if peer.has_data or not self._is_in_run else replace(theirs, sources=()))
        if not self._is_contested(peer):
            return
        if self._leads(peer):
            self._outrank(peer)
        elif self._takes_first_model_of(peer):
            self.own = self.own.begun_as(theirs)

    def refuse(
        self, seen: str, peers_age: int = 0, differs: Callable[[str], bool] | None = None
    ) -> None:
        """Stop a loop whose model excludes a peer's, unless it has been here far longer.

        Args:
            differs: whether a member is apart for this reason, if not by `differs`.
        """
        state = self.state
        if state.robust is None:
            is_due = steps_of(state.age) <= max(2 * steps_of(peers_age), _FIRST_STEPS)
        else:  # a liar must not stop a loop that has anybody else
            is_due = not state.mixes and self.clock() - self._began_at >= _ROBUST_WAIT_S
            is_due = is_due and all(map(differs or self.differs, self.table.trainers()))
        if self.learner.is_loop and is_due:
            self.refusal = f"{seen}; {SAME_START}, and start again with join(resume=False)"

    def _merge(self, theirs: Experiment) -> None:
        if self.state.robust is not None:  # a liar must not part this node from the others
            theirs = replace(theirs, left=(), sources=())
        self.own = self.own.merged(theirs)

    def _before_replacement(self, age: int, cause: Cause) -> None:
        """A peer's model brings what is known of its first weights."""
        offers = [
            (abs(peer.age - age), node, peer.experiment)
            for node, peer in self._peers.items()
            if peer.experiment and peer.age and not self.differs(node)
        ]
        if cause.is_peers_model and offers:
            _, _, theirs = min(offers)
            self._merge(theirs)
            if self.state.robust is None:  # a liar must not choose what it began from
                self.own = self.own.begun_as(theirs)
            if not self.learner.has_data:
                self.own = replace(self.own, place=theirs.place)

    # --- loaded weights ---------------------------------------------------------------------------

    def _present_mark(self) -> int:
        return present_mark(self.learner.layout, self.state.weights.at)

    def _is_disputed(self, peer: _Peer) -> bool:
        return self._is_contested(peer) or self._has_loaded_other(peer)

    def _has_loaded_export(self, peer: _Peer, theirs: Experiment, present: int) -> bool:
        """Whether the loaded weights are a state of the peer's training, by its present mark."""
        if peer.raises or not (self.own.loaded and self.can_replace and self._is_disputed(peer)):
            return False
        # if both have loaded weights, only one of them may take the other's beginning
        if is_behind(peer.age, self.state.age, 1 if theirs.loaded else _NEWCOMER_AGE):
            return False
        return bool(own := self._present_mark()) and not are_unrelated(own, present)

    def _has_loaded_other(self, peer: _Peer) -> bool:
        """Whether the two models began from unrelated weights, and neither from new ones."""
        theirs = peer.experiment.loaded_mark if peer.experiment else 0
        if not are_unrelated(self.own.loaded_mark, theirs):
            return False
        return generation_of(self.state.age) == generation_of(peer.age)  # or a restore decides

    def _cannot_settle(self, peer: _Peer) -> bool:
        """Whether only one of the two has loaded weights, which cannot replace the other's."""
        own, theirs = self.own, peer.experiment
        if self.can_replace or self._is_in_run or theirs is None or own.has_met(theirs):
            return False
        if not (
            (own.loaded_mark and theirs.loaded == 0) or (theirs.loaded_mark and own.loaded == 0)
        ):
            return False
        return generation_of(self.state.age) == generation_of(peer.age)

    def _is_contested(self, peer: _Peer) -> bool:
        """Whether one of the two models began from weights that look more trained."""
        state, ours = self.state, self.own.loaded
        theirs = peer.experiment.loaded if peer.experiment else None
        if ours is None or theirs is None or ours == theirs:
            return False
        if not self.can_replace or generation_of(state.age) != generation_of(peer.age):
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
        return steps_of(new) > 0 and (peer.is_rival or not is_behind(new, loaded, _NEWCOMER_AGE))

    def _outrank(self, peer: _Peer) -> None:
        state, steps = self.state, steps_of(peer.age)
        if not self._would_spoil(peer):
            return
        peer.is_rival = (steps > SETTLING_STEPS and not peer.raises) or peer.raises >= _RAISES_MAX
        if not peer.is_rival:
            peer.raises += 1
            log.info("the loaded weights replace those of %s, which began from new ones", peer.name)
            state.weights.age = age_of(generation_of(state.age), leading_steps(peer.age))
            state.weights.on_written()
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
            not (self.own.is_other(one.experiment) or self._other_sources(one))
            for one in others
            if one is not None and one.experiment is not None
        )

    def _give_up_model(self, peer: _Peer) -> None:
        log.info("%s has begun another experiment, so this member gives up its model", peer.name)
        self.own = Experiment()
        self.state.weights.replace(np.zeros_like(self.state.weights.read()), 0, Cause.RESTORE)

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
        if peer.is_command and not self.table.is_member(node):  # a command may fetch any model
            return False
        if peer.experiment is None:  # it answers this node's next packet with its statement
            return bool(own.left or own.loaded or own.place > 1) or not own.may_be_named("")
        if self._is_other(peer) or self._other_sources(peer):
            return True
        return self._has_loaded_other(peer) or self._cannot_settle(peer) or self._would_spoil(peer)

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
        if not (peer.experiment and self.differs(packet.sender)):
            peer.apart_since = None
        elif peer.apart_since is None:
            peer.apart_since = now
        elif now - peer.apart_since >= _PASSING_S and not peer.has_warned:
            peer.has_warned = True
            log.warning("%s", self._sentence(peer))
            self.recorder.notice("incompatible", self._sentence(peer), packet.address)

    def _sentence(self, peer: _Peer) -> str:
        own, theirs = self.own, peer.experiment or Experiment()
        if RUN in self._other_sources(peer):
            why = "it has another run=, as in another fold; give all members of a run the same"
        elif own.has_left(theirs) or theirs.has_left(own):
            where = "still in an earlier" if own.has_left(theirs) else "in a later"
            why = (
                f"it is {where} experiment, such as another fold. If they are meant to be one, "
                "give all loops resume=False to begin anew, or resume=True to go on"
            )
        elif self._is_other(peer):
            why = (
                f"it is in experiment {theirs.place} of its program, such as a fold, and this node "
                f"in experiment {own.place}. If they are meant to be one, {_JOIN_IT}"
            )
        elif self._other_sources(peer):
            why = (
                "it holds out other rows of the same table, as in another fold; give each fold its "
                "own --swarm and --state-dir"
            )
        elif self._has_loaded_other(peer):
            why = f"both began from unrelated weights that may be trained; {SAME_START}"
        elif self._cannot_settle(peer):
            why = f"{_ONE_LOADED}; {SAME_START}"
        else:
            loaded, new = ("this node", "that one") if self._leads(peer) else ("it", "this node")
            why = (
                f"{loaded} began from weights that look trained, while {new} has taken "
                f"{steps_of(self._ages(peer)[0]):,} steps from new ones. Load the same weights at "
                "all members, or at none"
            )
        return f"{peer.name} does not mix with us: {why}"
