"""The member without data (`--no-data`): which model it holds, at its start and later.

    its checkpoint          at every start but the first
    the invitation          has the model's digest and size, which is all that mixing needs
    the first node to call  if it was started before any other (`core/wire/introduction.py`)
    the sites' spec         of a table; it then knows the arrays too, and follows every new spec
    a site's word           with `swarm_scaling`, if that site uses the best spec

A model that it holds gives way only to a new spec for the same label, so a node that calls with
the wrong task costs the swarm nothing. Once its run has ended, though, it gives the model up for
the sites of another (`results/seals/hosting.py`) and starts over.
"""

from __future__ import annotations

import asyncio
import logging

from p2pfl import product_loader
from p2pfl.build.role import SpecFollower, products
from p2pfl.config import NO_TASK, DeviceConfig, PrivacyConfig, TableConfig
from p2pfl.core.wire.introduction import NO_MODEL, VALUES_MAX
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.learning.no_data import NoData, opaque_layout
from p2pfl.node.model_change import NodeView
from p2pfl.ports import Checkpoint, Learner, StoredModel

log = logging.getLogger(__name__)

_POLL_S = 0.25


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
        self._specs: SpecFollower | None = None
        self._has_warned = False
        if found is not None and (found.saved.own_steps or found.saved.learner):
            raise StateError(
                f"state directory {found.path.parent} belongs to a node that trains; give the "
                "member without data another --name or --state-dir"
            )
        digest, values = _first_model(found, invitation)
        layout = opaque_layout(digest, values)
        if found and found.about["layout"] == digest and product_loader.SPEC_FACT in found.about:
            self._specs = products.RelaySpecs(config, found)
            layout = self._specs.layout
        self._first = NoData(layout)

    def first_learner(self, _: object = None) -> Learner:
        """The learner with which the node starts."""
        return self._first

    async def next_learner(self, node: NodeView) -> Learner:
        """Wait until a spec or a caller names the model that this member should hold."""
        if specs := self._specs:
            specs.begin(node)
        else:
            node.documents.publish(product_loader.OFFER, b"", node.clock())
        while True:
            node.expect_other_layouts(bool(specs and specs.is_agreeing) or not node.age)
            await asyncio.sleep(_POLL_S)
            if node.is_vacating:
                self._specs = None
                return NoData(opaque_layout(NO_MODEL, 1))
            if specs is None and node.documents.named(product_loader.OFFER):
                # this imports the code for tables, during which the node must go on answering
                specs = self._specs = await node.executor(
                    lambda: products.RelaySpecs(self._config, None)
                )
            if specs and await specs.takes_new_spec(node):
                return NoData(specs.layout)
            if called := self._first_caller(node) or (specs and specs.rescaled(node)):
                self._specs = None
                return NoData(opaque_layout(*called))

    def convert(self, found: StoredModel, learner: Learner) -> Checkpoint | None:
        """Carry the model over to the new spec; else wait for that of a site."""
        if found.layout.is_opaque and found.layout.entries == learner.layout.entries:
            return found.saved  # only the scaling of its inputs differs
        carried = self._specs.carry_over(found) if self._specs else None
        return carried or Checkpoint(learner.initial(), None, None, 0, 0, 0)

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
