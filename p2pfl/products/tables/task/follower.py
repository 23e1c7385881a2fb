"""Takes part in the agreement on a spec (`agreement.py`) from beside a running node."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from typing import Protocol

from p2pfl.core.replication.documents import Document
from p2pfl.errors import ConfigError
from p2pfl.node.model_change import NodeView
from p2pfl.ports import Checkpoint, Learner, StoredModel
from p2pfl.products.tables.columns.table import name_key
from p2pfl.products.tables.spec.agreement import UNKNOWN_SITE, Offer, conflict, decide, misfit
from p2pfl.products.tables.spec.denials import Told, denied_sites, told_of
from p2pfl.products.tables.spec.outline import keeps_to, outlined_spec
from p2pfl.products.tables.spec.published import OFFER, SUMMARY, reader_of
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.products.tables.task.earlier_ids import EarlierIds

log = logging.getLogger(__name__)

_POLL_S = 0.25
_QUIET_S = 1.5
_WAIT_MAX_S = 10.0
"""A decision waits until no summary has come for a while, so that sites that start together need
only one new spec."""
_YOUNG_AGE = 2000
"""Local steps of about ten seconds; a younger model may be given up for a peer's spec."""


class Participant(Protocol):
    """Data and a model that depend on a spec."""

    @property
    def summary(self) -> Summary:
        """Of the data as they are now."""
        ...

    def learner(self, spec: Spec) -> Learner:
        """Build the learner for a spec; may block.

        Raises:
            ConfigError: the data do not fit it.
        """
        ...

    def convert(self, found: StoredModel, learner: Learner) -> Checkpoint | None:
        """See `node.model_change.Follower`."""
        ...

    def on_summaries(self, summaries: Sequence[Summary]) -> None:
        """Take note of the sites that train with this one, itself included."""
        ...


