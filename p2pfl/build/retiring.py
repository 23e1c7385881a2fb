"""Answers `p2pfl retire`, `deny` and `allow` at a running node; finds whom `--deny` names."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.build import costs
from p2pfl.core.membership.naming import find_member
from p2pfl.core.results.provenance import UNKNOWN
from p2pfl.core.wire.capabilities import Capability
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.keys import kind_of, parse_node
from p2pfl.lan.storage.kept_models import list_models
from p2pfl.results.member_names import MemberNames
from p2pfl.support.text import nfc, one_line

if TYPE_CHECKING:
    from p2pfl.node.node import Node
    from p2pfl.results.absences import Absences
    from p2pfl.results.keeper import Keeper

log = logging.getLogger(__name__)

_OF_OTHER_MODES = Capability.UPDATES | Capability.LOCKSTEP | Capability.ROBUST


async def retire(node: Node, word: str, *, is_study: bool) -> dict[str, Any]:
    """Retire the member with this name or id, save that, and describe what follows.

    Raises:
        ConfigError: there is no such member, or it may not be retired.
    """
    keeper, absences = _in_gossip(node, "retire", is_study=is_study)
    names = MemberNames(node, keeper.shared)
    member = names.find(word)
    check_right(node, "retire", member)
    await keeper.decisions.retiring.retire(member, names.of(member))
    await node.prepare_export()
    reach = keeper.decisions.retiring.spreading.reach()
    return _without(node, absences, member, names.of(member)) | reach


async def deny(node: Node, word: str, *, is_study: bool) -> dict[str, Any]:
    """Shut the member with this name or id out of the swarm, save that, and describe what follows.

    Raises:
        ConfigError: there is no such member, or it may not be denied.
    """
    keeper, absences = _in_gossip(node, "deny", is_study=is_study)
    names = MemberNames(node, keeper.shared)
    member = names.find(word)
    _check_other(node, "deny", member)
    check_right(node, "deny", member)
    peers = node.peers
    # the denial would lie here unheard, and strike when this node is let in again
    if refusing := sorted(filter(peers.is_member, node.trust.denied_by)):
        name = one_line(peers.peer(refusing[0]).name)
        raise ConfigError(f"{name} refuses this node, so it may deny nobody; run the command there")
    behind = [one for one, path in peers.reachability.indirect.items() if path.via == member]
    cut_off = sorted(peers.peer(one).name for one in behind)
    denying = keeper.decisions.denying
    denying.decide(member, names.of(member), is_lifted=False)
    await node.prepare_export()
    await denying.spreading.wait_for_peers()
    if member not in keeper.denials():
        raise ConfigError(_overruled(keeper, member, "allowed"))
    reach = {"cut_off": cut_off, **denying.spreading.reach()}
    return _without(node, absences, member, names.of(member)) | reach


async def allow(node: Node, word: str, *, is_study: bool) -> dict[str, Any]:
    """Let the member with this name or id in again, save that, and describe what follows.

    Where no decision travels, it only lifts a denial that this node has from earlier gossip.

    Raises:
        ConfigError: there is no such member, or it may not be allowed.
    """
    keeper, spreads = node.keeper, True
    try:
        keeper, _ = _in_gossip(node, "allow", is_study=is_study)
    except ConfigError:
        if keeper is None or not keeper.denials():
            raise
        spreads = False
    names = MemberNames(node, keeper.shared)
    member = names.find(word, likely=keeper.denials())
    _check_other(node, "allow", member)
    if spreads:
        check_right(node, "allow", member)
    was_denied = member in keeper.denials()
    denying = keeper.decisions.denying
    denying.decide(member, names.of(member), is_lifted=True)
    await node.prepare_export()
    if spreads:
        await denying.spreading.wait_for_peers()
    if member in keeper.denials():
        raise ConfigError(_overruled(keeper, member, "denied"))
    if node.trust.is_banned(member):
        raise ConfigError(
            f"the swarm does not deny {one_line(names.of(member))} now, but this node still "
            "refuses it; restart it without that --deny or --deny-list entry. A revoked or banned "
            "device needs a new id"
        )
    return {
        "node": member,
        "name": names.of(member),
        "was_denied": was_denied,
        "spreads": spreads,
        **denying.spreading.reach(),
    }


def foresee(node: Node, verb: str, word: str, *, is_study: bool) -> list[str]:
    """Say what it would cost to `deny` or `retire` a member, or raise `ConfigError` as they do."""
    keeper, _ = _in_gossip(node, verb, is_study=is_study)
    names = MemberNames(node, keeper.shared)
    member = names.find(word)
    _check_other(node, verb, member)
    check_right(node, verb, member)
    return costs.of_losing(node, member, names.of(member))


def _without(node: Node, absences: Absences, member: str, name: str) -> dict[str, Any]:
    """Describe a member, and what the swarm loses with it."""
    return {
        "node": member,
        "name": name,
        "fading_classes": absences.only_of(member),
        "run_members": node.sealer.sealing.members if node.sealer else 0,
    }


def _in_gossip(node: Node, verb: str, *, is_study: bool) -> tuple[Keeper, Absences]:
    """Return the parts that a decision needs, or raise `ConfigError` if the mode has none."""
    if is_study or node.config.study:
        raise ConfigError(
            f"all sites of a study have approved who takes part, so none can {verb} another; end "
            "the run with `p2pfl finish`, and write a new study"
        )
    with_flag = "without --deny" if verb == "allow" else "with --deny and that member's id"
    if node.config.fault_model == "byzantine":
        raise ConfigError(
            "in robust mode no node takes another's word about a member; restart each node "
            + with_flag
        )
    fix = f"restart each node {with_flag}"
    keeper = node.keeper
    absences = keeper.absences_in_gossip() if keeper else None
    if keeper is None or absences is None:
        wait = "it has its own wait for an absent one, which wait_minutes sets"
        raise ConfigError(
            f"only gossip can {verb} a member, and not a run by epochs or a lockstep; "
            + (wait if verb == "retire" else fix)
        )
    # a node that gossips with its own data waits for the absent, whatever other members do
    ends_own_wait = verb == "retire" and node.learner.has_data
    if has_other_modes(node) and not ends_own_wait:
        raise ConfigError(
            "members of this swarm run by epochs, in lockstep or in robust mode, where none can "
            f"{verb} another; " + ("see their status" if verb == "retire" else fix)
        )
    return keeper, absences


def has_other_modes(node: Node) -> bool:
    """Return whether a member that trains runs by epochs, in lockstep or in robust mode."""
    return any(node.peers.supports(one, _OF_OTHER_MODES) for one in node.peers.trainers())


def _check_other(node: Node, verb: str, member: str) -> None:
    if member == node.id:
        raise ConfigError(f"a node cannot {verb} itself; run the command at another member")


def check_right(node: Node, verb: str, member: str = "") -> None:
    """Leave decisions to the members that seal, if there are any, even while those are off.

    Args:
        verb, member: name the decision, and the id that it is about.

    Raises:
        ConfigError: this node may not decide.
    """
    if node.sealer is not None or node.keeper is None:
        return
    record, peers = node.keeper.shared.record, node.peers
    sealing = {one for one in record.present | record.away if record.known[one].can_seal}
    sealing |= {one for one in peers.trainers() if peers.supports(one, Capability.SEALS)}
    sealing.discard(member)  # or the last of them could never be retired
    if sealing:
        _, name = min((one not in record.here, record.member(one).name) for one in sealing)
        raise ConfigError(
            f"this node takes no part in sealing, so it may neither finish nor {verb}; run the "
            f"command at {one_line(name)}"
        )


def _overruled(keeper: Keeper, member: str, how: str) -> str:
    later = keeper.shared.record.denials.get(member)
    where = f" at {one_line(later.by)}" if later else ""
    return f"this member was {how}{where}, later or by a clock that is ahead; repeat the command"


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
        names = _saved_names(state_dir, word)
        if not names:
            raise ConfigError(
                f"--deny: a new state directory knows no names, and {error}; give the whole id, "
                "or start without it and use `p2pfl deny`"
            ) from None
        try:
            return find_member(word, names)
        except ConfigError as unknown:
            raise ConfigError(f"--deny: {unknown}, and {error}") from None


def _saved_names(state_dir: Path, word: str) -> dict[str, str]:
    """Return the names by id; a name that was denied does not pass to the device's successor."""
    latest = list_models(state_dir).latest if state_dir.is_dir() else None
    saved = latest.provenance if latest else UNKNOWN
    known = saved.node_state
    names = {one.node: one.name for one in known.retirements}
    names |= {one.node: one.name for one in known.denials}
    names |= {**saved.contributors, **saved.trained_by}
    names |= {one.node: one.name for one in known.members}
    namesakes = {node for node, name in names.items() if nfc(name) == nfc(word)}
    if len(namesakes) > 1 and len(excluded := namesakes.intersection(known.excluded)) == 1:
        (node,) = excluded
        log.warning(
            "--deny %s is taken as node %s, which was denied or retired before; to deny another "
            "of that name, give its id",
            one_line(word),
            node[:8],
        )
        return {node: names[node]}
    return names
