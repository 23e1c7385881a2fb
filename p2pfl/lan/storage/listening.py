"""The address of a node's socket, for commands on its own device.

The journal has the advertised address, which may be a port that is forwarded only from outside.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from p2pfl.errors import ConfigError
from p2pfl.lan import addresses
from p2pfl.lan.storage.identity import JOURNAL
from p2pfl.lan.storage.journal import last_address
from p2pfl.support.atomic_write import atomic_write
from p2pfl.support.files import read_bounded

LISTENING = "listening"
"""Has `HOST:PORT` of the last start; p2pfl 0.16 did not write it."""


def save_listening(state_dir: Path, address: str) -> None:
    """Note where the node listens; a full disk does not keep it from starting."""
    with suppress(OSError), atomic_write(state_dir / LISTENING, private=True) as file:
        file.write(f"{address}\n".encode())


def saved_listening(state_dir: Path) -> str | None:
    """Return what `save_listening` has noted, whose host may be unspecified; None if it is lost."""
    try:
        text = read_bounded(state_dir / LISTENING).decode().strip()
        return addresses.join(*addresses.parse(text))
    except (OSError, ValueError, ConfigError):
        return None


def local_address(state_dir: Path) -> str | None:
    """Return where this device reaches the node; None if it was never started.

    Raises:
        StateError: its journal is needed, and cannot be read.
    """
    address = saved_listening(state_dir) or last_address(state_dir / JOURNAL)
    if address is None:
        return None
    host, port = addresses.parse(address)
    return addresses.join("127.0.0.1" if host in ("::", "0.0.0.0") else host, port)  # noqa: S104
