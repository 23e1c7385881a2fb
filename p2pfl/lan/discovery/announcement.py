"""What a node announces by mDNS, and the validation of what others announce.

Each node is an instance of `_p2pfl._tcp.local.` whose TXT record holds protocol version, node id,
swarm, layout digest and name. Incompatible nodes are reported too, so that the node can list them
with the reason (PROTOCOL section 6). A swarm with a key announces its tag instead of its name; a
peer with our tag is reported without a swarm name, which is compared on first contact. It also
announces a tag of its name, by which two swarms of one name notice each other.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.errors import ConfigError
from p2pfl.ports import PeerAnnouncement
from p2pfl.support.text import VALID_NAME, is_valid_name

if TYPE_CHECKING:
    from zeroconf.asyncio import AsyncServiceInfo

SERVICE = "_p2pfl._tcp.local."

_LABEL_BYTES = 63
_FIELDS = {
    "v": r"[A-Za-z0-9.]{1,16}",
    "node": r"[0-9a-f]{8,57}",
    "layout": r"[0-9a-f]{8,64}",
    "swarm": VALID_NAME,
    "name": VALID_NAME,
    "name_tag": r"[0-9a-f]{16}",
}
_KEYED = re.compile(r"key-[0-9a-f]{16}")


@dataclass(frozen=True, slots=True)
class Announcement:
    """The mDNS record of this node.

    Attributes:
        node: its id: 8 to 57 hex digits, so that `p2pfl-<id>` is a host name of at most 63.
        name: a display name, not necessarily unique.
        swarm: name of its swarm, or `keyed_name` if it has a key.
        layout: digest of its model's layout.
        version: the protocol version.
        name_tag: of the swarm's name, if it has a key.

    Raises:
        ConfigError: a value cannot be announced.
    """

    node: str
    name: str
    swarm: str
    layout: str
    version: str
    name_tag: str = ""

    def __post_init__(self) -> None:
        for key, value in self.record().items():
            if not _is_valid(key, value):
                raise ConfigError(f"{key} is {value!r}, expected {_FIELDS[key]}")

    def record(self) -> dict[str, str]:
        """The TXT record."""
        who = {"v": self.version, "node": self.node, "swarm": self.swarm}
        who |= {"name_tag": self.name_tag} if self.name_tag else {}
        return who | {"layout": self.layout, "name": self.name}

    def service(self, addresses: Sequence[str], port: int) -> AsyncServiceInfo:
        """Build the DNS-SD instance, named by display name and node id."""
        from zeroconf.asyncio import AsyncServiceInfo

        max_length = _LABEL_BYTES - len(self.node) - 1
        label = re.sub(r"[^A-Za-z0-9 _-]+", "-", self.name)[:max_length].strip()
        return AsyncServiceInfo(
            SERVICE,
            f"{label} {self.node}".strip() + f".{SERVICE}",
            port=port,
            properties=self.record(),
            server=f"p2pfl-{self.node}.local.",
            parsed_addresses=list(addresses),
        )


def parse_record(
    record: Mapping[str, str | None], addresses: Sequence[str]
) -> PeerAnnouncement | None:
    """Parse an untrusted TXT record.

    Other protocol versions may have other fields, so only version and id are required; every known
    field that is present must be valid.

    Args:
        record: the decoded key-value pairs.
        addresses: `host:port`, best first.

    Returns:
        The announcement, or None if the record is invalid.
    """
    fields = {key: record[key] or "" for key in _FIELDS if key in record}
    if not ({"v", "node"} <= fields.keys() and all(_is_valid(*field) for field in fields.items())):
        return None
    swarm = fields.get("swarm")
    about = fields["node"], swarm, fields.get("layout"), fields["v"], fields.get("name")
    name_tag = fields.get("name_tag")
    return PeerAnnouncement(tuple(addresses), *about, is_keyed=is_keyed(swarm), name_tag=name_tag)


def _is_valid(key: str, value: str) -> bool:
    """Whether a field is well-formed and safe to print on a terminal."""
    if _FIELDS[key] is not VALID_NAME:
        return re.fullmatch(_FIELDS[key], value) is not None
    return is_valid_name(key, value)


def keyed_name(tag: str) -> str:
    """The name that a swarm with a key announces in place of its real one."""
    return f"key-{tag}"


def is_keyed(swarm: str | None) -> bool:
    """Whether an announced swarm name is the tag of a key."""
    return swarm is not None and _KEYED.fullmatch(swarm) is not None


def incompatibility(
    peer: PeerAnnouncement, swarm: str | None, layout: str | None, version: str | None
) -> str | None:
    """Return why a peer cannot mix with this node, or None if no reason is known.

    Args:
        peer: its announcement; missing fields, as of a static peer, are not compared.
        swarm, layout, version: ours; None is not compared.
    """
    if version and peer.version and peer.version != version:
        return f"other protocol version {peer.version} (this is {version})"
    if swarm and peer.swarm and peer.swarm != swarm:
        if is_keyed(peer.swarm):
            return f"a swarm with {'another' if is_keyed(swarm) else 'a'} key ({peer.swarm})"
        return f"other swarm '{peer.swarm}'"
    if layout and peer.layout and peer.layout != layout:
        return f"other model (structure {peer.layout[:8]} instead of {layout[:8]})"
    return None
