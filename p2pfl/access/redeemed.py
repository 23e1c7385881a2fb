"""Keeps what a pairing code has brought, so that a start which fails has lost no code.

The file .code-TAG lies in the state directory and in this user's folder of states, and either is
enough. The key with which the code is asked for is stored first, in .code-TAG.caller, since the
giver answers that caller again if the first answer was lost.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock
from pydantic import BaseModel, ValidationError

from p2pfl.access import nearby
from p2pfl.access.calls import Pairing, parse_pairing
from p2pfl.access.files import users_states
from p2pfl.access.ring import RING_BYTES_MAX, Admitter, Ring
from p2pfl.errors import StateError, WireError
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.storage.identity import locked
from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import read_bounded


class _Giver(BaseModel):
    """Is stored among the fields of the ring; 0.19 stored none."""

    giver: Admitter = ""


@dataclass(frozen=True, slots=True)
class Redeemed:
    """What the code with the tag `tag` has brought, from the node with the id `giver`."""

    tag: str
    invitation: Invitation
    ring: Ring
    giver: str

    def keep(self, folder: Path) -> None:
        """Store it in a folder, unless it is there; the disk may refuse that."""
        with suppress(OSError):
            if _read(path := folder / _name(self.tag), self.tag) is None:
                fields = self.ring.model_dump() | {"giver": self.giver}
                text = json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
                write_private(path, f"{self.invitation.text}\n{text}")
            (folder / _caller_name(self.tag)).unlink(missing_ok=True)


def once(code: SwarmKey, state_dir: Path | None, redeem: Callable[[NodeKey], Pairing]) -> Redeemed:
    """Return what a code has brought, and call `redeem` if it has brought nothing yet.

    A lock lets several processes of one user start with one code at the same time.

    Args:
        state_dir: None if it is a default one, which only the swarm's name will tell.
        redeem: asks for the code, with the private key that it is given.

    Raises:
        StateError: the answer could not be stored, so the code was not used.
    """
    with ExitStack() as locks:
        folders = _locked_home(locks, is_needed=state_dir is None)
        places = [folder / _name(code.tag) for folder in filter(None, (state_dir, *folders))]
        for path in (*places, *nearby.files_named(_name(code.tag), state_dir)):
            if (found := _read(path, code.tag)) is not None:
                return found
        if state_dir is not None:
            locks.enter_context(locked(state_dir))
            folders.insert(0, state_dir)
        found = Redeemed(code.tag, *redeem(_caller(code.tag, folders)))
        for folder in folders:
            found.keep(folder)
    return found


def _locked_home(locks: ExitStack, *, is_needed: bool) -> list[Path]:
    """Return this user's folder of states in a list, which is empty if that cannot be used."""
    try:
        folder = users_states()
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        locks.enter_context(FileLock(folder / ".code.lock", mode=0o600))
    except StateError:
        if is_needed:
            raise
        return []
    except OSError as error:
        if is_needed:
            raise _unwritable(folder, error) from None
        return []
    return [folder]


def _caller(tag: str, folders: Sequence[Path]) -> NodeKey:
    """Return the key of an earlier try, or a new one; it is stored in the first folder for sure."""
    paths = [folder / _caller_name(tag) for folder in folders]
    key = next(filter(None, map(_stored_key, paths)), None) or NodeKey.new()
    for path in paths:
        try:
            write_private(path, key.pem().decode())
        except OSError as error:
            if path == paths[0]:
                raise _unwritable(path.parent, error) from None
    return key


def _stored_key(path: Path) -> NodeKey | None:
    with suppress(OSError, StateError):
        return NodeKey.load(path)
    return None


def _read(path: Path, tag: str) -> Redeemed | None:
    with suppress(OSError, WireError, ValidationError):
        data = read_bounded(path, 2 * RING_BYTES_MAX)
        giver = _Giver.model_validate_json(data.partition(b"\n")[2]).giver
        return Redeemed(tag, *parse_pairing(data), giver)
    return None


def _unwritable(folder: Path, error: OSError) -> StateError:
    return StateError(
        f"{folder} cannot be written ({error.strerror}), so the code was not used; mend that, or "
        "give another --state-dir"
    )


def _name(tag: str) -> str:
    return f".code-{tag}"


def _caller_name(tag: str) -> str:
    return f"{_name(tag)}.caller"
