"""Resolves the word with which a command names a node.

Every command reads it the same way, in this order:

    a state directory    ./north
    a node's name        north, or clinics/north: a node of this user in its default directory
    an address           192.168.1.5:4000, for commands that ask a running node
    a name on the LAN    through mDNS, or at a desk through the members that it knows

A word that fits two nodes of this device is refused, with the path of each. A name can also belong
to a node with a --state-dir of its own, or to that of the system's service. Within a swarm, a
name means the node that ran last, even beside a folder of that name, and a note says so.
If no node matches, the error lists what was seen instead and which option to give.

A key in the options holds. Without one, a command uses the key that this user has for that node.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from p2pfl.cli.access import KEY_FIX, observer, saved_credentials
from p2pfl.cli.output import echo
from p2pfl.errors import ConfigError, NetworkError, P2pflError, StateError
from p2pfl.lan.addresses import join, numeric_host, parse
from p2pfl.lan.discovery.announcement import is_keyed, keyed_name
from p2pfl.lan.discovery.mdns import browse
from p2pfl.ports import PeerAnnouncement
from p2pfl.storage.identity import (
    IDENTITY,
    JOURNAL,
    LOCK,
    default_path,
    file_name,
    is_in_use,
    swarm_of,
)
from p2pfl.storage.state_files import noted_in
from p2pfl.support import shell
from p2pfl.support.files import user_path
from p2pfl.support.text import nfc

if TYPE_CHECKING:
    from p2pfl.cli.own_keys import OwnKeys
    from p2pfl.lan.credentials.certificates import Credentials

BROWSE_S = 2.0
SERVICE_STATES = Path("/var/lib/p2pfl")
"""Holds the default state directories of examples/p2pfl-node.service; only root can read it."""


class Reached(NamedTuple):
    """Running nodes that accept the same credentials, which are None in open swarms."""

    credentials: Credentials | None
    nodes: list[PeerAnnouncement]


def state_dir_of(
    which: str, swarm: str | None = None, *, must_run: bool = False, quiet: bool = False
) -> Path | None:
    """The state directory that a word names; None if it names no node of this device.

    Args:
        which: as it was typed, since `./north` is only a path and `north` is a name too.
        must_run: the command is of no use with a stopped node, so one that runs goes first.
        quiet: print no note of another node with that name.

    Raises:
        ConfigError: several nodes have that name.
    """
    folder = user_path(which)
    is_folder = bool(which) and os.path.isdir(folder)
    here = [folder] if is_folder and _is_state_dir(folder) else []
    named, services = _named(nfc(which), swarm), _named(nfc(which), swarm, SERVICE_STATES)
    found = _distinct([*here, *named]) or services
    if must_run:
        found = [one for one in found if is_running(one)] or found
    if len(found) > 1:
        paths = " or ".join(map(path_text, found))
        raise ConfigError(
            f"{len(found)} nodes here are called '{which}', as `p2pfl status` shows; give {paths}"
        )
    if not found:
        return folder if is_folder else None
    if not named and found == here and which != folder.name:  # a path means what it says
        return folder
    others = _namesakes(found[0], services, nfc(which), swarm)
    return _current(found[0], others, which, must_run=must_run, quiet=quiet)


def _namesakes(found: Path, services: list[Path], which: str, swarm: str | None) -> list[Path]:
    """The other nodes that were last started with the name in NAME or SWARM/NAME."""
    given_swarm, _, name = which.rpartition("/")
    swarm = given_swarm or swarm
    others = list(services)
    for path in noted_in(found):
        from p2pfl.storage.journal import read

        with suppress(OSError, P2pflError):
            starts = read(path / JOURNAL, "started") if (path / JOURNAL).is_file() else []
            if all(one["name"] == name for one in starts[-1:]) and swarm in (None, swarm_of(path)):
                others.append(path)
    return _distinct([found, *others])[1:]


def _current(found: Path, others: list[Path], which: str, *, must_run: bool, quiet: bool) -> Path:
    """Choose between the node that a name finds and its namesakes.

    Within a swarm, one that runs replaces one that does not. If all are stopped, the one that ran
    last does.
    """
    if not others:
        return found
    other = max(others, key=_recency)
    alike = (one for one in others if _is_same_swarm(one, found) or (must_run and is_running(one)))
    chosen = found if is_running(found) else max([found, *alike], key=_recency)
    if not quiet and (chosen != found or is_running(other) or _recency(other) > _recency(found)):
        rest = " or ".join(path_text(one) for one in (found, *others) if one != chosen)
        state = "runs" if is_running(chosen) else "is stopped"
        echo(
            f"note: '{which}' means {path_text(chosen)}, which {state}; for another node of that "
            f"name, give {rest}",
            err=True,
        )
    return chosen


def _recency(state_dir: Path) -> tuple[bool, float]:
    """Whether a node runs, and when it last did; a restore writes neither of these files."""
    files = [path for path in (state_dir / IDENTITY, state_dir / JOURNAL) if os.path.isfile(path)]
    try:
        return is_running(state_dir), max((path.stat().st_mtime for path in files), default=0.0)
    except OSError:
        return False, 0.0


def _is_same_swarm(one: Path, other: Path) -> bool:
    try:
        return one == other or swarm_of(one) == swarm_of(other)
    except StateError:
        return False


def path_of(given: str, *, must_run: bool = False) -> Path:
    """The state directory that a word names, or else the word as the path of a file.

    Raises:
        ConfigError: as `state_dir_of`.
    """
    found = None if os.path.isfile(user_path(given)) else state_dir_of(given, must_run=must_run)
    return found or user_path(given)


def as_path(state_dir: str | Path) -> str:
    """A word for a state directory that cannot be taken for a node's name."""
    path = user_path(state_dir)
    return str(path) if path.anchor else f".{os.sep}{path}"


