"""A node's state directory: its location, its lock, and the node's identity.

    node.key                  the private key; its fingerprint is the node id (keys.py)
    identity.json             node id, incarnation, swarm and model
    lock                      held while a node runs; contains the process id
    checkpoint*.safetensors   checkpoint_file.py
    journal.sqlite            journal.py
    keyring.json              p2pfl/access/files.py
    protection.json           protection.py
    ledger-count.json         ledger_count.py
    namesake-*.json           state_files.py
    quota.json                checkpoint_file.py
    run-data.json             p2pfl/build/next_run.py
    approved-study/           p2pfl/products/study/approval.py

The incarnation is incremented and synced before the node sends anything: peers trust the highest
one (SWIM, Das et al., DSN 2002), and reusing one would sign two models with the same number. If
identity.json is lost, the node therefore gets a new key. A node whose model may change takes
incarnations in advance, since the disk may be full when it needs one, and gives back the unused
ones when it ends. All files are private to their owner, even in a directory that already existed.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Literal

import platformdirs
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, ValidationError

from p2pfl.config.base import spelt
from p2pfl.config.configuring import explain
from p2pfl.core.parameters import Layout
from p2pfl.errors import StateError
from p2pfl.lan.credentials.keys import NODE_KEY, NodeKey
from p2pfl.machine.forks import close_on_fork
from p2pfl.storage.checkpoint_file import newest
from p2pfl.support.atomic_write import TEMPORARY, write_private
from p2pfl.support.files import read_bounded
from p2pfl.support.presence import exists
from p2pfl.support.system import LockFile, sync_directory

IDENTITY = "identity.json"
LOCK = "lock"
JOURNAL = "journal.sqlite"
QUESTIONS = "questions"
STUDY_FOLDER = "approved-study"
FORMAT = 2

NAME_BYTES_MAX = 200
"""Longest file name derived from a swarm or node name; file systems allow 255 bytes."""

_INCARNATIONS_AHEAD = 1000
_RESET_HINT = "delete {0}: the node then starts as a new one and keeps the model of its checkpoint"
_PERMISSION = "no permission; change its owner, or give another with --state-dir"
_FIXES = {
    errno.ENOTDIR: "it, or a directory above it, is a file; give another with --state-dir",
    errno.EACCES: _PERMISSION,
    errno.EPERM: _PERMISSION,
    errno.ENOSPC: "its disk is full; free some space",
    errno.ELOOP: f"it, or its file '{LOCK}', is a symbolic link that is not followed; delete it",
    errno.ENOLCK: "its file system does not support locks; give a local one with --state-dir",
}


class Identity(BaseModel):
    """The content of identity.json.

    Attributes:
        format: version of the file; 1 had random ids and is no longer supported.
        node: fingerprint of the node's key, 32 hex digits.
        incarnation: number of starts; 0 before the first.
        swarm, layout, values: swarm name, layout digest and parameter count; the layout is empty
            before the first start, and where the model may change.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    format: Literal[2] = 2
    node: Annotated[str, spelt("[0-9a-f]{32}", "32 characters of 0 to 9 and a to f")]
    incarnation: Annotated[int, Field(ge=0, lt=2**53)]
    swarm: str = Field(validation_alias=AliasChoices("swarm", "run"))  # "run" in p2pfl 0.1
    layout: str = ""
    values: Annotated[int, Field(ge=0)] = 0


