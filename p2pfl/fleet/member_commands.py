"""Answers `p2pfl retire`, `deny` and `allow` at a running node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from p2pfl.errors import ConfigError
from p2pfl.fleet import costs
from p2pfl.fleet.authority import Refusals, check_right, refusal, save_decision
from p2pfl.fleet.member_names import MemberNames
from p2pfl.node.members.reach import wait_for_peers
from p2pfl.support.text import one_line

if TYPE_CHECKING:
    from p2pfl.node.hooks import Absence
    from p2pfl.node.node import Node


async def retire(node: Node, word: str, *, is_study: bool) -> dict[str, Any]:
    """Retire the member with this name or id, save that, and describe what follows.

    Raises:
        ConfigError: there is no such member, or it may not be retired.
    """
    absences = _in_gossip(node, "retire", is_study=is_study)
    names = MemberNames(node)
    member = names.find(word)
    check_right(node, "retire", member)
    await node.decisions.retiring.retire(member, names.of(member))
    await save_decision(node)
    reach = node.decisions.retiring.spreading.reach()
    return _without(node, absences, member, names.of(member)) | reach


async def deny(node: Node, word: str, *, is_study: bool, by: str = "") -> dict[str, Any]:
    """Shut the member with this name or id out of the swarm, save that, and describe what follows.

    Raises:
        ConfigError: there is no such member, or it may not be denied.
    """
    absences = _in_gossip(node, "deny", is_study=is_study)
    names = MemberNames(node)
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
    denying = node.decisions.denying
    denying.decide(member, names.of(member), is_lifted=False, by=by)
    await save_decision(node)
    await wait_for_peers(denying.spreading.reach)
    if member not in node.member_record.denied():
        raise ConfigError(_overruled(node, member, "allowed"))
    reach = {"cut_off": cut_off, **denying.spreading.reach()}
    access = "locked out" if member in names.locked_out else _access(node)
    return _without(node, absences, member, names.of(member)) | reach | {"access": access}


async def allow(node: Node, word: str, *, is_study: bool, by: str = "") -> dict[str, Any]:
    """Let the member with this name or id in again, save that, and describe what follows.

    Where no decision travels, it only lifts a denial that this node has from earlier gossip.

    Raises:
        ConfigError: there is no such member, or it may not be allowed.
    """
    spreads = True
    try:
        _in_gossip(node, "allow", is_study=is_study)
    except ConfigError:
        if not node.member_record.denied():
            raise
        spreads = False
    names = MemberNames(node)
    member = names.find(word, likely=node.member_record.denied())
    _check_other(node, "allow", member)
    if spreads:
        check_right(node, "allow", member)
    was_denied = member in node.member_record.denied()
    denying = node.decisions.denying
    denying.decide(member, names.of(member), is_lifted=True, by=by)
    await save_decision(node)
    if spreads:
        await wait_for_peers(denying.spreading.reach)
    if member in node.member_record.denied():
        raise ConfigError(_overruled(node, member, "denied"))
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
    _in_gossip(node, verb, is_study=is_study)
    names = MemberNames(node)
    member = names.find(word)
    _check_other(node, verb, member)
    check_right(node, verb, member)
    return costs.of_losing(node, member, names.of(member))


def _without(node: Node, absences: Absence, member: str, name: str) -> dict[str, Any]:
    """Describe a member, and what the swarm loses with it."""
    return {
        "node": member,
        "name": name,
        "fading_classes": absences.only_of(member),
        "run_members": node.current_run.members_needed if node.current_run else 0,
    }


def _access(node: Node) -> str:
    """Name the kind of swarm, which decides what a denied device can do under another id."""
    if not node.transport.authenticates:
        return "open"
    return "strict" if node.trust.signer and node.trust.signer.is_strict else "keyed"


def _in_gossip(node: Node, verb: str, *, is_study: bool) -> Absence:
    """Return what follows the absent members, or raise `ConfigError` if the node may not decide."""
    if text := refusal(node, _refusals(verb, has_data=node.learner.has_data), is_study=is_study):
        raise ConfigError(text)
    assert node.mode.absences is not None
    return node.mode.absences


def _refusals(verb: str, *, has_data: bool) -> Refusals:
    with_flag = "without --deny" if verb == "allow" else "with --deny and that member's id"
    fix = f"restart each node {with_flag}"
    wait = "it has its own wait for an absent one, which wait_minutes sets"
    texts = Refusals(
        study=f"all sites of a study have approved who takes part, so none can {verb} another; end "
        "the run with `p2pfl finish`, and write a new study",
        robust=f"in robust mode no node takes another's word about a member; {fix}",
        own_run=f"only gossip can {verb} a member, and not a run by epochs; "
        + (wait if verb == "retire" else fix),
        peers_run="members of this swarm run by epochs or in robust mode, where none "
        f"can {verb} another; " + ("see their status" if verb == "retire" else fix),
    )
    # a node that gossips with its own data waits for the absent, whatever other members do
    return texts._replace(peers_run="") if verb == "retire" and has_data else texts


def _check_other(node: Node, verb: str, member: str) -> None:
    if member == node.id:
        raise ConfigError(f"a node cannot {verb} itself; run the command at another member")


def _overruled(node: Node, member: str, how: str) -> str:
    later = node.member_record.denials.get(member)
    where = f" at {one_line(later.by)}" if later else ""
    return f"this member was {how}{where}, later or by a clock that is ahead; repeat the command"