def path_text(state_dir: Path) -> str:
    """The same, as it is typed in a shell."""
    return shell.quote(as_path(state_dir))


def own_state_dirs() -> list[Path]:
    """All that a name can find: those in the current folder, this user's and the service's."""
    found: list[Path] = []
    with suppress(OSError):
        found += sorted(Path().iterdir())
    with suppress(OSError, StateError):
        found += sorted(default_path("any", "any").parent.parent.glob("*/*"))
    with suppress(OSError):
        found += sorted(SERVICE_STATES.glob("*/*"))
    return _distinct([path for path in found if _is_state_dir(path)])


def _distinct(paths: Sequence[Path]) -> list[Path]:
    """The first of the paths that lead to each directory."""
    found: dict[str, Path] = {}
    for path in paths:
        found.setdefault(os.path.realpath(path), path)
    return list(found.values())


def _named(which: str, swarm: str | None, states: Path | None = None) -> list[Path]:
    """The state directories for NAME or SWARM/NAME in `states`, by default this user's."""
    given_swarm, _, name = which.rpartition("/")
    swarm = given_swarm or swarm
    found = []
    with suppress(OSError, StateError, UnicodeError):  # as without a home directory
        states = states or default_path("any", "any").parent.parent
        if name:
            found = sorted(states.glob(f"{file_name(swarm) if swarm else '*'}/{file_name(name)}"))
    return [path for path in found if _is_state_dir(path)]


def _is_state_dir(path: Path) -> bool:
    return os.path.isfile(path / IDENTITY)


def is_running(state_dir: Path) -> bool:
    """Whether a node runs there; False if that cannot be told."""
    try:
        return is_in_use(state_dir)
    except OSError:
        return False


def credentials_for(
    which: str | None, swarm: str | None = None, **keys: str | None
) -> Credentials | None:
    """The credentials of the options; without any, the key that the named node has saved.

    Raises:
        as `observer`.
    """
    if which is None or any(value is not None for value in keys.values()):
        return observer(**keys)
    try:
        state_dir = state_dir_of(which, swarm, must_run=True, quiet=True)
    except ConfigError:
        return None  # `find_running` says what is wrong with the name
    return None if state_dir is None else saved_credentials(state_dir)


def state_dir_of_key(which: str | None, state_dir: str | None) -> Path | None:
    """The state directory that has a command's key: that of the option, or of the named node."""
    if state_dir is not None:
        return Path(state_dir)
    with suppress(ConfigError):
        return state_dir_of(which, must_run=True, quiet=True) if which else None
    return None


