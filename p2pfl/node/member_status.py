"""The members in a node's status: those it hears from, and those that others vouch for."""

from __future__ import annotations

from typing import Any

from p2pfl.core.events import Outcome
from p2pfl.core.membership.members import UNKNOWN, Member
from p2pfl.core.membership.reachability import Indirect
from p2pfl.core.results.contributors import Progress
from p2pfl.core.wire.messages import Status
from p2pfl.node.components import Components
from p2pfl.node.peers.rpc import ANOTHER_NODE
from p2pfl.support.text import one_line

OUTBOUND_ONLY = "outbound-only"
HOST = "cannot call us"
"""The `reach` of a member over a one-way link; that of an indirect one is "via NAME"."""

_CONNECTION_FAULTS = (Outcome.UNREACHABLE, Outcome.TIMEOUT, ANOTHER_NODE)


def rows(node: Components) -> list[dict[str, Any]]:
    """One row for each member, sorted by id."""
    now = node.clock()
    indirect = node.rpc.reachability.indirect
    members = {member.node: member for member in node.members.members()}
    for peer in indirect.keys() - members.keys():
        members[peer] = Member(peer, (), Status.DEAD, now, now)
    found = []
    for peer, member in sorted(members.items()):
        row = _row(node, member, now)
        if peer in indirect:
            row |= _vouched(node, indirect[peer], now)
        found.append(row)
    return found


def _row(node: Components, member: Member, now: float) -> dict[str, Any]:
    reachability = node.rpc.reachability
    reach = ""
    if member.node in reachability.outbound_only:
        reach = OUTBOUND_ONLY
    elif member.node in reachability.hosts:
        reach = HOST
    return {
        "node": member.node,
        "name": member.name or reachability.vouched_names.get(member.node),
        "addresses": list(member.addresses),
        "status": member.status.value,
        # distinguishes a clean shutdown from a failure
        "left": member.left,
        # a member known only from rumours may be fake
        "is_met": member.direct_version != UNKNOWN or member.node in reachability.vouched_names,
        "has_data": node.rpc.has_data(member.node),
        "reach": reach,
        "via": None,
        "incarnation": member.incarnation,
        "own_steps": member.own_steps,
        "heard_ago_s": round(now - member.last_heard, 3),
    }


def _vouched(node: Components, found: Indirect, now: float) -> dict[str, Any]:
    """What a vouch changes in a member's row."""
    voucher = node.members.member(found.via)
    name = voucher.name if voucher is not None and voucher.name else found.via[:8]
    row = {
        "status": Status.ALIVE.value,
        "left": False,
        "has_data": found.vouch.has_data,
        "reach": f"via {name}",
        "via": found.via,
        "incarnation": found.vouch.incarnation,
    }
    if voucher is not None:
        row["heard_ago_s"] = round(now - voucher.last_heard, 3)
    return row


def progress(node: Components) -> list[Progress]:
    """Return the local steps of all members; of distant ones, only their status tells."""
    told = {e.status.node: e.values for e in node.status.gossip.others()} if node.status else {}
    live = {*node.members.live(), *node.rpc.reachability.indirect}
    found = [Progress(node.id, node.config.name, node.state.own_steps, is_live=True)]
    for member in node.members.entries():
        values = told.get(member.node, {})
        name = member.name or one_line(str(values.get("name", member.node[:8]))[:64])
        steps = values.get("own_steps")
        if not isinstance(steps, int) or (member.name and not member.never_replied):
            steps = member.own_steps
        if member.node != node.id:
            found.append(Progress(member.node, name, steps, member.node in live))
    return found


def refusals(node: Components) -> dict[str, dict[str, int]]:
    """The faults of peers, without failures to connect where no connection is expected."""
    reachability = node.rpc.reachability
    unreachable = {*reachability.outbound_only, *reachability.vouched_names}
    unreachable |= {address for peer in unreachable for address in node.members.addresses(peer)}
    found = {}
    for peer, reasons in node.recorder.counters.by_peer.items():
        hidden = _CONNECTION_FAULTS if peer in unreachable else ()
        if shown := {reason: count for reason, count in reasons.items() if reason not in hidden}:
            found[peer] = shown
    return found
