"""The member without data (`--no-data`): which model it holds, at its start and later.

    its checkpoint          at every start but the first
    the invitation          has the model's digest and size, which is all that mixing needs
    the first node to call  if it was started before any other (`core/wire/introduction.py`)
    the sites' spec         of a table; it then knows the arrays too, and follows every new spec
    a site's word           with `swarm_scaling`, if that site uses the best spec

A model that it holds gives way only to a new spec for the same label, so a node that calls with
the wrong task costs the swarm nothing. Once its run has ended, though, it gives the model up for
the sites of another (`results/hosting.py`) and starts over.

It offers the spec of that model as a site does, so that a
newcomer keeps what the sites have brought even while all of those are away.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from p2pfl.config import NO_TASK, DeviceConfig, PrivacyConfig, TableConfig
from p2pfl.core.replication.documents import Document
from p2pfl.core.wire.introduction import NO_MODEL, VALUES_MAX
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.learning.data.batches import swarm_seed
from p2pfl.learning.no_data import NoData, opaque_layout
from p2pfl.node.model_change import NodeView
from p2pfl.ports import Checkpoint, Learner, StoredModel
from p2pfl.tables.columns.table import name_key
from p2pfl.tables.model.carry_over import carry_over
from p2pfl.tables.model.network import Network
from p2pfl.tables.spec.agreement import Offer, best_offer
from p2pfl.tables.spec.published import OFFER, SUMMARY, TASK_LABEL, reader_of
from p2pfl.tables.spec.spec import VERSION, Spec
from p2pfl.tables.spec.spec_file import spec_of_model

log = logging.getLogger(__name__)

_POLL_S = 0.25
_PATIENCE_S = 15.0
"""In this time a site has taken the spec that this member offers, unless it cannot."""


def without_training(config: DeviceConfig) -> DeviceConfig:
    """Drop what only training needs, so that the sites' options can be copied to this member.

    Raises:
        ConfigError: a stop condition could never hold.
    """
    if config.stop.cycles is not None or config.stop.target_accuracy is not None:
        raise ConfigError(
            "a member without data never trains, so --cycles and --target-accuracy would never "
            "stop it; use --minutes"
        )
    unused = {
        "TASK": config.task != NO_TASK,
        "--epsilon": config.privacy.is_on,
        "--next-run": config.stop.next_run is not None,
        "--shard": config.shard is not None,
        "the options for tables": config.table != TableConfig(),
    }
    if names := [name for name, is_given in unused.items() if is_given]:
        log.warning("--no-data reads and trains nothing, and ignores %s", ", ".join(names))
    blank = {"task": NO_TASK, "privacy": PrivacyConfig(), "table": TableConfig()}
    return config.model_copy(update=blank | {"shard": None, "step_s": None})


class ModelFollower:
    """The `node.model_change.Follower` of a member without data.

    Args:
        config: of the node.
        found: its checkpoint.
        invitation: with which it joins.

    Raises:
        StateError: the directory is that of a node that trains, or holds another model.
    """

    def __init__(
        self, config: DeviceConfig, found: StoredModel | None, invitation: Invitation | None
    ) -> None:
        self._config = config
        self._offers = reader_of(OFFER)
        self._spec: Spec | None = None
        self._followed: Offer | None = None
        self._has_warned = False
        if found is not None and (found.saved.own_steps or found.saved.learner):
            raise StateError(
                f"state directory {found.path.parent} belongs to a node that trains; give the "
                "member without data another --name or --state-dir"
            )
        digest, values = _first_model(found, invitation)
        if found is not None and found.about["layout"] == digest:
            self._spec = spec_of_model(found.about, found.path)
        layout = Network(self._spec).layout if self._spec else opaque_layout(digest, values)
        self._first = NoData(layout)

    def first_learner(self, _: object = None) -> Learner:
        """The learner with which the node starts."""
        return self._first

    async def next_learner(self, node: NodeView) -> Learner:
        """Wait until a spec or a caller names the model that this member should hold."""
        store = node.documents
        changes = None
        offers: dict[str, Offer] = {}
        best = None
        follows_specs = self._spec is not None and self._config.fault_model != "byzantine"
        self._recall_offer(node)
        waits_until = math.inf
        while True:
            is_agreeing = follows_specs or bool(offers)
            node.expect_other_layouts(is_agreeing or not node.age)
            await asyncio.sleep(_POLL_S)
            if node.is_vacating:
                self._spec = self._followed = None
                return NoData(opaque_layout(NO_MODEL, 1))
            members = node.acquaintances()
            documents = node.documents_of_run()
            if changes != (latest := (store.changes, len(members), len(documents))):
                changes = latest
                offers = await node.executor(self._admissible_offers, documents, members, node)
                best = await node.executor(best_offer, offers.values())
            if best is None or best.spec.label.name == TASK_LABEL:
                waits_until = math.inf
            elif best.spec == self._spec:
                waits_until = math.inf
                self._offer(node, best.with_sites(self._sites()) if best.names_all else best)
            elif node.age and self._overlooks_sites(best) and node.clock() < waits_until:
                waits_until = min(waits_until, node.clock() + _PATIENCE_S)
            else:
                self._spec = best.spec
                self._followed = best
                return NoData(Network(best.spec).layout)
            called = self._first_caller(node) or _rescaled(node, offers, best)
            if called is not None:
                self._spec = None
                return NoData(opaque_layout(*called))

    def convert(self, found: StoredModel, learner: Learner) -> Checkpoint | None:
        """Carry the model over to the new spec; else wait for that of a site."""
        if found.layout.is_opaque and found.layout.entries == learner.layout.entries:
            return found.saved  # only the scaling of its inputs differs
        old = spec_of_model(found.about, found.path)
        if old is not None and self._spec is not None and found.saved.age:
            network = Network(self._spec)
            initial = network.initial(np.random.default_rng(swarm_seed(self._config.swarm)))
            weights = carry_over(Network(old), found.saved.weights, network, initial)
            if weights is not None:
                return replace(found.saved, weights=weights)
        return Checkpoint(learner.initial(), None, None, 0, 0, 0)

    def _recall_offer(self, node: NodeView) -> None:
        """Go on offering the spec of the model, and withdraw any other."""
        before = self._followed or self._offers.read(node.documents).get(node.id)
        self._followed = None
        if self._spec is None or self._config.fault_model == "byzantine":
            node.documents.publish(OFFER, b"", node.clock())
        elif before is not None and before.spec == self._spec:
            self._offer(node, before)
        else:
            self._offer(node, Offer(spec=self._spec))

    def _offer(self, node: NodeView, offer: Offer) -> None:
        own = offer.model_copy(update={"is_pinned": False, "reads": VERSION, "older": ()})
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

    def _first_caller(self, node: NodeView) -> tuple[str, int] | None:
        """The digest and size of a caller's model, while this member has none."""
        if node.layout.digest != NO_MODEL:
            return None
        called = next(iter(node.callers.values()), None)
        if called is None or called[1] <= VALUES_MAX:
            return called
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "a node calls with a model of %s values, more than the %s that are taken on a "
                "peer's word; start this member with --join and that node's invitation",
                f"{called[1]:,}",
                f"{VALUES_MAX:,}",
            )
        return None