@dataclass(slots=True)
class StateDir:
    """An open, exclusively locked state directory.

    Attributes:
        path: the directory.
        key: the node's private key.
        incarnation: number of starts, including this one.
    """

    path: Path
    key: NodeKey
    incarnation: int
    _lock: LockFile = field(repr=False)
    _stored: Identity = field(repr=False)

    @classmethod
    def open(cls, path: Path, *, swarm: str, layout: Layout | None) -> StateDir:
        """Create the directory if necessary, lock it, and durably increment the incarnation.

        Args:
            path: the directory; its parents are made too.
            swarm: name of the swarm.
            layout: the model's parameter layout; None if it may change.

        Raises:
            StateError: the directory is locked, unwritable or belongs to another swarm or model, or
                its identity or key is damaged or missing. Nothing has changed.
        """
        with _as_state_error(path):
            # check before locking too, so that another node's lock file stays untouched
            _check_owner(_read_identity(path), path, swarm, layout)
            with ExitStack() as on_error:
                lock = on_error.enter_context(closing(_acquire_lock(path)))
                stored = _read_identity(path)
                _check_owner(stored, path, swarm, layout)
                _clean_up(path)
                key = NodeKey.create(path / NODE_KEY) if stored is None else _load_key(path, stored)
                incarnation = 1 if stored is None else stored.incarnation + 1
                identity = Identity(
                    node=key.node,
                    incarnation=incarnation + (0 if layout else _INCARNATIONS_AHEAD),
                    swarm=swarm,
                    layout=layout.digest if layout else "",
                    values=layout.size if layout else 0,
                )
                _write(path, identity)
                on_error.pop_all()
        return cls(path, key, incarnation, lock, identity)

    @property
    def node(self) -> str:
        """This node's id, 32 hex digits."""
        return self.key.node

    def next_incarnation(self) -> None:
        """Count a further start within this process.

        Raises:
            StateError: those taken in advance are used up, and the directory takes no more.
        """
        if self.incarnation == self._stored.incarnation:
            with _as_state_error(self.path):
                self._store(self.incarnation + _INCARNATIONS_AHEAD)
        self.incarnation += 1

    def close(self) -> None:
        """Release the lock; idempotent."""
        if not self._lock.file.closed and self._stored.incarnation > self.incarnation:
            with suppress(OSError, StateError):
                if _read_identity(self.path) == self._stored:  # not if the user has deleted it
                    self._store(self.incarnation)
        self._lock.close()

    def _store(self, incarnation: int) -> None:
        identity = self._stored.model_copy(update={"incarnation": incarnation})
        _write(self.path, identity)
        self._stored = identity

    def __enter__(self) -> StateDir:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def node_key(path: Path, *, swarm: str) -> NodeKey:
    """Load the node key of a state directory, creating it if necessary.

    Safe while the node runs there.

    Args:
        path: the directory; created with its parents if missing.
        swarm: the swarm name to store in a new identity.

    Raises:
        StateError: its identity or key is damaged or gone, or it cannot be read or written.
    """
    with _as_state_error(path):
        stored = _read_identity(path)
        if stored is not None:
            return _load_key(path, stored)
        with closing(_acquire_lock(path)):
            key = NodeKey.create(path / NODE_KEY)
            _write(path, Identity(node=key.node, incarnation=0, swarm=swarm))
    return key


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Keep every node out of a state directory, which is created if necessary.

    Raises:
        StateError: a node runs there, or the block meets an `OSError`.
    """
    with _as_state_error(path), closing(_acquire_lock(path)):
        yield


def check_usable(path: Path) -> None:
    """Raise `StateError` if a state directory could not be made or written; it writes nothing."""
    existing = next(one for one in (path, *path.absolute().parents) if os.path.lexists(one))
    with _as_state_error(path):
        if not existing.is_dir():
            raise OSError(errno.ENOTDIR, "")
        if not os.access(existing, os.W_OK | os.X_OK):
            raise OSError(errno.EACCES, "")


def change_swarm(path: Path, swarm: str) -> None:
    """Let the node of a `locked` directory join another swarm and model, with the same id."""
    if (stored := _read_identity(path)) is not None:
        _write(path, stored.model_copy(update={"swarm": swarm, "layout": "", "values": 0}))


# --- location ------------------------------------------------------------------------------------


OWN_STATES: ContextVar[Path | None] = ContextVar("OWN_STATES", default=None)
"""Takes the place of the user's folder of states, for the nodes of a test."""


def default_path(swarm: str, name: str) -> Path:
    """The default state directory: `<user state directory>/<swarm>/<name>`.

    Characters that could leave the directory or trouble a file system are percent-encoded.

    Raises:
        StateError: this user has no home directory.
    """
    try:
        states = OWN_STATES.get() or Path(platformdirs.user_state_dir("p2pfl"))
    except RuntimeError:
        states = Path()
    if not states.is_absolute():
        raise StateError(
            "this user has no home directory to keep a node's state in; give --state-dir DIR, or "
            "set HOME"
        )
    return states / file_name(swarm) / file_name(name)


