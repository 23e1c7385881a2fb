"""Options and credentials with which read-only commands reach a swarm that has a key."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pfl.cli.options import UserPath, combine
from p2pfl.errors import ConfigError, StateError

if TYPE_CHECKING:
    from p2pfl.lan.credentials.certificates import Credentials

KEY_HELP = (
    "The swarm's key, as `p2pfl key new` prints it; others on this device can read it with `ps`, "
    "which --key-file avoids."
)
KEY_FIX = (
    "pair this device (`p2pfl pair` at a member, then `p2pfl watch --join CODE` here), or give "
    "--key-file FILE, or in a strict swarm --cert FILE --state-dir DIR"
)
"""Hint for reading a swarm with a key; an outsider cannot tell whether it is strict."""

observer_options = combine(
    click.option(
        "--interface",
        "interfaces",
        multiple=True,
        metavar="NAME",
        help="Interface or address to search on (repeatable); all real ones if not given.",
    ),
    click.option("--key", metavar="TEXT", help=KEY_HELP),
    click.option("--key-file", type=UserPath(), metavar="FILE", help="File with the swarm's key."),
    click.option(
        "--cert", type=UserPath(), metavar="FILE", help="Strict swarm: certificate of a node here."
    ),
    click.option(
        "--state-dir",
        type=UserPath(),
        metavar="DIR",
        help="State directory of a node here, for its key.",
    ),
)
"""Options of read-only commands: the interfaces, and the arguments of `observer`."""


def observer(
    *, key: str | None, key_file: str | None, cert: str | None, state_dir: str | None
) -> Credentials | None:
    """Return credentials for reading a swarm; None for an open swarm.

    Raises:
        ConfigError: the options are invalid or incomplete.
        StateError: the node's key cannot be read.
    """
    from p2pfl.lan.credentials.certificates import Credentials
    from p2pfl.lan.credentials.invitation import Access
    from p2pfl.lan.credentials.keys import NODE_KEY, NodeKey

    if cert is None and key is None and key_file is None and state_dir is not None:
        if (saved := saved_credentials(Path(state_dir))) is None:
            raise ConfigError("--state-dir alone grants no access; add --cert FILE")
        return saved
    access = Access.of(key=key, key_file=key_file, cert=cert)
    if access.tag is None:
        return None
    if access.swarm_key is not None:
        return Credentials.observer(access.swarm_key)
    if state_dir is None:
        raise ConfigError("--cert needs the node's private key; add --state-dir of that node")
    file = Path(state_dir, NODE_KEY)
    try:
        return access.credentials(NodeKey.load(file), allow_read_only=True)
    except OSError as error:
        raise StateError(f"{file}: {error.strerror}; give the --state-dir of a node") from None


def saved_credentials(state_dir: Path) -> Credentials | None:
    """Return credentials from the key or certificate of a node's last start; None if it had none.

    Raises:
        ConfigError, StateError: its certificate or private key cannot be used any more.
    """
    from p2pfl.access.files import node_ring
    from p2pfl.lan.credentials.certificates import Credentials
    from p2pfl.storage.protection import access_of, certificate_of

    if (cert := certificate_of(state_dir)) is not None:
        return observer(key=None, key_file=None, cert=cert, state_dir=str(state_dir))
    try:
        ring = node_ring(state_dir) if access_of(state_dir) == "key" else None
    except ConfigError:
        return None
    return Credentials.observer(ring.key) if ring else None
