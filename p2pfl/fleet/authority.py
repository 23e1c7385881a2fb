"""Whether a running node may take an operator's decision for its swarm, and what to do if not."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from p2pfl.core.wire.capabilities import Capability
from p2pfl.errors import ConfigError, SaveError
from p2pfl.node.node import Node
from p2pfl.support.text import one_line


class Refusals(NamedTuple):
    """What a command says in each mode that shares no decisions; an empty text refuses nothing.

    Attributes:
        own_run: the node is in a run by epochs.
        peers_run: a member that trains is, or is in robust mode.
    """

    study: str
    robust: str
    own_run: str
    peers_run: str


def refusal(node: Node, texts: Refusals, *, is_study: bool) -> str:
    """Return the text that applies to this node; empty if it may decide.

    Args:
        is_study: the node's invitation is to one, which is all that a study's relay knows.
    """
    if is_study or not node.config.shares_decisions:
        return texts.study if is_study or node.config.study else texts.robust
    if node.mode.absences is None:
        return texts.own_run
    peers, modes = node.peers, Capability.UPDATES | Capability.ROBUST
    return texts.peers_run if any(peers.supports(one, modes) for one in peers.trainers()) else ""


def check_right(node: Node, verb: str, member: str = "") -> None:
    """Leave decisions to the members that seal, if there are any, even while those are off.

    Args:
        verb, member: name the decision, and the id that it is about.

    Raises:
        ConfigError: this node may not decide.
    """
    if node.sealer is not None:
        return
    record, peers = node.member_record, node.peers
    sealing = {one for one in record.present | record.away if record.known[one].can_seal}
    sealing |= {one for one in peers.trainers() if peers.supports(one, Capability.SEALS)}
    sealing.discard(member)  # or the last of them could never be retired
    if sealing:
        _, name = min((one not in record.here, record.member(one).name) for one in sealing)
        raise ConfigError(
            f"this node takes no part in sealing, so it may neither finish nor {verb}; run the "
            f"command at {one_line(name)}"
        )


async def save_decision(node: Node) -> None:
    """Write a checkpoint; a node that is too far into its shutdown for that never returns.

    So the command is not confirmed, and a node that takes this one's place gets it again.

    Raises:
        SaveError: the checkpoint is not written. The decision is in force all the same.
    """
    if node.responder.is_leaving:
        await asyncio.Event().wait()
    await node.prepare_export()
    if failure := node.checkpointer.failure:
        raise SaveError(
            f"this is in force for now, but the node cannot save it ({failure}), so a restart may "
            "undo it; free some space or mend its disk, and repeat the command"
        )
