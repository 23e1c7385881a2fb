"""Chooses the key with which a node starts. A swarm is open only if that is asked for."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from pathlib import Path

from p2pfl.access import files
from p2pfl.access.ring import Ring
from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError, ProtectionError, StateError
from p2pfl.lan.credentials.invitation import Access
from p2pfl.storage.identity import IDENTITY, node_of
from p2pfl.storage.protection import access_of
from p2pfl.support.text import one_line

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Pairing:
    """A start was given a code; `ring` came with it, unless the code was redeemed earlier."""

    ring: Ring | None = None


def choose(
    config: DeviceConfig, given: Access, path: Path, pairing: Pairing | None = None
) -> tuple[Access, Ring | None]:
    """Return a node's access, and its ring if it has a key.

    A key that was given holds, unless the swarm has replaced it since. Without one, the node takes
    that of its state directory, or else its user's, which is made if necessary.

    Args:
        given: the key or certificate of the options or of an invitation; may be empty.
        path: the state directory, which is not changed.

    Raises:
        ConfigError: the options contradict each other.
        StateError: the user must choose first, or this node's id is locked out.
    """
    if config.open and given.tag is not None:
        raise ConfigError("--open excludes a key, a certificate and a code; give only one of them")
    if config.open or given.cert is not None:
        return given, None
    before = access_of(path)
    if before == "open" and given.tag is None and config.open is None:
        raise _has_run_open(path)
    own = files.node_ring(path) if before == "key" else None
    users = (pairing and pairing.ring) or files.users_ring(config.swarm)
    if (key := given.swarm_key) is None:
        ring = own or users or files.made_users_ring(config.swarm)
    else:
        ring = next((one for one in (own, users) if one and one.knows(key)), None) or Ring.of(key)
    node = node_of(path) if path.is_dir() else ""
    if users is not None and users.follows(ring) and node not in users.locked_out:
        ring = users
    if node in ring.locked_out:
        raise StateError(
            f"this node was locked out of swarm '{config.swarm}', and its id stays so; delete "
            f"{path / IDENTITY} and start it again: it goes on as a new node, with its model"
        )
    if ring.dispute() is not None:
        if not config.change_protection:
            raise dispute_error(ring)
        ring = ring.settled()
    if key is not None and key != ring.key and pairing is None:
        log.warning(
            "the given key %s was replaced in this swarm; the node uses the later key %s",
            *(key.tag, ring.key.tag),
        )
    is_successor = own is not None and (ring.covers(own) or (bool(pairing) and _was_alone(own)))
    return Access(ring.key, tag=ring.key.tag, is_successor=is_successor), ring


def dispute_error(ring: Ring) -> ProtectionError:
    """Return the error with which a node stops, once two members have locked each other out."""
    first, second = (
        f"{one_line(ring.locked_out[node].name)} ({node[:8]})" for node in ring.dispute() or ()
    )
    reason = (
        f"{first} and {second} have locked each other out, so one of them may be in a thief's "
        "hands, who may have added members"
    )
    return ProtectionError(
        f"{reason}. To go on without both, add --change-protection once (Python: "
        "change_protection=True), and check the members with `p2pfl lock-out`",
        reason=reason,
        options=(),
    )


def _has_run_open(path: Path) -> ProtectionError:
    reason = f"state directory {path} has run in an open swarm, and swarms are closed by default"
    return ProtectionError(
        f"{reason}. To stay open to anybody on the network, add --open (Python: open=True). To "
        "close it, add --closed (open=False) once at one device, and give each other device a code "
        "from `p2pfl pair` with --join CODE",
        reason=reason,
        options=(),
    )


def _was_alone(ring: Ring) -> bool:
    """Whether no other device has had the key, so that leaving it drops no protection."""
    devices = {member.device for member in ring.members.values()}
    return len(devices) == 1 and "" not in devices and not ring.locked_out
