"""The state directory of one node: who it is, and that it runs only once.

    node.key                          keys.py: the key whose fingerprint is the node id
    identity.json                     node id, incarnation, and the swarm and model it belongs to
    lock                              held (flock) while a node runs; says which process holds it
    checkpoint.safetensors            checkpoint.py
    checkpoint.previous.safetensors
    journal.sqlite                    journal.py

Rule of the file: the incarnation is raised and on the disk before the node says its first word,
because peers believe the higher one (SWIM, Das et al., DSN 2002), and who used a number twice would
have signed two models for it. So a key goes with its count of starts: where that is gone, the node
is a new one, under a new key. All files are readable by their owner alone, also where the directory
was there before.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Annotated, Literal

import platformdirs
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, ValidationError

from p2pfl.configuring import explain
from p2pfl.core.parameters import Layout
from p2pfl.errors import StateError
from p2pfl.files import read_bounded
from p2pfl.lan.atomic_write import TEMPORARY, atomic_write, sync_directory
from p2pfl.lan.keys import NODE_KEY, NodeKey

IDENTITY = "identity.json"
LOCK = "lock"
JOURNAL = "journal.sqlite"

NAME_BYTES_MAX = 200
"""Longest file name made of a swarm's or node's name; file systems end at 255."""

_NEW = "delete {0}: the node then starts as a new one and keeps the model of its checkpoint"
_PERMISSION = "no permission; change its owner, or give another with --state-dir"
_FIXES = {
    errno.ENOTDIR: "it, or a directory above it, is a file; give another with --state-dir",
    errno.EACCES: _PERMISSION,
    errno.EPERM: _PERMISSION,
    errno.ENOSPC: "its disk is full; free some space",
    errno.ELOOP: f"it, or its file '{LOCK}', is a symbolic link that is not followed; delete it",
    errno.ENOLCK: "its file system knows no locks; give a local one with --state-dir",
}


class Identity(BaseModel):
    """What identity.json says.

    Attributes:
        format: 1 had an id that no key stands for; no node uses it any more.
        node: fingerprint of the node's key, 32 hex digits.
        incarnation: how often the node was started; 0 where it only has a key yet.
        swarm, layout, values: the swarm, and digest and length of the model, it was made for; no
            layout where it only has a key yet.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    format: Literal[2] = 2
    node: Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]
    incarnation: Annotated[int, Field(ge=0, lt=2**53)]
    swarm: str = Field(validation_alias=AliasChoices("swarm", "run"))  # "run" in p2pfl 0.1
    layout: str = ""
    values: Annotated[int, Field(ge=0)] = 0


@dataclass(frozen=True, slots=True)
class StateDir:
    """An open state directory; nobody else can open it until it is closed.

    Attributes:
        path: the directory.
        key: the node's.
        incarnation: how often this node was started, this time included.
    """

    path: Path
    key: NodeKey
    incarnation: int
    _lock: IO[str] = field(repr=False)

    @classmethod
    def open(cls, path: Path, *, swarm: str, layout: Layout) -> StateDir:
        """Take the directory, making it if there is none, and count this start durably.

        Args:
            path: the directory; its parents are made too.
            swarm: name of the swarm.
            layout: of the model this node trains.

        Raises:
            StateError: another process holds it, it belongs to another swarm or model, its identity
                or key is damaged or gone, or it cannot be written. Incarnation and files are as
                they were.
        """
        with _explained(path):
            # looked at before anything is touched: another's directory keeps even its lock file
            _check_owner(_identity(path), path, swarm, layout)
            lock = _locked(path)
            try:
                known = _identity(path)
                _check_owner(known, path, swarm, layout)
                _tidy(path)
                key = NodeKey.create(path / NODE_KEY) if known is None else _key(path, known)
                starts = 1 if known is None else known.incarnation + 1
                now = Identity(
                    node=key.node,
                    incarnation=starts,
                    swarm=swarm,
                    layout=layout.digest,
                    values=layout.size,
                )
                _write(path, now)
            except BaseException:
                lock.close()
                raise
        return cls(path, key, starts, lock)

    @property
    def node(self) -> str:
        """This node's id, 32 hex digits."""
        return self.key.node

    def close(self) -> None:
        """Let others have it; closing twice does nothing."""
        self._lock.close()

    def __enter__(self) -> StateDir:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def node_key(path: Path, *, swarm: str) -> NodeKey:
    """The key of the node whose state directory this is; made if there is none.

    Safe while the node runs there.

    Args:
        path: the directory; made, with its parents, if there is none.
        swarm: name of the swarm, for a new one.

    Raises:
        StateError: its identity or key is damaged or gone, or it cannot be read or written.
    """
    with _explained(path):
        known = _identity(path)
        if known is not None:
            return _key(path, known)
        with _locked(path):
            key = NodeKey.create(path / NODE_KEY)
            _write(path, Identity(node=key.node, incarnation=0, swarm=swarm))
    return key


# --- where ---------------------------------------------------------------------------------------


def default_path(swarm: str, name: str) -> Path:
    """Where a node keeps its state unless told otherwise: the user's state directory / swarm /
    name.

    Characters that could leave the directory or trouble a file system are percent-encoded.

    Raises:
        StateError: this user has no home directory.
    """
    try:
        states = Path(platformdirs.user_state_dir("p2pfl"))
    except RuntimeError:
        states = Path()
    if not states.is_absolute():
        raise StateError(
            "this user has no home directory to keep a node's state in; give --state-dir DIR, or "
            "set HOME"
        )
    return states / _file_name(swarm) / _file_name(name)