def own_keys(swarm: str | None = None) -> OwnKeys:
    """The keys of this user, for one name of a swarm or for all."""
    from p2pfl.cli.own_keys import OwnKeys

    return OwnKeys(filter(is_running, own_state_dirs()), swarm)


async def find_running(
    which: str | None,
    interfaces: Sequence[str],
    credentials: Credentials | None,
    swarm: str | None = None,
    *,
    is_remote: bool = False,
) -> list[Reached]:
    """The running nodes that a word names, each with an address; without a word, all on the LAN.

    Args:
        credentials: from `credentials_for`; None: the open nodes, and those under this user's keys.
        is_remote: the word names no state directory, even if there is one.

    Raises:
        ConfigError: the word can be neither an address, a directory nor a name.
        NetworkError: there is no such node.
        StateError: the node of that directory does not run, or never ran.
    """
    if which is None:
        return await discover(interfaces, credentials, swarm=swarm)
    state_dir = None if is_remote else state_dir_of(which, swarm, must_run=True)
    is_path = "/" in which or os.sep in which
    if state_dir is not None and (is_path or state_dir == Path(which) or is_running(state_dir)):
        return [Reached(credentials, [PeerAnnouncement((_address_in(state_dir),))])]
    if is_address(which):
        return [await _at_address(which, credentials, swarm)]
    if is_path:
        raise ConfigError(
            f"'{which}' is neither a directory nor an address; expected HOST:PORT, the state "
            "directory of a node, or a node's name"
        )
    try:
        return await discover(interfaces, credentials, swarm=swarm, name=which)
    except NetworkError:
        if state_dir is None:
            raise
        raise _stopped(state_dir) from None


def is_address(which: str) -> bool:
    """Whether a word that names no state directory can only be meant as an address."""
    return ":" in which or which in ("", "localhost") or numeric_host(which) is not None


def only_swarm(found: Sequence[Reached]) -> Reached:
    """What was found, for a command that shows one swarm.

    Raises:
        NetworkError: these are nodes of several.
    """
    swarms = {(one.swarm, one.name_tag): one for group in found for one in group.nodes}
    named = {one.swarm for one in swarms.values() if one.name_tag}
    # a keyed node that must be upgraded announces no tag of the name, but is to be shown
    distinct = [one for one in swarms.values() if one.name_tag or one.swarm not in named]
    if len(distinct) > 1:
        own = own_keys()
        names = ", ".join(sorted(f"'{own.swarm_name(one) or one.swarm}'" for one in distinct))
        raise NetworkError(
            f"nodes of {len(distinct)} swarms were seen: {names}; choose one with --swarm, or "
            "name a node"
        )
    return found[0]


async def _at_address(text: str, credentials: Credentials | None, swarm: str | None) -> Reached:
    address, scheme = address_of(text), text.rpartition("://")[0]
    if credentials is None:
        own = own_keys(swarm)
        credentials = await own.for_address(address, scheme)
        if credentials is None and own.refusal:
            await _check_open(address, own.refusal)
    if scheme == "https" and credentials is None:
        raise ConfigError(
            f"'{text}': a node that speaks https is in a closed swarm, and no key of yours "
            f"reaches it; {KEY_FIX}"
        )
    return Reached(credentials, [PeerAnnouncement((address,))])


async def _check_open(address: str, refusal: str) -> None:
    """Raise a desk's refusal, unless the node at an address needs no key."""
    from p2pfl.lan.transport.status_request import request_statuses

    if (await request_statuses([address]))[0].outcome != "node":
        raise NetworkError(refusal)


def _address_in(state_dir: Path) -> str:
    """The address at which the node of this state directory listens.

    Raises:
        StateError: it was never started, has stopped, or its journal cannot be read.
    """
    from p2pfl.storage.state_files import local_address

    if os.path.isfile(state_dir / LOCK) and not is_running(state_dir):
        raise _stopped(state_dir)
    address = local_address(state_dir)
    if address is None:
        raise StateError(
            f"{state_dir} is not the state directory of a node that was started; `p2pfl node` "
            "prints its own"
        )
    return address


def _stopped(state_dir: Path) -> StateError:
    return StateError(
        f"the node of {state_dir} is not running; start it as before, or see what it has kept with "
        "`p2pfl models`"
    )


