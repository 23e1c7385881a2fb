"""Agrees on one model as the swarm's `best`, and copies it to every member as a seal's model is.

A member offers its own best snapshot once its mean has fallen behind that on its test rows,
so a swarm that still learns sends nothing. All take the offer, restate it, and compare the model
with their means (`results/swarm_best.py`). A further offer is made only when that one has lost, and
when gossip has paid for its bytes. Where several meet, the one that most members serve stays.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING

from p2pfl.core.generations import generation_of
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.results.seal import short_id
from p2pfl.ports import Checkpoint
from p2pfl.results.choice import Verdict, is_clearly_better
from p2pfl.results.credit import Credit
from p2pfl.results.keeper import Keeper
from p2pfl.results.seals.copies import Copies
from p2pfl.results.seals.rules.pace import COST_SHARE, ROUND_BYTES
from p2pfl.results.seals.rules.roster import can_seal
from p2pfl.results.seals.rules.sealing import Sealing
from p2pfl.results.seals.rules.statement import Offer
from p2pfl.results.swarm_best import SwarmBest
from p2pfl.results.trainers import key_of, pack_keys, unpack_keys

if TYPE_CHECKING:
    from p2pfl.node.components import Components

_MEMBERS_MAX = 4
"""A member expects at most so many to confirm its lead, which is then one standard error."""


class Offers:
    """Call `follow` whenever the members' statements have been read."""

    def __init__(
        self, node: Components, keeper: Keeper, sealing: Sealing, copies: Copies, credit: Credit
    ) -> None:
        assert keeper.swarm_best is not None
        self._best: SwarmBest = keeper.swarm_best
        self._node, self._kept, self._results = node, keeper.best, keeper.results
        self._sealing, self._copies, self._credit = sealing, copies, credit
        self._offered_at = self._bytes_due = -math.inf
        self._offer: Offer | None = None
        self._best.can_compare = self._do_all_take_part
        sealing.state(takes_offers=True)
        if (served := self._kept.served) is not None:  # from before a restart
            self._state_offer(served, served.age)
            self._best.hold(served, is_served=True)

    async def follow(self) -> None:
        """Take the offer that stands, decide what is served, and make an offer if one is due."""
        sealing, best = self._sealing, self._best
        self._offer = offer = self._standing()
        # only holders restate it, so an offer ends if its maker leaves before anybody has a copy
        restated = offer if offer and self._copies.get(offer.model) is not None else None
        if restated != sealing.ledger.own.offer:
            sealing.state(offer=restated)
        held = best.model.provenance.digest if best.model else ""
        if held != (offer.model.hex() if offer else ""):
            best.hold(self._model_of(offer) if offer else None)
        best.decide()
        candidate = self._kept.provenance
        if candidate is None or best.verdict is Verdict.AHEAD:
            return
        is_offered = candidate.at == self._offered_at or (held and candidate.digest == held)
        if is_offered and best.verdict is Verdict.BEHIND:  # it leans to this member's data
            self._kept.give_up()
        is_free = offer is None or best.verdict in (Verdict.BEHIND, Verdict.OUTDATED)
        if is_free and not is_offered and self._is_due(candidate):
            self._offered_at = candidate.at
            if (model := await self._kept.load()) is not None:
                self._state_offer(model, self._node.state.age)

    def sources(self) -> dict[bytes, list[str]]:
        """Return the digest of the standing offer's model, with the members that may have it."""
        ledger = self._sealing.ledger
        if (offer := self._offer) is None:
            return {}
        stating = (node for node, one in ledger.present().items() if one.offer == offer)
        return {offer.model: [node for node in stating if node != ledger.me]}

    def _standing(self) -> Offer | None:
        ledger = self._sealing.ledger
        offers = [
            one.offer
            for one in ledger.present().values()
            if one.offer and one.layout == ledger.own.layout and self._is_current(one.offer.age)
        ]
        if len({*offers}) < 2:
            return next(iter(offers), None)
        stated = [self._best.own(), *map(self._best.stated_by, self._node.member_record.present)]
        servers = Counter(one.model for one in stated if one and one.is_served)
        return max(offers, key=lambda one: (servers[short_id(one.model)], one.made_at, one.model))

    def _is_current(self, age: int) -> bool:
        return generation_of(age) == generation_of(self._node.state.age)

    def _do_all_take_part(self) -> bool:
        """A statement may still be on its way; a node of 0.19, or a private one, takes no offer."""
        node, statements = self._node, self._sealing.ledger.statements
        return all(
            can_seal(peer, node.peers) and (peer not in statements or statements[peer].takes_offers)
            for peer in node.member_record.present
        )

    def _is_due(self, candidate: Provenance) -> bool:
        best, found = self._best, self._kept.evaluation
        members = min(1 + len(self._node.member_record.present), _MEMBERS_MAX)
        is_paid = members == 1 or self._sealing.situation.traffic_bytes >= self._bytes_due
        may_offer = is_paid and best.tells and self._is_current(candidate.age)
        if not (may_offer and found and best.present):
            return False
        return is_clearly_better(found, best.present, members) and self._do_all_take_part()

    def _state_offer(self, model: Checkpoint, made_at: int) -> None:
        of_model = model.provenance
        trainers = (
            of_model.trained_by if of_model.digest else {*of_model.contributors, self._node.id}
        )
        digest, keys = self._copies.add(model.weights), pack_keys(map(key_of, trainers))
        self._offer = Offer(digest, of_model.age, made_at, keys)
        self._sealing.state(offer=self._offer)

    def _model_of(self, offer: Offer) -> Checkpoint | None:
        """Return its model if that has arrived, and charge its bytes."""
        if (weights := self._copies.get(offer.model)) is None:
            return None
        cost_bytes = weights.nbytes + ROUND_BYTES
        self._bytes_due = self._sealing.situation.traffic_bytes + cost_bytes / COST_SHARE
        known = {node: one.name for node, one in self._sealing.ledger.statements.items()}
        trainers = self._credit.named(unpack_keys(offer.trainers), known)
        provenance = Provenance(
            0.0,
            offer.age,
            trainers if len(trainers) > 1 else {},
            clock_at=self._node.today(),
            run=self._node.member_record.run,
            trained_by=trainers,
            digest=offer.model.hex(),
        )
        return self._results.model(weights, provenance)
