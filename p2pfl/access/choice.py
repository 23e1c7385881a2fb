"""Chooses the key with which a node starts. A swarm is open only if that is asked for.

No node starts under a key of which any of this user's rings says that it was replaced. A key that
was made or paired without a swarm's name is taken only for the work for which that was done.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfl.access import files, nearby
from p2pfl.access.files import Origin
from p2pfl.access.nearby import Kept
from p2pfl.access.ring import Refusal, Ring
from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError, ProtectionError, StateError
from p2pfl.lan.credentials.invitation import Access
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.storage.identity import IDENTITY, node_of
from p2pfl.storage.protection import access_of
from p2pfl.support.presence import is_dir
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

_UNNAMED = DeviceConfig.model_fields["swarm"].default
_NAMES_SHOWN = 8


@dataclass(frozen=True, slots=True)
class Choice:
    """What admits a node to its swarm.

    Attributes:
        ring: None unless the swarm is keyed.
        work: see `Origin`.
        is_users: the key is that of the user's further nodes, even if the home cannot store it.
        is_known: a node of this user has run under the key before.
        warnings: for the user.
    """

    access: Access
    ring: Ring | None = None
    work: str = ""
    is_users: bool = False
    is_known: bool = False
    warnings: Sequence[str] = ()


def work_of(config: DeviceConfig, layout: str) -> str:
    """Return a digest of what a node trains, or nothing if the swarm's name says that.

    Args:
        layout: the digest of the model; empty if that may change.
    """
    if config.swarm != _UNNAMED:
        return ""
    source = str(Path(config.task).resolve()) if Path(config.task).exists() else config.task
    return hashlib.sha256(repr((source, config.table.label, layout)).encode()).hexdigest()[:16]


def choose(
    config: DeviceConfig, given: Access, path: Path, paired: Ring | None = None, work: str = ""
) -> Choice:
    """Return a node's access, and its ring if it has a key.

    A key that was given holds, unless the swarm has replaced it since. Without one, the node takes
    that of its state directory, or else its user's, which is made if necessary.

    Args:
        given: the key or certificate of the options or of an invitation; may be empty.
        path: the state directory, which is not changed.
        paired: the ring that a pairing code has brought.
        work: from `work_of`.

    Raises:
        ConfigError: the options contradict each other.
        StateError: the user must choose first, or this node's id is locked out.
    """
    if config.open and given.tag is not None:
        raise ConfigError("--open excludes a key, a certificate and a code; give only one of them")
    if config.open or given.cert is not None:
        return Choice(given)
    before = access_of(path)
    if before == "open" and given.tag is None and config.open is None:
        raise _has_run_open(path)
    own = files.node_ring(path) if before in ("key", "unknown") else None
    key, warnings = given.swarm_key, []
    is_other_work = key is None and own is not None and _is_other_work(path, work)
    leaves_own = own is not None and is_other_work and _may_leave_for_work(own, config, path)
    own = None if leaves_own else own
    is_new = own is None or (key is not None and not own.knows(key))
    kept = nearby.kept_rings(path, needed_of=config.swarm if is_new else None)
    users = files.users_ring(config.swarm, work)
    ours = [one.ring for one in kept if one.is_of(config.swarm)]
    if key is None:
        inherited = nearby.inherited_ring(kept, config.swarm, work)
        ring = own or users or files.made_users_ring(config.swarm, work, inherited)
    else:
        ring = _ring_of(key, [own, paired, users, *(one for one in ours if one.has_changed)])
    node = node_of(path) if is_dir(path) else ""
    for later in filter(None, (users, *ours)):
        if later.follows(ring) and node not in later.locked_out:
            ring = later
    if node in ring.locked_out:
        raise StateError(
            f"this node was locked out of swarm '{config.swarm}', and its id stays so; delete "
            f"{path / IDENTITY} and start it again: it goes on as a new node, with its model"
        )
    if why := _replaced_elsewhere(ring.key, kept, config.swarm):
        if is_new and paired is None:
            raise StateError(f"{why}; give this swarm a key of its own, from `p2pfl key new`")
        warnings.append(f"{why}; `p2pfl lock-out` changes the key of this swarm too")
    is_disputed = ring.dispute() is not None
    if is_disputed and not config.change_protection:
        raise dispute_error(ring)
    ring = ring.settled()
    if key is not None and key != ring.key and paired is None:
        warnings.append(
            f"the given key {key.tag} was replaced in this swarm; the node uses the later key "
            f"{ring.key.tag}"
        )
    if key is None and own is None and (names := _other_holders(ring, config, path)):
        warnings.append(
            f"this new node takes the key of swarm '{config.swarm}', which also admits "
            f"{one_line(list_text(names, _NAMES_SHOWN))}; other work needs another --swarm"
        )
    is_successor = leaves_own or (
        own is not None
        and (ring.covers(own) or (paired is not None and _was_alone(own, config, path)))
    )
    is_asked_for = is_disputed or (is_other_work and not leaves_own)
    access = Access(ring.key, tag=ring.key.tag, is_successor=is_successor, is_changed=is_asked_for)
    is_known = not is_new or any(one.knows(ring.key) for one in ours)
    return Choice(access, ring, work, key is None and own is None, is_known, warnings)


def settle(config: DeviceConfig, choice: Choice, path: Path, giver: str | None) -> Origin:
    """Change this user's ring for a start that has been allowed, and return the node's origin.

    A code gives its key to the user's further nodes, unless that takes them out of a swarm with
    other devices unasked. A key that the user has replaced by hand is given to no further node.

    Args:
        giver: see `Redeemed`; None without a code.
    """
    ring, work = choice.ring, choice.work
    assert ring is not None, "only a keyed node has an origin"
    users, left = files.users_ring(config.swarm, work), None
    with suppress(ConfigError):
        left = files.node_ring(path)
    if users is not None and users.is_related_to(ring):
        is_users = True  # one swarm, whose changes the running node passes on
    elif giver is not None:
        is_users = users is None or config.change_protection or _was_alone(users, config, path)
        if is_users:
            files.replace_users_ring(config.swarm, ring, work)
    else:
        is_kept = left is not None and left.is_related_to(ring) and not _is_other_work(path, work)
        is_users = choice.is_users or (is_kept and files.node_origin(path).is_users)
        if users and left and config.change_protection and left.knows(users.key):
            files.replace_users_ring(config.swarm, Ring.of(SwarmKey.new()), work)
    return Origin(
        device=nearby.device_mark(config.swarm, path),
        work=work,
        is_users=is_users,
        refusal=_known_refusal(ring, left, config.swarm, path),
        admitted_by=giver or _known_admitter(ring, left, path),
    )


def _known_admitter(ring: Ring, left: Ring | None, path: Path) -> str:
    """Return the node's own; one that has its key from another node here takes that one's."""
    if left is not None and left.is_related_to(ring):
        return files.node_origin(path).admitted_by
    origins = (one.origin for one in nearby.kept_rings(path) if one.ring.is_related_to(ring))
    return next((one.admitted_by for one in origins if one and one.admitted_by), "")


def _known_refusal(ring: Ring, left: Ring | None, swarm: str, path: Path) -> Refusal | None:
    """Return the node's own; one that is new under its key is on no list, and takes another's."""
    if left is not None and left.secret == ring.secret:
        return files.node_origin(path).refusal
    known = (
        one.origin.refusal for one in nearby.kept_rings(path) if one.origin and one.is_of(swarm)
    )
    return next((one for one in known if one and one.holds_for("", ring.key)), None)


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


def _ring_of(key: SwarmKey, rings: Sequence[Ring | None]) -> Ring:
    """Return the first ring that knows a given key, or else a new one."""
    ring = next((one for one in rings if one and one.knows(key)), Ring.of(key))
    if key.secret.hex() in ring.made:
        return ring
    # A merge has made it, and another merge may replace it without a trace. The same command would
    # then return to it.
    return ring.model_copy(update={"made": (*ring.made, key.secret.hex())})


def _replaced_elsewhere(key: SwarmKey, kept: Sequence[Kept], swarm: str) -> str:
    """Say so if a swarm of another name has replaced a key; one key file can serve several."""
    for one in kept:
        if not one.is_of(swarm) and one.ring.knows(key) and one.ring.key != key:
            return (
                f"the key {key.tag} was replaced in another swarm, as {one.file} shows, so a lost "
                "device may have it"
            )
    return ""


def _is_other_work(path: Path, work: str) -> bool:
    return bool(work) and files.node_origin(path).work not in ("", work)


def _may_leave_for_work(own: Ring, config: DeviceConfig, path: Path) -> bool:
    """Return whether a state directory that is given other work takes the key of that work.

    Raises:
        StateError: others have its key, and the user has not said that they may stay.
    """
    if files.node_origin(path).is_users and _was_alone(own, config, path):
        return True
    if config.change_protection:
        return False
    raise StateError(
        f"state directory {path} has a key that was shared for another task, table or model, and "
        "this start would admit its holders to this one; give this work its own --swarm NAME and "
        "state directory. If only a file has moved, add --change-protection once (Python: "
        "change_protection=True)"
    )


def _has_run_open(path: Path) -> ProtectionError:
    reason = (
        f"state directory {path} has run open to anybody on the network, and swarms are closed by "
        "default. Close it at one device only, and give each other device --join CODE, with a code "
        "from `p2pfl pair`"
    )
    return ProtectionError(
        f"{reason}. To stay open, add --open (Python: open=True). To close it, add --closed once "
        "(open=False)",
        reason=reason,
        options=("--open",),
        changing=("--closed",),
    )


def _other_holders(ring: Ring, config: DeviceConfig, path: Path) -> list[str]:
    """Return the names of the listed members that are not this user's nodes on this device."""
    if not ring.members:
        return []
    here = nearby.device_mark(config.swarm, path)
    return sorted({one.name for one in ring.members.values() if one.device != here})


def _was_alone(ring: Ring, config: DeviceConfig, path: Path) -> bool:
    """Whether no other device has had the key, so that leaving it drops no protection."""
    # a node that takes no rings does not know who else has its key
    has_list = config.shares_decisions and config.roster is None
    return has_list and not (ring.locked_out or _other_holders(ring, config, path))
