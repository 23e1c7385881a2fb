"""Answers `p2pfl retire` in a running node, and finds the members that `--deny` names."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.core.membership.naming import find_member
from p2pfl.core.results.provenance import UNKNOWN
from p2pfl.core.wire.capabilities import Capability
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.keys import kind_of, parse_node
from p2pfl.lan.storage.kept_models import list_models
from p2pfl.support.text import nfc, one_line

if TYPE_CHECKING:
    from p2pfl.node.node import Node

log = logging.getLogger(__name__)


async def retire(node: Node, word: str, *, is_study: bool) -> dict[str, Any]:
    """Retire the member with this name or id, save that, and describe what follows.

    Raises:
        ConfigError: there is no such member, or it may not be retired.
    """
    if is_study or node.config.study:
        raise ConfigError(
            "all sites of a study have approved who takes part, so none can retire another; end "
            "the run with `p2pfl finish`, and write a new study"
        )
    if node.config.fault_model == "byzantine":
        raise ConfigError(
            "in robust mode no node takes another's word about a member; restart each node with "
            "--deny and that member's id"
        )
    absences = node.keeper.absences_in_gossip() if node.keeper else None
    if absences is None:
        raise ConfigError(
            "only gossip retires members; a run by epochs or a lockstep has its own wait for an "
            "absent one, which wait_minutes sets"
        )
    peers = node.peers
    sealing = [peers.peer(n).name for n in peers.trainers() if peers.supports(n, Capability.SEALS)]
    if node.sealer is None and sealing:
        raise ConfigError(
            "this node takes no part in sealing, so it may neither finish nor retire; run the "
            f"command at {one_line(min(sealing))}"
        )
    retired = await absences.retiring.retire(word)
    await node.prepare_export()
    return {
        "node": retired.node,
        "name": retired.name,
        "fading_classes": absences.only_of(retired.node),
        "run_members": node.sealer.sealing.members if node.sealer else 0,
        **absences.retiring.reach(),
    }


def denied_ids(words: Sequence[str], state_dir: Path) -> tuple[str, ...]:
    """Return the ids for `--deny`; names and short ids are looked up in the node's checkpoint.

    Raises:
        ConfigError: a word is no id, and does not fit exactly one member.
    """
    return tuple(_denied_id(word, state_dir) for word in words)


def _denied_id(word: str, state_dir: Path) -> str:
    try:
        return parse_node(word)
    except ConfigError as error:
        if kind_of(word) is not None:  # a secret, which no message may repeat
            raise
        try:
            return find_member(word, _saved_names(state_dir, word))
        except ConfigError as unknown:
            raise ConfigError(f"--deny: {unknown}, and {error}") from None


def _saved_names(state_dir: Path, word: str) -> dict[str, str]:
    """Return the names by id; a name that was denied does not pass to the device's successor."""
    latest = list_models(state_dir).latest if state_dir.is_dir() else None
    saved = latest.provenance if latest else UNKNOWN
    names = {one.node: one.name for one in saved.node_state.retirements}
    names |= {**saved.contributors, **saved.trained_by}
    names |= {one.node: one.name for one in saved.node_state.members}
    namesakes = {node for node, name in names.items() if nfc(name) == nfc(word)}
    if (
        len(namesakes) > 1
        and len(excluded := namesakes.intersection(saved.node_state.excluded)) == 1
    ):
        (node,) = excluded
        log.warning(
            "--deny %s is taken as node %s, which was denied or retired before; to deny another "
            "of that name, give its id",
            one_line(word),
            node[:8],
        )
        return {node: names[node]}
    return names
