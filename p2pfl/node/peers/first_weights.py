"""Lets loops that have drawn different first weights go on from those of one member.

The average of unrelated networks has smaller weights in every layer, and a deep one then learns
nothing. So a loop that begins from new weights states their *mark*, and nodes with unrelated marks
do not mix. One of the two gives way: it takes the other's mark, and keeps an age of 0 until it has
copied a model like any newcomer. A member without data takes the first mark that it hears of.

A model that has trained for a while, or in an earlier start, is *settled*, and does not give way.
Two such models stay apart, and the newer loop stops. Where no model replaces another, as in robust
mode, all are settled. A node without a mark mixes with all. A task, whose draw the swarm's name
seeds, states its mark only once it states an experiment.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import NamedTuple

from p2pfl.core.generations import generation_of, is_behind, steps_of
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters.initial import SAME_START, are_unrelated
from p2pfl.core.results.provenance import SETTLING_STEPS
from p2pfl.core.weights import Cause
from p2pfl.core.wire.messages import Body, Packet
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.node.peers.experiments import Experiments
from p2pfl.ports import Clock, Learner
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

_EXTENSION = "first"
_FORMAT = struct.Struct("<QQ?")
_SETTLING_S = 60.0
"""A loop with fast steps takes `SETTLING_STEPS` before it has found its peers."""
_LONGEST_S = 600.0
"""However slow its steps are, a loop loses no more training by giving way."""
_OLDER, _FAR_OLDER = 2.0, 2.5
"""Between these ratios of age, either node gives way. Each sees the other's age late, so with one
ratio both might wait for the other."""
_NEWCOMER_AGE = 0.1
"""A model with less than this share of another's age is replaced, and not averaged."""


class _Stated(NamedTuple):
    """What a node says of its model; a settled one no longer gives way."""

    mark: int
    age: int
    is_settled: bool

    def gives_way_to(self, other: _Stated) -> bool:
        """Whether this model is to be replaced by an unrelated one."""
        if self.is_settled or not other.age:
            return False
        if other.is_settled or other.age > _OLDER * self.age:
            return not other.catches_up_with(self)
        return other.mark < self.mark and self.age <= _FAR_OLDER * other.age

    def catches_up_with(self, other: _Stated) -> bool:
        """Whether this model takes the other's without giving way."""
        return self.is_settled and is_behind(self.age, other.age, _NEWCOMER_AGE)

    def is_apart_from(self, other: _Stated) -> bool:
        """Whether an exchange might average unrelated models."""
        is_replaced = self.catches_up_with(other) or other.catches_up_with(self)
        return are_unrelated(self.mark, other.mark) and not is_replaced