def _rescaled(
    node: NodeView, offers: Mapping[str, Offer], best: Offer | None
) -> tuple[str, int] | None:
    """The digest and size of the same model under the best scaling, if no member has that yet."""
    if best is None or best.spec.label.name != TASK_LABEL:
        return None
    sites = {site for site, offer in offers.items() if offer.spec == best.spec}
    if any(map(node.has_met, sites)):
        return None
    called = (model for site, model in node.callers.items() if site in sites)
    return next((model for model in called if model[1] == node.layout.size), None)


def _first_model(found: StoredModel | None, invitation: Invitation | None) -> tuple[str, int]:
    """The digest and size of the model with which a member starts.

    Raises:
        StateError: it holds a trained model, and is invited to another.
    """
    invited = None
    if invitation is not None and invitation.layout != NO_MODEL:
        invited = invitation.layout, invitation.values
    if found is None or (invited and not found.saved.age):
        return invited or (NO_MODEL, 1)  # a node needs at least one value
    # an invitation is out of date after every new spec, which changes the size only for a table
    if invited and invited[1] != found.layout.size and found.layout.is_opaque:
        raise StateError(
            f"state directory {found.path.parent} holds another model ({found.layout.size:,} "
            f"values) than the invitation's ({invited[1]:,}); give another --state-dir, or delete "
            "that one"
        )
    return found.about["layout"], found.layout.size