class SpecFollower:
    """Publishes a site's summary and spec, and names the learner for each new spec.

    Args:
        participant: the site's data and model.
        spec: with which its first node starts.
        is_pinned: it never takes another.
        is_resumed: it comes from a checkpoint, so other sites may have had a part in it.
        shares: whether the summary's figures are published.
        outline: of a study; specs and summaries with another label or other columns are ignored.
    """

    def __init__(
        self,
        participant: Participant,
        spec: Spec,
        *,
        is_pinned: bool = False,
        is_resumed: bool = False,
        shares: bool = True,
        outline: Spec | None = None,
    ) -> None:
        self._outline = outline
        self.spec = spec if outline is None else outlined_spec(outline, spec)
        self._participant = participant
        self._is_pinned = is_pinned
        self._is_resumed = is_resumed
        self._shares = shares
        self._summaries = reader_of(SUMMARY)
        self._offers = reader_of(OFFER)
        self._published: Summary | None = None
        self._named: set[str] = set()
        self._noted: tuple[NodeView, int] | None = None
        self._earlier_ids: EarlierIds | None = None
        self._warned: set[str] = set()
        self._denials: Told = ()

    async def next_learner(self, node: NodeView) -> Learner:
        """Watch the node's documents until they call for another spec."""
        node.expect_other_layouts(not self._is_pinned)
        self._earlier_ids = self._earlier_ids or EarlierIds(node)
        self._publish_offer(node, self._first_offer(node))
        self._published = None
        decided: list[bytes] = []
        heeded: Told = ()
        node.expect_new_model(lambda: self._denials_at(node) != heeded)
        while True:
            documents = await self._settled(node, decided)
            decided, self._denials = _contents(documents), self._denials_at(node)
            learner = None
            try:
                offer = await node.executor(self._decide, node.id, documents, node.age)
                if offer.spec != self.spec:
                    learner = await node.executor(self._participant.learner, offer.spec)
                self._publish_offer(node, offer)
            except ConfigError as error:
                self._warn(f"this site keeps its spec, and cannot take the swarm's: {error}")
                learner = None
            if learner is not None:
                self.spec = offer.spec
                self._is_resumed = True
                return learner
            heeded = self._denials

    def convert(self, found: StoredModel, learner: Learner) -> Checkpoint | None:
        """See `node.model_change.Follower`."""
        return self._participant.convert(found, learner)

    def _denials_at(self, node: NodeView) -> Told:
        """A study keeps the sites that all have approved."""
        return () if self._is_pinned or self._outline is not None else told_of(node.denials)

    def _first_offer(self, node: NodeView) -> Offer:
        if self._is_pinned:
            return Offer(spec=self.spec, is_pinned=True)
        before = self._offers.read(node.documents).get(node.id)
        if before is not None and before.sites and self._is_resumed:
            # a restored model may have an earlier spec, with a denied site in it
            without = before.without if before.spec == self.spec else ()
            return before.model_copy(update={"spec": self.spec, "without": without})
        sites = (node.id, UNKNOWN_SITE) if self._is_resumed else (node.id,)
        return Offer(spec=self.spec, sites=sites, names_all=True)

    async def _settled(self, node: NodeView, decided: list[bytes]) -> list[Document]:
        """Wait until the documents differ from those last decided on, and summaries have rested."""
        store = node.documents
        while True:
            await self._note_names(node)
            self._publish_summary(node)
            if _contents(node.documents_of_run()) != decided:
                break
            if self._denials_at(node) != self._denials:
                break
            await asyncio.sleep(_POLL_S)
        began = changed_at = node.clock()
        summaries = store.named(SUMMARY)
        while node.clock() < min(changed_at + _QUIET_S, began + _WAIT_MAX_S):
            await asyncio.sleep(_POLL_S)
            await self._note_names(node)
            self._publish_summary(node)
            if store.named(SUMMARY) != summaries:
                summaries = store.named(SUMMARY)
                changed_at = node.clock()
        return node.documents_of_run()

    def _publish_offer(self, node: NodeView, offer: Offer) -> None:
        if node.is_copied:  # the other device's summary is hidden behind this one
            offer = offer.with_sites({UNKNOWN_SITE})
        own = offer.model_copy(update={"denials": self._denials_at(node)})
        node.documents.publish(OFFER, own.pack(), node.clock())

    async def _note_names(self, node: NodeView) -> None:
        """Note which of the columns that are left out here the other sites have named."""
        left_out = set(map(name_key, self._participant.summary.left_out))
        if left_out <= self._named or self._noted == (node, node.documents.changes):
            return
        self._noted = node, node.documents.changes
        others = [one for one in node.documents if one.author != node.id]
        named = left_out & await node.executor(self._columns_in, others)
        if not named <= self._named:
            self._named |= named
            self._published = None

    def _columns_in(self, documents: Sequence[Document]) -> set[str]:
        specs = (offer.spec for offer in self._offers.read(documents).values())
        described: list[Summary | Spec] = [*self._summaries.read(documents).values(), *specs]
        return {key for one in described for key in one.features}

    def _publish_summary(self, node: NodeView) -> None:
        summary = self._participant.summary
        if self._earlier_ids is not None:
            self._earlier_ids.retire(node, summary)
        if summary is self._published:
            return
        self._published = summary
        store = node.documents
        if self._is_pinned and not self._shares:
            store.publish(SUMMARY, b"", node.clock())
            return
        try:
            store.publish(SUMMARY, self._shared(summary).pack(), node.clock())
        except ConfigError as error:
            self._warn(f"{error}; only its names are, so --ignore some columns")
            self._shares = False
            store.publish(SUMMARY, self._shared(summary).pack(), node.clock())

    def _shared(self, summary: Summary) -> Summary:
        return (summary if self._shares else summary.withheld()).naming_only(self._named)

    def _decide(self, me: str, documents: Sequence[Document], age: int) -> Offer:
        own = self._shared(self._participant.summary)
        summaries = self._summaries.read(documents) | {me: own}
        offers = self._offers.read(documents)
        if (outline := self._outline) is not None:
            for node in [at for at, one in summaries.items() if not keeps_to(outline, one)]:
                name = summaries.pop(node).site[:64]
                self._warn(f"site '{name}' ({node[:8]}) has not the study's columns and classes")
            offers = {at: one for at, one in offers.items() if keeps_to(outline, one.spec)}
        denied = self._denied(me, offers)
        summaries = {at: one for at, one in summaries.items() if at not in denied}
        offers = {at: one for at, one in offers.items() if at not in denied}
        fellows = []
        for node, site in summaries.items():
            if why := conflict(own, site, summaries.values()):
                self._warn(f"site '{site.site[:64]}' ({node[:8]}) trains apart: {why}")
            else:
                fellows.append(site)
        self._participant.on_summaries(fellows)
        own = summaries[me] = self._shared(self._participant.summary)  # it may have a column more
        if self._is_pinned:
            return Offer(spec=self.spec, is_pinned=True)
        self._warn_of_pins(own, offers)
        is_unscaled = all(site.is_withheld for site in fellows) and len(fellows) > 1
        if is_unscaled and not any(one.is_pinned for one in offers.values()):
            self._warn(
                "no site so far shares statistics, so the columns are not scaled and the model "
                "may be worse than a site's own; one site needs --share-stats, or all need ranges "
                "from a study or --spec"
            )
        if age > _YOUNG_AGE:
            offers = self._with_same_layers(
                {at: one for at, one in offers.items() if not misfit(own, one.spec)}
            )
        offer = decide(me, summaries, offers.values(), denied)
        if outline is None:
            return offer
        return offer.model_copy(update={"spec": outlined_spec(outline, offer.spec)})

    def _denied(self, me: str, offers: Mapping[str, Offer]) -> set[str]:
        """The sites to leave out."""
        if self._outline is not None:
            return set()
        denied = denied_sites(self._denials, {at: one.denials or () for at, one in offers.items()})
        return denied - {me}

    def _with_same_layers(self, offers: Mapping[str, Offer]) -> dict[str, Offer]:
        """The offers to which a trained model can be carried over."""
        kept = {node: one for node, one in offers.items() if one.spec.hidden == self.spec.hidden}
        for node in offers.keys() - kept.keys():
            self._warn(
                f"node {node[:8]} trains apart: its model has other layers, as with --epsilon, so "
                "this one would start anew; to join it, give --spec from "
                "`p2pfl spec TABLE --private`"
            )
        return kept

    def _warn_of_pins(self, own: Summary, offers: Mapping[str, Offer]) -> None:
        for node, offer in offers.items():
            if offer.is_pinned and (why := misfit(own, offer.spec)):
                self._warn(f"the spec that node {node[:8]} has pinned does not fit here: {why}")

    def _warn(self, sentence: str) -> None:
        if sentence not in self._warned and len(self._warned) < 256:
            self._warned.add(sentence)
            log.warning("%s", sentence)


def _contents(documents: Sequence[Document]) -> list[bytes]:
    return [one.data for one in documents if one.name in (SUMMARY.name, OFFER.name)]
