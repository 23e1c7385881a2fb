"""What an operator at any member must know of another: a clone, an expiry, or other code.

The device itself only says so in its log, which nobody reads on a box without a screen. All
travel in the gossiped status, so they are untrusted, and decide nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from itertools import islice
from typing import TYPE_CHECKING

from p2pfl.core.wire import Value
from p2pfl.node.peers.copies import copy_warning
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.node.components import Components

_NAMED_MAX = 4
_NAME_MAX = 64


def refused_copies(node: Components) -> Value:
    """Return `ID ADDRESS` for the first few copies that this node refuses; None without any."""
    found = node.trust.copies.addresses(node.clock())
    return [f"{peer} {address}" for peer, address in islice(found.items(), _NAMED_MAX)] or None


def by_node(node: Components) -> dict[str, list[str]]:
    """Return the alerts in a few words each, by id, for the table of members."""
    found = {peer: ["id in use twice"] for peer in _copies(node)}
    for peer, until in _expiring(node).items():
        found.setdefault(peer, []).append(f"certificate {_expiry(node, until)}")
    for peer in _with_other_code(node):
        found.setdefault(peer, []).append("other code")
    return found


def warnings(node: Components) -> Iterator[str]:
    """Yield the alerts as sentences, with their fixes."""
    # a copy's own warning says the same, with the path
    others = (
        one for one in _copies(node).items() if one[0] != node.id or not node.incompatible.copy
    )
    for peer, address in islice(others, _NAMED_MAX):
        yield copy_warning(_named(node, peer), address)
    soonest = sorted(_expiring(node).items(), key=lambda item: (item[1], item[0]))
    if dated := [f"{_named(node, peer)} {_expiry(node, until)}" for peer, until in soonest]:
        yield one_line(
            f"the certificate of {list_text(dated, _NAMED_MAX)}; members refuse a device after "
            "that, so run `p2pfl id` there and `p2pfl cert issue`, and replace its file"
        )


def _reports(node: Components) -> dict[str, Mapping[str, Value]]:
    entries = node.status.gossip.others() if node.status else ()
    return {one.status.node: one.values for one in entries}


def _with_other_code(node: Components) -> list[str]:
    """Return the members whose code is not the commonest; of two as common, this node's counts."""
    told = {peer: values.get("code") for peer, values in _reports(node).items()}
    codes = {
        peer: code
        for peer, code in ({node.id: node.code} | told).items()
        if code and isinstance(code, str) and not _is_former(node, peer)
    }
    usual = dict(Counter(codes.values()).most_common(1))
    return [peer for peer, code in codes.items() if code not in usual]


def _is_former(node: Components, peer: str) -> bool:
    record = node.member_record
    return record.is_excluded(peer) or (peer in record.known and record.known[peer].is_given_up)


def _copies(node: Components) -> dict[str, str]:
    """Return the address of each copy that this node or a present member refuses, by id."""
    found: dict[str, str] = {}
    reports = _reports(node)
    for member, values in reports.items():
        told = values.get("refused_copies")
        if isinstance(told, list) and node.peers.is_member(member):
            pairs = (str(one).partition(" ") for one in told[:_NAMED_MAX])
            found |= {peer: at for peer, _, at in pairs if peer == node.id or peer in reports}
    found |= node.trust.copies.addresses(node.clock())
    return {peer: address for peer, address in found.items() if not node.trust.is_banned(peer)}


def _expiring(node: Components) -> dict[str, int]:
    """Return by id when certificates end that are due, also those of the awaited absent."""
    if (own := node.trust.certificate) is None:
        return {}
    told = {
        peer: values.get("certificate_until")
        for peer, values in _reports(node).items()
        if not _is_former(node, peer)
    }
    return {
        peer: until
        for peer, until in (told | {node.id: own.until}).items()
        if isinstance(until, int) and 0 < until < own.checked_at + own.notice_s
    }


def _expiry(node: Components, until: int) -> str:
    own = node.trust.certificate
    verb = "expired" if own is not None and until <= own.checked_at else "expires"
    return f"{verb} {datetime.fromtimestamp(until, UTC):%Y-%m-%d %H:%M} UTC"


def _named(node: Components, peer: str) -> str:
    name = node.config.name if peer == node.id else _reports(node).get(peer, {}).get("name")
    return f"{str(name or 'a member')[:_NAME_MAX]} ({peer[:8]})"
