"""Answers `p2pfl restore` at a running node."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from p2pfl.core.results.listing import model_id
from p2pfl.errors import ConfigError
from p2pfl.fleet import costs
from p2pfl.fleet.authority import Refusals, check_right, refusal, save_decision
from p2pfl.fleet.live_restore import LiveRestore
from p2pfl.fleet.restore_rules import INITIAL
from p2pfl.fleet.restoring import Restoring
from p2pfl.node.members.reach import wait_for_peers

if TYPE_CHECKING:
    from p2pfl.node.node import Node

_POLL_S = 0.25


async def restore(node: Node, choice: str, *, is_study: bool) -> dict[str, Any]:
    """Continue the swarm from a model of this name or id, or begin anew from the `INITIAL` one.

    Raises:
        ConfigError: there is no such model, or the node may not restore it; nothing has changed.
    """
    _check_mode(node, is_anew=choice.lower() == INITIAL, is_study=is_study)
    check_right(node, "restore")
    # a spec without a denied site comes first; the node that has it gets this request again
    while node.expects_new_model and node.expects_new_model():  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)
    node.is_restoring = True
    try:
        return await _restore(node, choice)
    finally:
        node.is_restoring = False


async def _restore(node: Node, choice: str) -> dict[str, Any]:
    assert isinstance(node.restoring, Restoring)
    await node.prepare_export()  # so that every name means what `p2pfl models` shows for it
    live = LiveRestore(node, node.restoring, node.convert)
    chosen, replaced = await live.restore(choice)
    await save_decision(node)
    return {
        "replaced": model_id(replaced),
        "provenances": [chosen, replaced],
        "doubts": costs.of_beginning(node) if choice.lower() == INITIAL else [],
        **await wait_for_peers(live.reach),
    }


def foresee(node: Node, *, is_study: bool) -> list[str]:
    """Say what it would cost to begin anew, or raise `ConfigError` if this node may not."""
    _check_mode(node, is_anew=True, is_study=is_study)
    check_right(node, "restore")
    return costs.of_beginning(node) if node.learner.has_data and not node.learner.is_loop else []


def _check_mode(node: Node, *, is_anew: bool, is_study: bool) -> None:
    """Refuse in the modes in which a retirement is refused, and after the end of a run."""

    def fix(to_restore: str) -> str:
        return "give every node a new state directory" if is_anew else to_restore

    at_rest = "stop this one, restore, and start it again"
    in_run = (
        "members of this swarm run by epochs or in robust mode, where no running "
        f"node replaces the model; {fix(at_rest)}"
    )
    texts = Refusals(
        study="no running site of a study replaces the model of all; "
        + ("write a new study" if is_anew else at_rest),
        robust="in robust mode no node takes a single peer's model; "
        + fix("stop them all, and restore on each"),
        own_run=in_run,
        peers_run=in_run,
    )
    if text := refusal(node, texts, is_study=is_study):
        raise ConfigError(text)
    if node.current_run is not None and node.current_run.has_ended():
        raise ConfigError(
            "this run has ended, so no site takes another model; start every site with --next-run, "
            "and repeat the command"
        )