def device_path(swarm: str, host: str, layout: Layout | None = None) -> tuple[Path, str]:
    """Choose the state directory of an unnamed node, allowing for a changed host name.

    Args:
        host: the current host name.
        layout: the model to be trained; None only locates an existing node.

    Returns:
        The directory, and a note for the user that may be empty. If `host` has no directory and the
        swarm has exactly one other that can be resumed, that one is chosen.

    Raises:
        StateError: this user has no home directory.
    """
    path = default_path(swarm, host)
    others = sorted(file.parent for file in path.parent.glob(f"*/{LOCK}"))
    if not others or path in others:
        return path, ""
    if len(others) == 1 and _can_resume(others[0], swarm, layout):
        return others[0], "of this device under another host name; --name begins a new node"
    names = ", ".join(f"'{other.name}'" for other in others)
    return path, f"a new node; {names} had this swarm before: --state-dir or --name continues one"


def _can_resume(path: Path, swarm: str, layout: Layout | None) -> bool:
    """Whether a node with this model could start in the directory now."""
    try:
        stored = _read_identity(path)
        if layout is not None:
            _check_owner(stored, path, swarm, layout)
            return not is_in_use(path)
    except OSError, StateError:
        return False
    return True


def swarm_of(path: Path) -> str:
    """The swarm of a state directory.

    Raises:
        StateError: it is none, or cannot be read.
    """
    if (stored := _identity_of(path)) is None:
        raise StateError(
            f"{path} is not the state directory of a node; `p2pfl node` prints its own"
        )
    return stored.swarm


def node_of(path: Path) -> str:
    """The id of a state directory's node, or empty if it has none yet; raises `StateError`."""
    stored = _identity_of(path)
    return stored.node if stored else ""


def layout_of(path: Path) -> str:
    """The digest of a state directory's model, or empty if none is fixed; raises `StateError`."""
    stored = _identity_of(path)
    return stored.layout if stored else ""


def _identity_of(path: Path) -> Identity | None:
    with _as_state_error(path):
        return _read_identity(path)


def is_in_use(path: Path) -> bool:
    """Whether a node runs in a state directory.

    Raises:
        OSError: its lock file cannot be read.
    """
    (path / LOCK).stat()  # asking must not create it
    return LockFile(path / LOCK).is_held_elsewhere()


def file_name(text: str) -> str:
    """Encode any text as one harmless file name."""
    encoded = "".join(
        char
        if char.isalnum() or char in "_- " or (char == "." and at)
        else "".join(f"%{byte:02X}" for byte in char.encode())
        for at, char in enumerate(text)
    )
    if len(encoded.encode()) <= NAME_BYTES_MAX:
        return encoded
    digest = hashlib.sha256(text.encode()).hexdigest()[:16]
    return f"{encoded.encode()[: NAME_BYTES_MAX - 17].decode(errors='ignore')}-{digest}"


@contextmanager
def _as_state_error(path: Path) -> Iterator[None]:
    """Convert an `OSError` to a `StateError` that names the fix."""
    try:
        yield
    except OSError as error:
        reason = _FIXES.get(error.errno or 0, f"{error.strerror}; give another --state-dir")
        if (
            reason == _PERMISSION
            and error.filename
            and os.access(path, os.R_OK | os.W_OK | os.X_OK)
        ):
            reason = f"no permission for {error.filename}; give it the directory's owner"
        raise StateError(f"state directory {path} cannot be used: {reason}") from error


# --- files ---------------------------------------------------------------------------------------


