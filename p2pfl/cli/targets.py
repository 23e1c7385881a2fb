"""The node at which an operator's command acts: one of this device, or a member elsewhere.

A word that names a node of this device means that one. A name is otherwise looked for only in
swarms whose key this user has, so that a slip cannot reach a stranger's open swarm.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, cast

import click

from p2pfl.cli.access import observer, observer_options
from p2pfl.cli.completion import state_dirs
from p2pfl.cli.options import F, UserPath
from p2pfl.errors import ConfigError, NetworkError, StateError
from p2pfl.support.files import user_path
from p2pfl.support.text import nfc, one_line

if TYPE_CHECKING:
    from p2pfl.access.desk import Desk
    from p2pfl.core.results.listing import Listing
    from p2pfl.lan.credentials.certificates import Credentials

_METAVAR = "NAME|STATE_DIR|ADDRESS"
_KEY_OPTIONS = "key", "key_file", "cert", "state_dir"


class Target(Protocol):
    """A node that a command can ask."""

    @property
    def word(self) -> str:
        """Names it in a command that is printed for the user."""

    def ask(self, request: str, question: str, fix: str = ...) -> dict[str, Any]:
        """Return its answer to a question for the request file of this name.

        Raises:
            ConfigError, NetworkError: it refuses, or gives no answer.
        """

    def listing(self) -> Listing:
        """Return its models."""


@dataclass(frozen=True)
class Local:
    """The `Target` in a state directory of this device."""

    state_dir: Path

    @property
    def word(self) -> str:
        """See `Target`."""
        from p2pfl.cli.resolve import path_text

        return path_text(self.state_dir)

    def ask(
        self, request: str, question: str, fix: str = "restart it, or give another with --at"
    ) -> dict[str, Any]:
        """See `Target`; `fix` says what to do about a node that takes no question."""
        from p2pfl.storage.state_files import answer_of

        return answer_of(self.state_dir / request, question, fix)

    def listing(self) -> Listing:
        """See `Target`."""
        from p2pfl.storage.kept_models import list_models

        return list_models(self.state_dir)


def _with_target(
    parameter: Callable[[Any], Any], find: Callable[[Any, _Search, Mapping[str, Any]], Target]
) -> Callable[[F], F]:
    """Give a command a `Target` as its first argument, in place of the options that find it."""

    def decorate(command: F) -> F:
        @wraps(command)
        def run(which: str | None, interfaces: Sequence[str], **options: Any) -> None:
            keys = {name: options.pop(name) for name in _KEY_OPTIONS}
            has_keys = any(value is not None for value in keys.values())
            search = _Search(interfaces, observer(**keys) if has_keys else None)
            command(find(which, search, options), **options)

        # click keeps the parameters in reverse, and these are to come last in the help
        own = run.__dict__.pop("__click_params__", [])
        observer_options(run).__dict__["__click_params__"] += own
        return cast(F, parameter(run))

    return decorate


@dataclass(frozen=True)
class _Search:
    """Where to look for a member, and the credentials of the options."""

    interfaces: Sequence[str]
    credentials: Credentials | None


def _named(which: str, search: _Search, *, must_run: bool = False) -> Target:
    from p2pfl.access.files import desk_files
    from p2pfl.cli.resolve import is_address, own_keys, path_of, state_dir_of

    is_path = os.sep in which or "/" in which or os.path.isfile(user_path(which)) or not which
    path = user_path(which)
    if which and is_address(which) and not (path.anchor or os.path.lexists(path)):
        return _remote(which, search)
    if search.credentials is not None:
        if is_path:
            raise ConfigError(f"{which} is a path on this device, which needs no key; leave it out")
        return _remote(which, search)
    if is_path:
        path, (swarm, _, name) = path_of(which, must_run=must_run), which.partition("/")
        # a member's status names it as SWARM/NAME, in commands that a desk's user copies too
        if name and not os.path.lexists(path) and swarm in {one.swarm for one in own_keys().desks}:
            return _remote(name, search, swarm=swarm)
        return Local(path)
    state_dir = state_dir_of(which, must_run=must_run)
    if state_dir is not None and not desk_files():  # before `own_keys`, which imports HTTP and TLS
        return Local(state_dir)
    own = own_keys()
    if state_dir is not None and not _is_members_name(which, state_dir, own.desks):
        return Local(state_dir)
    if not own.has_any:
        return Local(user_path(which))
    try:
        return _remote(which, search)
    except NetworkError as error:
        if own.desks:
            raise
        raise NetworkError(
            f"there is no state directory {which}, and no node of that name here; on the network, "
            f"{error}"
        ) from None


def _is_members_name(which: str, state_dir: Path, desks: Sequence[Desk]) -> bool:
    """Return whether a desk knows a member of this name, and the folder here is of no node.

    Raises:
        ConfigError: it is of a node of another swarm, as from an earlier trial.
    """
    from p2pfl.access.files import node_ring
    from p2pfl.cli.resolve import path_text
    from p2pfl.storage.identity import node_of

    members = {
        node: desk
        for desk in desks
        for node, one in desk.ring.members.items()
        if nfc(one.name) == nfc(which) and not one.is_desk
    }
    if not members or (here := node_of(state_dir)) in members:
        return False
    if not here:
        return True
    node, desk = next(iter(members.items()))
    if (ring := node_ring(state_dir)) is not None and ring.is_related_to(desk.ring):
        return False
    raise ConfigError(
        one_line(
            f"'{which}' is both a node of this device and a member of swarm '{desk.swarm}'; give "
            f"{path_text(state_dir)} for the first, or {node[:8]} for the second"
        )
    )


def _remote(
    which: str | None, search: _Search, avoided: str = "", swarm: str | None = None
) -> Target:
    from p2pfl.cli.remote import find_member

    return find_member(which, search.interfaces, search.credentials, avoided, swarm)


def _running(at: str | None, search: _Search, options: Mapping[str, Any]) -> Target:
    from p2pfl.cli.resolve import is_running, own_keys, own_state_dirs

    if at is not None:
        found = _named(at, search, must_run=True)
        return Local(_only_running([found.state_dir], at)) if isinstance(found, Local) else found
    runs_here = any(map(is_running, own_state_dirs()))
    if search.credentials is None and (runs_here or not own_keys().desks):
        return Local(running_node(None))
    return _remote(None, search, options.get("member", ""))


def running_node(at: str | None) -> Path:
    """Return the state directory of the running node that `--at` names, or of the only one."""
    from p2pfl.cli.resolve import own_keys, own_state_dirs, path_of

    try:
        return _only_running(own_state_dirs() if at is None else [path_of(at, must_run=True)], at)
    except StateError:
        if not own_keys().desks:
            raise
    raise StateError(
        "a desk neither gives out keys nor changes them; type this on a member's device"
    )


def _only_running(given: Sequence[Path], at: str | None) -> Path:
    from p2pfl.cli.resolve import is_running, path_text

    running = [one for one in given if is_running(one)]
    if len(running) > 1:
        paths = " or ".join(map(path_text, running))
        raise ConfigError(f"{len(running)} nodes run on this device; give --at with {paths}")
    if not running:
        where = "on this device" if at is None else f"in {given[0]}"
        raise StateError(
            f"no node was found running {where}; give --at with the name or state directory of "
            "a member that runs"
        )
    return running[0]


target_argument = _with_target(
    click.argument(
        "which", metavar=_METAVAR, type=UserPath(path_type=str), shell_complete=state_dirs
    ),
    lambda which, search, _: _named(which, search),
)
"""Names a node, which need not run if it is of this device."""

target_option = _with_target(
    click.option(
        "--at",
        "which",
        metavar=_METAVAR,
        shell_complete=state_dirs,
        help="A running member. Default: the only one of this device, or at a desk any.",
    ),
    _running,
)
"""Names a running node; the default is never the `member` that the command decides about."""
