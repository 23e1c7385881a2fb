"""Chooses the key with which a node starts. A swarm is open only if that is asked for."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

from p2pfl.access import files
from p2pfl.access.ring import Ring
from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError, ProtectionError, StateError
from p2pfl.lan.credentials.invitation import Access
from p2pfl.storage.identity import IDENTITY, node_of
from p2pfl.storage.protection import access_of
from p2pfl.support.presence import is_dir
from p2pfl.support.text import one_line

log = logging.getLogger(__name__)


def choose(
    config: DeviceConfig, given: Access, path: Path, paired: Ring | None = None
) -> tuple[Access, Ring | None]:
    """Return a node's access, and its ring if it has a key.

    A key that was given holds, unless the swarm has replaced it since. Without one, the node takes
    that of its state directory, or else its user's, which is made if necessary.

    Args:
        given: the key or certificate of the options or of an invitation; may be empty.
        path: the state directory, which is not changed.
        paired: the ring that a pairing code has brought.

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
    users = files.users_ring(config.swarm)
    if (key := given.swarm_key) is None:
        ring = own or users or files.made_users_ring(config.swarm)
    else:
        knowing = (one for one in (own, paired, users) if one and one.knows(key))
        ring = next(knowing, Ring.of(key))
        if key.secret.hex() not in ring.made:
            # A merge has made it, and a ring forgets such a key when it is replaced. The same
            # command would then return to it.
            ring = ring.model_copy(update={"made": (*ring.made, key.secret.hex())})
    node = node_of(path) if is_dir(path) else ""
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
    if key is not None and key != ring.key and paired is None:
        log.warning(
            "the given key %s was replaced in this swarm; the node uses the later key %s",
            *(key.tag, ring.key.tag),
        )
    # a node that takes no rings does not know who else has its key
    may_leave = paired is not None and config.shares_decisions and config.roster is None
    is_successor = own is not None and (ring.covers(own) or (may_leave and _was_alone(own, config)))
    return Access(ring.key, tag=ring.key.tag, is_successor=is_successor), ring


def tell_further_nodes(config: DeviceConfig, ring: Ring, path: Path, *, is_paired: bool) -> None:
    """Change this user's ring for a start that has been allowed, before the node saves its own.

    A code gives its key to the user's further nodes, unless that takes them out of a swarm with
    other devices unasked. A key that the user has replaced by hand is given to no further node.
    """
    users = files.users_ring(config.swarm)
    if users is not None and (users.covers(ring) or ring.covers(users)):
        return  # one swarm, whose changes the running node passes on
    if is_paired:
        if users is None or config.change_protection or _was_alone(users, config):
            files.replace_users_ring(config.swarm, ring)
    elif users is not None and config.change_protection:
        with suppress(ConfigError):
            if (left := files.node_ring(path)) is not None and left.knows(users.key):
                files.forget_users_ring(config.swarm)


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


def _was_alone(ring: Ring, config: DeviceConfig) -> bool:
    """Whether no other device has had the key, so that leaving it drops no protection."""
    devices = {member.device for member in ring.members.values()}
    return devices <= {files.device_mark(config.swarm)} and not ring.locked_out