def address_of(text: str) -> str:
    """Return `host:port` of an address, which may have a scheme and a path.

    Raises:
        ConfigError: the address is invalid, or has the wrong scheme.
    """
    scheme, colons, rest = text.partition("://")
    if colons and scheme not in ("http", "https"):
        raise ConfigError(f"'{text}': nodes speak http, with a key https; give HOST:PORT")
    return join(*parse((rest if colons else text).partition("/")[0]))


async def discover(
    interfaces: Sequence[str],
    credentials: Credentials | None,
    *,
    swarm: str | None = None,
    name: str | None = None,
) -> list[Reached]:
    """Return the matching nodes that mDNS sees now; each has at least one address.

    Args:
        interfaces: the values of `--interface`.
        credentials: select the swarm with this key; `swarm` is then ignored.
        swarm: name of a swarm that is open, or whose key this user has; None: any.
        name: a node's name, id or first eight id digits; None: any.

    Raises:
        NetworkError: no node matches; the text says what was seen, and what to do.
    """
    own = own_keys(swarm)
    seen = [one for one in await browse(BROWSE_S, interfaces) if one.addresses]
    if credentials is None:
        seen = await own.with_members(seen)
    try:
        found = await _matching(seen, own, credentials, swarm, name)
    except NetworkError:
        if credentials is None and (why := own.refusal or own.why_missing(seen, name)):
            raise NetworkError(why) from None
        raise
    if own.refusal:
        echo(f"warning: {own.refusal}", err=True)
    return found


async def _matching(
    seen: Sequence[PeerAnnouncement],
    own: OwnKeys,
    credentials: Credentials | None,
    swarm: str | None,
    name: str | None,
) -> list[Reached]:
    if not seen:
        raise NetworkError(
            "no node was seen; start one with `p2pfl node TASK`, give the address that it prints "
            "(HOST:PORT), or ask `p2pfl doctor`"
        )
    named = [one for one in seen if name in (None, one.name, one.node, (one.node or "")[:8])]
    if not named:
        names = sorted({one.name or (one.node or "?")[:8] for one in seen})
        raise NetworkError(
            f"no node '{name}' was seen, but {', '.join(names)}; give one of these, an address "
            "HOST:PORT, or a state directory"
        )
    groups: dict[str | None, Reached] = {}
    accepted: Credentials | None
    for one in named:
        if credentials is not None:
            accepted, is_wanted = credentials, one.swarm == keyed_name(credentials.tag)
        else:
            accepted = own.for_announced(one)
            is_wanted = bool(accepted) if is_keyed(one.swarm) else swarm in (None, one.swarm)
        if is_wanted:
            tag = accepted.tag if accepted else None
            groups.setdefault(tag, Reached(accepted, [])).nodes.append(one)
    if groups:
        return [
            Reached(key, await _with_own_addresses(nodes, key)) for key, nodes in groups.values()
        ]
    swarms = sorted({own.swarm_name(one) or one.swarm or "?" for one in named})
    others = ", ".join(one if is_keyed(one) else f"'{one}'" for one in swarms)
    if credentials is None and swarm is None:
        why = f"only nodes of closed swarms were seen ({others}), and you have no key; {KEY_FIX}"
    else:
        why = f"no node of this swarm was seen, only nodes of {others}"
        if credentials is None and any(map(is_keyed, swarms)):
            why += f"; a closed swarm does not show its name, so {KEY_FIX}"
    if credentials is not None:
        why += "; `p2pfl key show` tells whether two devices have the same key; in a strict swarm "
        why += "give the --cert of that swarm"
    raise NetworkError(why)


async def _with_own_addresses(
    nodes: Sequence[PeerAnnouncement], credentials: Credentials | None
) -> list[PeerAnnouncement]:
    """Of a node's several addresses, keep those at which it answers, or else no other node does."""
    from p2pfl.lan.transport.status_request import request_statuses

    asked = [address for one in nodes if len(one.addresses) > 1 for address in one.addresses]
    replies = await request_statuses(asked, credentials) if asked else []
    ids = {reply.address: reply.text("node") for reply in replies}

    def of(one: PeerAnnouncement, node: str | None) -> tuple[str, ...]:
        return tuple(address for address in one.addresses if ids.get(address) == node)

    return [replace(n, addresses=of(n, n.node) or of(n, None) or n.addresses) for n in nodes]
