"""How a member without data (`build/without_data.py`) follows the sites' specs.

It offers the spec of its model as a site does, so that a newcomer keeps what the sites have brought
even while all of those are away.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from p2pfl.config import DeviceConfig
from p2pfl.core.parameters import Layout
from p2pfl.core.replication.documents import Document
from p2pfl.learning.data.batches import swarm_seed
from p2pfl.node.model_change import NodeView
from p2pfl.ports import Checkpoint, StoredModel
from p2pfl.products.tables.columns.table import name_key
from p2pfl.products.tables.model.carry_over import carry_over
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.spec.agreement import Offer, best_offer
from p2pfl.products.tables.spec.denials import denied_sites, told_of
from p2pfl.products.tables.spec.published import OFFER, SUMMARY, TASK_LABEL, reader_of
from p2pfl.products.tables.spec.spec_file import spec_of_model

_PATIENCE_S = 15.0
"""In this time a site has taken the spec that this member offers, unless it cannot."""


class RelaySpecs:
    """The spec of the member's model, which is that of `found` at first, and the sites' offers."""

    def __init__(self, config: DeviceConfig, found: StoredModel | None = None) -> None:
        self._config = config
        self._offers = reader_of(OFFER)
        self._spec = spec_of_model(found.about, found.path) if found else None
        self._followed: Offer | None = None
        self._changes: tuple[int, int, int] | None = None
        self._admitted: dict[str, Offer] = {}
        self._best: Offer | None = None
        self._waits_until = math.inf

    @property
    def layout(self) -> Layout:
        """Of the spec that the member holds."""
        assert self._spec is not None
        return Network(self._spec).layout

    @property
    def is_agreeing(self) -> bool:
        """Whether sites may call with the model of another spec."""
        return bool(self._admitted or (self._spec and self._config.fault_model != "byzantine"))

    def begin(self, node: NodeView) -> None:
        """At a new node, go on offering the spec of the model, and withdraw any other."""
        self._changes, self._admitted, self._waits_until = None, {}, math.inf
        before = self._followed or self._offers.read(node.documents).get(node.id)
        self._followed = None
        if self._spec is None or self._config.fault_model == "byzantine":
            node.documents.publish(OFFER, b"", node.clock())
        elif before is not None and before.spec == self._spec:
            self._offer(node, before)
        else:
            self._offer(node, Offer(spec=self._spec))

    async def takes_new_spec(self, node: NodeView) -> bool:
        """Look at the offers; return whether one has replaced the member's spec."""
        members, held = node.acquaintances(), node.documents_of_run()
        if self._changes != (latest := (node.documents.changes, len(members), len(held))):
            self._changes = latest
            self._admitted = await node.executor(self._admissible_offers, held, members, node)
            self._best = await node.executor(best_offer, self._admitted.values())
        best = self._best
        if best is None or best.spec.label.name == TASK_LABEL:
            self._waits_until = math.inf
        elif best.spec == self._spec:
            self._waits_until = math.inf
            self._offer(node, best.with_sites(self._sites()) if best.names_all else best)
        elif node.age and self._overlooks_sites(best) and node.clock() < self._waits_until:
            self._waits_until = min(self._waits_until, node.clock() + _PATIENCE_S)
        else:
            self._spec, self._followed = best.spec, best
            return True
        return False

    def rescaled(self, node: NodeView) -> tuple[str, int] | None:
        """The digest and size of the same model under the best scaling, if no member has it yet."""
        if self._best is None or self._best.spec.label.name != TASK_LABEL:
            return None
        sites = {site for site, offer in self._admitted.items() if offer.spec == self._best.spec}
        if any(map(node.has_met, sites)):
            return None
        called = (model for site, model in node.callers.items() if site in sites)
        return next((model for model in called if model[1] == node.layout.size), None)

    def carry_over(self, found: StoredModel) -> Checkpoint | None:
        """The trained model of an earlier spec under the present one, if it can be converted."""
        old = spec_of_model(found.about, found.path)
        if old is None or self._spec is None or not found.saved.age:
            return None
        network = Network(self._spec)
        initial = network.initial(np.random.default_rng(swarm_seed(self._config.swarm)))
        weights = carry_over(Network(old), found.saved.weights, network, initial)
        return None if weights is None else replace(found.saved, weights=weights)

    def _offer(self, node: NodeView, offer: Offer) -> None:
        own = offer.model_copy(update={"is_pinned": False})
        if own != self._followed:
            self._followed = own
            node.documents.publish(OFFER, own.pack(), node.clock())

    def _sites(self) -> set[str]:
        """The ids of those who have had a part in the spec of the model."""
        return set(self._followed.sites) if self._followed else set()

    def _overlooks_sites(self, offer: Offer) -> bool:
        return not offer.is_pinned and not self._sites() <= set(offer.sites)

    def _admissible_offers(
        self, documents: Sequence[Document], members: set[str], node: NodeView
    ) -> dict[str, Offer]:
        """The sites' specs that may replace this member's model, by site."""
        offers = self._offers.read(one for one in documents if one.author != node.id)
        # a site that has left a denied one out has another model, so it can tell that only here
        stated = {at: one.denials or () for at, one in offers.items()}
        denied = denied_sites(told_of(node.denials), stated)
        offers = {at: one for at, one in offers.items() if at not in denied}
        if self._spec is not None:  # other members without data only repeat what sites offer
            sites = {one.author for one in documents if one.name == SUMMARY.name and one.data}
            offers = {at: one for at, one in offers.items() if at in sites or one.is_pinned}
        if not node.age:
            return offers
        if self._config.fault_model == "byzantine":
            return {}  # any member could publish a spec, and sites pin theirs
        if self._spec is not None:
            labels = {name_key(self._spec.label.name)}
        else:
            # the model depends on a spec only if a node that has shared it offers one; that may
            # be a member of which this one has only heard, from another member without data
            shared = (s for s in offers if s in members or node.has_heard(s))
            labels = {name_key(offers[site].spec.label.name) for site in shared}
            labels.add(name_key(TASK_LABEL))
        return {
            site: one for site, one in offers.items() if name_key(one.spec.label.name) in labels
        }