def device_path(swarm: str, host: str, layout: Layout | None = None) -> tuple[Path, str]:
    """Where this device keeps its node of a swarm, if nobody has named it: host names change.

    Args:
        host: this device's name now.
        layout: of the model that a node is to train there; None only looks for the one that is.

    Returns:
        The directory: that of `host`, or where there is none yet, that of the one other node of the
        swarm, unless it runs now and another is to start. And what people should know of that
        choice, or nothing.

    Raises:
        StateError: this user has no home directory.
    """
    path = default_path(swarm, host)
    others = sorted(file.parent for file in path.parent.glob(f"*/{LOCK}"))
    if not others or path in others:
        return path, ""
    if len(others) == 1 and _can_go_on(others[0], swarm, layout):
        return others[0], "of this device under another host name; --name begins a new node"
    names = ", ".join(f"'{other.name}'" for other in others)
    return path, f"a new node; {names} had this swarm before: --state-dir or --name continues one"


def _can_go_on(path: Path, swarm: str, layout: Layout | None) -> bool:
    """Whether the node whose state this is could be started now, with that model."""
    try:
        known = _identity(path)
        if layout is not None:
            _check_owner(known, path, swarm, layout)
            with (path / LOCK).open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except (OSError, StateError):
        return False
    return True


def _file_name(text: str) -> str:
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
def _explained(path: Path) -> Iterator[None]:
    """Says what the operating system does not let us do here, as a `StateError`."""
    try:
        yield
    except OSError as error:
        reason = _FIXES.get(error.errno or 0, f"{error.strerror}; give another --state-dir")
        raise StateError(f"state directory {path} cannot be used: {reason}") from error


# --- what lies there -----------------------------------------------------------------------------


def _key(path: Path, known: Identity) -> NodeKey:
    """The key that the identity names.

    Raises:
        OSError: it cannot be read.
        StateError: it is damaged, gone, another's, or others can read it.
    """
    file = path / NODE_KEY
    try:
        key = NodeKey.load(file)
    except FileNotFoundError:
        raise StateError(
            f"{file} is gone, the key of node {known.node}; put back a copy of it (mode 0600), or "
            + _NEW.format(IDENTITY)
        ) from None
    if key.node != known.node:
        raise StateError(
            f"{file} is the key of node {key.node}, but {IDENTITY} is of node {known.node}; put "
            f"back the two that belong together, or {_NEW.format(IDENTITY)}"
        )
    return key


def _identity(path: Path) -> Identity | None:
    """The identity of the node whose directory this is, None where there is none.

    Raises:
        OSError: it cannot be read.
        StateError: it is not what was written.
    """
    file = path / IDENTITY
    try:
        data = read_bounded(file)
    except FileNotFoundError:
        return None
    fix = f"put back a copy of it, or {_NEW.format('it')}"
    try:
        fields = json.loads(data)
        fields.pop("checksum", None)
        identity = Identity.model_validate(fields)
    except ValidationError as error:
        raise StateError(f"{explain(error, Identity, str(file))}; {fix}") from None
    except (ValueError, AttributeError, TypeError, RecursionError):
        raise StateError(f"{file} is damaged: not the JSON that was written; {fix}") from None
    if data != _rendered(fields):
        raise StateError(f"{file} is damaged: its checksum does not fit; {fix}")
    return identity


def _write(path: Path, identity: Identity) -> None:
    with atomic_write(path / IDENTITY, private=True) as file:
        file.write(_rendered(identity.model_dump()))


def _rendered(fields: dict[str, object]) -> bytes:
    checksum = hashlib.sha256(json.dumps(fields).encode()).hexdigest()[:16]
    return json.dumps({**fields, "checksum": checksum}, indent=2).encode() + b"\n"


def _check_owner(known: Identity | None, path: Path, swarm: str, layout: Layout) -> None:
    """See that a directory is of this swarm and model.

    Raises:
        StateError: it is of another.
    """
    if known is None or (known.swarm, known.layout or layout.digest) == (swarm, layout.digest):
        return
    model = f", model {known.layout} ({known.values:,} values)" if known.layout else ""
    raise StateError(
        f"state directory {path} belongs to swarm '{known.swarm}'{model}, but "
        f"this node is of swarm "
        f"'{swarm}', model {layout.digest} ({layout.size:,} values); give this node another "
        "--state-dir, or delete that one"
    )


def _tidy(path: Path) -> None:
    """Take what a crash left, and from others what they could read of an earlier start."""
    for file in path.glob(TEMPORARY):
        file.unlink(missing_ok=True)
    for file in (*path.glob("checkpoint.*"), *path.glob("journal.*")):
        if stat.S_ISREG(file.lstat().st_mode):
            file.chmod(0o600)


def _locked(path: Path) -> IO[str]:
    """The directory's lock, held until it is closed; the directory is made if there is none.

    Raises:
        OSError: it cannot be made.
        StateError: another process holds it.
    """
    if not path.exists():
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        sync_directory(path.parent)
    elif not any(path.iterdir()) and not path.stat().st_mode & stat.S_ISVTX:
        with suppress(PermissionError):  # another's, who lets us write here
            path.chmod(0o700)
    # no link is followed: what is opened is cut to length
    handle = os.open(path / LOCK, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    file = open(handle, "r+", encoding="ascii", errors="replace")  # noqa: SIM115, PTH123 (held)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        pid = file.read(32).strip()
        file.close()
        holder = f"process {pid}" if pid.isdecimal() else "another process"
        raise StateError(
            f"state directory {path} is in use by {holder}; "
            "stop it, or give this node another --name or --state-dir"
        ) from None
    except OSError:
        file.close()
        raise
    file.truncate(0)
    file.write(f"{os.getpid()}\n")
    file.flush()
    return file