class FirstWeights:
    """The `Rider` that states a node's mark, and heeds those of its peers.

    Args:
        experiments: has the own mark, and so puts it into checkpoints.
        limit: how many peers are remembered.

    Attributes:
        may_fetch: returns whether nothing but its mark keeps this node from a member's model.
        on_wanted: is called when the node wants another model, or its own again.
        has_loop_ended: the program has come to the end of its loop, and has not broken it off.
    """

    def __init__(
        self,
        learner: Learner,
        experiments: Experiments,
        state: GossipState,
        table: PeerTable,
        clock: Clock,
        *,
        limit: int,
    ) -> None:
        self.may_fetch: Callable[[str], bool] = lambda peer: True
        self.on_wanted: Callable[[], None] = lambda: None
        self.has_loop_ended = False
        self._state, self._table, self._clock, self._limit = state, table, clock, limit
        self._is_used, self._can_replace = True, experiments.can_replace
        self._experiments = experiments
        self._is_resumed = state.age > 1  # with `age=1`, a program asks for the swarm's model
        self._told: dict[str, None] = {}
        self._wanted: int | None = None
        self._age_less_own_steps = 0  # of the own model, while its age is held at 0
        self._has_data = learner.has_data
        self._began_at = clock()
        self._peers: dict[str, _Stated] = {}
        state.weights.before_replacement.append(self._before_replacement)

    def end(self) -> None:
        """State nothing from now on, since a run by epochs chooses its first weights itself."""
        self._is_used = False
        self._take_mark(0)
        self._keep_own()

    def before_last_checkpoint(self) -> None:
        """Let a loop's result count as trained. One that was broken off gives way again."""
        if self.has_loop_ended and self._wanted is not None:
            log.warning(
                "the loop has ended before the other member's model arrived, so the result has "
                "none of that training; give all members the same seed"
            )
            self._keep_own()

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> dict[str, bytes]:
        """Return what a packet to a member is to carry; `request` is what `body` answers."""
        own = self._stated()
        if own is None or not (request or self._table.was_heard(peer)):
            return {}
        return {_EXTENSION: _FORMAT.pack(*own)}

    def on_packet(self, packet: Packet) -> None:
        """Read a packet, before it is decided whether its weights may be used."""
        data = packet.extensions.get(_EXTENSION, b"")
        if len(data) != _FORMAT.size or not self._is_used:
            self._peers.pop(packet.sender, None)
            return
        theirs, own = _Stated(*_FORMAT.unpack(data)), self._stated()
        put_bounded(self._peers, packet.sender, theirs, self._limit)
        if self._state.catching_up.is_fetching or self._wanted is not None:
            return
        if own is None:
            is_empty = not (self._has_data or self._state.age)
            gives_way = bool(theirs.age) and is_empty and self._can_replace
        else:
            gives_way = are_unrelated(own.mark, theirs.mark) and own.gives_way_to(theirs)
            if own.is_settled and theirs.is_settled and self.differs(packet.sender):
                self._stay_apart(packet, theirs)
        if not (gives_way and self.may_fetch(packet.sender)):
            return
        if self._has_data:
            name = printable(packet.name)
            log.info("the members' first weights differ, so this one takes the model of %s", name)
        self._wait_for(theirs.mark)

    def _stay_apart(self, packet: Packet, theirs: _Stated) -> None:
        if not (self.may_fetch(packet.sender) and (self._can_replace or self._state.age)):
            return  # before its first step, a loop may yet begin a run by epochs
        seen = (
            f"this node's model has {steps_of(self._state.age):,} steps and that of "
            f"{printable(packet.name)} {theirs.age:,}, but from unrelated first weights"
        )
        self._experiments.refuse(seen, theirs.age, self.differs)
        if not self._experiments.refusal and packet.sender not in self._told:
            put_bounded(self._told, packet.sender, None, self._limit)
            log.warning("%s, so the two do not mix; %s", seen, SAME_START)

    def differs(self, node: str) -> bool:
        """Whether no weights may go to a member or come from it, until one of the two gives way."""
        theirs = self._peers.get(node)
        if theirs is None or (own := self._stated()) is None:
            return False
        if not self._can_replace:
            return are_unrelated(own.mark, theirs.mark)
        return own.is_apart_from(theirs)

    def tick(self, sources: Callable[[], Iterable[str]]) -> None:
        """Have the wanted model fetched, or keep the own one if none of these peers has that."""
        if self._wanted is None:
            if not self._state.age:
                self._began_at = self._clock()
            return
        stated = ((self._peers.get(node), node) for node in sources())
        offers = [(one.age, node) for one, node in stated if one and one.age]
        if offers:
            age, node = max(offers)
            self._state.catching_up.on_older_model(node, age)
        else:
            self._keep_own()
            self.on_wanted()

    def _stated(self) -> _Stated | None:
        mark, age = self._wanted or self._experiments.own.mark, self._state.age
        if not (mark and self._is_used) or generation_of(age):  # a restore decides for all
            return None
        if self._has_data and not self._experiments.own.keys:
            return None
        trained_s = self._clock() - self._began_at if age else 0.0
        has_settled = trained_s > (_SETTLING_S if age > SETTLING_STEPS else _LONGEST_S)
        return _Stated(mark, age, has_settled or self._is_resumed or not self._can_replace)

    def _take_mark(self, mark: int) -> None:
        self._experiments.own = replace(self._experiments.own, mark=mark)

    def _wait_for(self, mark: int) -> None:
        state = self._state
        self._wanted, state.is_giving_way = mark, True
        self._age_less_own_steps = state.age - state.own_steps
        state.weights.age = 0
        state.weights.on_written()
        self.on_wanted()

    def _keep_own(self) -> None:
        """Stop waiting. At an age of 0, any newcomer's model would replace the own one."""
        state = self._state
        if self._wanted is not None:
            state.weights.age = state.age + self._age_less_own_steps + state.own_steps
            state.weights.on_written()
        self._wanted, state.is_giving_way = None, False

    def _before_replacement(self, age: int, cause: Cause) -> None:
        if cause is Cause.ROLLBACK:
            return
        if cause.is_peers_model and self._wanted is not None:
            self._take_mark(self._wanted)
        elif not cause.is_peers_model:
            self._take_mark(0)
            self._is_resumed = False
        elif self._stated() is not None and self._can_replace:
            # without a peer that has stated about this age, the model is from one without a mark
            stated = (one for node, one in self._peers.items() if not self.differs(node))
            near = [(abs(one.age - age), one.mark) for one in stated if age <= _OLDER * one.age]
            self._take_mark(min(near, default=(0, 0))[1])
        self._wanted, self._state.is_giving_way = None, False