def _load_key(path: Path, stored: Identity) -> NodeKey:
    """Load the node key and check it against the identity.

    Raises:
        OSError: it cannot be read.
        StateError: the key is damaged, missing, mismatched, or readable by others.
    """
    file = path / NODE_KEY
    try:
        key = NodeKey.load(file)
    except FileNotFoundError:
        raise StateError(
            f"{file} is missing, the key of node {stored.node}; put back a copy of it (mode 0600), "
            f"or {_RESET_HINT.format(IDENTITY)}"
        ) from None
    if key.node != stored.node:
        raise StateError(
            f"{file} is the key of node {key.node}, but {IDENTITY} is of node {stored.node}; put "
            f"back the two that belong together, or {_RESET_HINT.format(IDENTITY)}"
        )
    return key


def _read_identity(path: Path) -> Identity | None:
    """Read identity.json; None if it does not exist.

    Raises:
        OSError: it cannot be read.
        StateError: the file is damaged.
    """
    file = path / IDENTITY
    try:
        data = read_bounded(file)
    except FileNotFoundError:
        return None
    fix = f"put back a copy of it, or {_RESET_HINT.format('it')}"
    try:
        fields = json.loads(data)
        fields.pop("checksum", None)
        is_newer = data == _serialise(fields) and fields.get("format", FORMAT) > FORMAT
        identity = None if is_newer else Identity.model_validate(fields)
    except ValidationError as error:
        raise StateError(f"{explain(error, Identity, str(file))}; {fix}") from None
    except ValueError, AttributeError, TypeError, RecursionError:
        raise StateError(f"{file} is damaged: not the JSON that was written; {fix}") from None
    if identity is None:
        raise StateError(
            f"{file} has format {fields['format']}, and this p2pfl reads {FORMAT}; upgrade p2pfl"
        )
    if data != _serialise(fields):
        raise StateError(f"{file} is damaged: its checksum does not match; {fix}")
    return identity


def _write(path: Path, identity: Identity) -> None:
    write_private(path / IDENTITY, _serialise(identity.model_dump()))


def _serialise(fields: dict[str, object]) -> bytes:
    checksum = hashlib.sha256(json.dumps(fields).encode()).hexdigest()[:16]
    return json.dumps({**fields, "checksum": checksum}, indent=2).encode() + b"\n"


def _check_owner(stored: Identity | None, path: Path, swarm: str, layout: Layout | None) -> None:
    """Check that the directory belongs to this swarm and model.

    Raises:
        StateError: it does not.
    """
    if stored is None or (stored.incarnation, stored.swarm) == (0, "default"):
        return  # `p2pfl id` has made the key without being told the swarm
    if stored.swarm != swarm:
        owner = f"swarm '{stored.swarm}', but this node has swarm '{swarm}'"
    elif layout is None or stored.layout in ("", layout.digest):
        return
    else:
        if found := newest(path, training=False):  # it can name the difference
            from p2pfl.storage.checkpoint_of_0_1 import is_convertible

            if is_convertible(found, layout):
                return
            found.check_model(layout)
        owner = f"another model ({stored.values:,} values) than this node's ({layout.size:,})"
    raise StateError(
        f"state directory {path} belongs to {owner}; give this node another --state-dir, or "
        "delete that one"
    )


def _clean_up(path: Path) -> None:
    """Remove leftover temporary files, and make checkpoints and journals private."""
    for file in path.glob(TEMPORARY):
        file.unlink(missing_ok=True)
    for file in (*path.glob("checkpoint.*"), *path.glob("journal.*")):
        if stat.S_ISREG(file.lstat().st_mode):
            file.chmod(0o600)


def _acquire_lock(path: Path) -> LockFile:
    """Create the directory if necessary and lock it until the returned file is closed.

    Raises:
        OSError: it cannot be made.
        StateError: another process holds it.
    """
    if not exists(path):
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        sync_directory(path.parent)
    elif not any(path.iterdir()) and not path.stat().st_mode & stat.S_ISVTX:
        with suppress(PermissionError):  # writable, but owned by another user
            path.chmod(0o700)
    with ExitStack() as on_error:
        lock = on_error.enter_context(closing(LockFile(path / LOCK)))
        if not lock.acquire():
            raise StateError(
                f"state directory {path} is in use by {lock.holder()}; "
                "stop it, or give this node another --name or --state-dir"
            )
        on_error.pop_all()
    close_on_fork(lock.file)
    return lock
