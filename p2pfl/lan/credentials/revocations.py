"""Storage of deny lists, revocations, and evidence of equivocation.

    --deny NODE-ID          a local ban, which is not gossiped
    --deny-list FILE        signed revocations (`p2pfl cert revoke`) or bare node ids (local bans);
                            reloaded when it changes
    denials.jsonl           in the state directory: revocations received from peers
    evidence/<node>.json    in the state directory: two conflicting signed digests (`core.trust`)

A revocation is one line, `{"node": "3f2a...", "at": 1767225600, "proof": "..."}`; empty lines and
`#` comments are ignored. A list is accepted whole or not at all, and removing a line lifts no ban
while the node runs. Anybody can verify an evidence file on its own, because the node id is the
fingerprint of the signing key.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from p2pfl.config.base import spelt
from p2pfl.config.configuring import explain
from p2pfl.core.trust import EquivocationProof, contradict, revocation_bytes, statement_bytes
from p2pfl.core.wire.messages import Revocation, SignedDigest
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.keys import NODE_DIGITS, SIGNATURE_BYTES, NodeKey, SwarmKey, parse_node
from p2pfl.support.atomic_write import FileWatch, write_private
from p2pfl.support.files import no_permission, read_user_text
from p2pfl.support.presence import exists, is_dir
from p2pfl.support.system import make_folder

log = logging.getLogger(__name__)

DENIALS = "denials.jsonl"
EVIDENCE = "evidence"
CASES_MAX = 1000
"""Maximum number of evidence files; one per offender is enough."""

_LIST_MAX, _CASE_MAX = 2**20, 2**16
_CASES = "[0-9a-f]" * NODE_DIGITS + "*.json"
CASE_FORMAT = 2
_HEX = ConfigDict(extra="forbid", strict=True, val_json_bytes="hex", ser_json_bytes="hex")


# --- lists ---------------------------------------------------------------------------------------


class _Line(BaseModel):
    model_config = _HEX

    node: Annotated[
        str, spelt(f"[0-9a-f]{{{NODE_DIGITS}}}", f"{NODE_DIGITS} characters of 0 to 9 and a to f")
    ]
    at: Annotated[int, Field(ge=0, lt=2**53)]
    proof: Annotated[bytes, Field(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]


def sign(key: SwarmKey, node: str, at: int) -> Revocation:
    """Sign a revocation, which applies to the whole swarm.

    Args:
        key: the admission key.
        node: the id to revoke.
        at: time of revocation, Unix seconds.
    """
    return Revocation(node, at, key.authority.sign(revocation_bytes(Revocation(node, at, b""))))


def line(revocation: Revocation) -> bytes:
    """Encode an entry as one line of a deny list."""
    text = revocation.node
    if revocation.proof:
        text = _Line(node=text, at=revocation.at, proof=revocation.proof).model_dump_json()
    return f"{text}\n".encode()


def read(path: Path) -> dict[str, Revocation]:
    """Read a deny list, keyed by node; a signed entry takes precedence over a bare id.

    Raises:
        ConfigError: it cannot be read, or a line of it is neither a revocation nor a node id.
    """
    found: dict[str, Revocation] = {}
    lines = read_user_text(path, "deny list", _LIST_MAX).split("\n")
    for number, typed in enumerate(lines, start=1):
        text = typed.partition("#")[0].strip()
        if not text:
            continue
        try:
            if text.startswith("{"):
                revocation = Revocation(**_Line.model_validate_json(text).model_dump())
            else:
                revocation = Revocation(parse_node(text), 0, b"")
        except (ConfigError, ValidationError) as error:
            what = str(error)
            if isinstance(error, ValidationError):
                what = explain(error, _Line, "not a revocation")
            raise ConfigError(
                f"deny list {path}, line {number}: {what}; copy it again, or take the line out"
            ) from None
        if revocation.proof or revocation.node not in found:
            found[revocation.node] = revocation
    return found


class RevocationFiles:
    """The `RevocationList` of a real node.

    Args:
        remembered: `denials.jsonl` of its state directory.
        is_signed_by_admission_key: verifies a signature, as in `ports.Signer`.
        own: node ids given with `--deny`.
        shared: a deny list to watch.

    Raises:
        ConfigError: the shared list cannot be read, is damaged or of another swarm.
        StateError: `denials.jsonl` is damaged.
    """

    def __init__(
        self,
        remembered: Path,
        is_signed_by_admission_key: Callable[[bytes, bytes], bool],
        *,
        own: Iterable[str] = (),
        shared: Path | None = None,
    ) -> None:
        self._file = remembered
        self._is_admissions = is_signed_by_admission_key
        self._shared = None if shared is None else FileWatch(shared)
        self._known: dict[str, Revocation] = {}
        self._new = {node: Revocation(node, 0, b"") for node in own}
        if shared is not None:
            self._add(self._read_verified(shared))
        try:
            stored = read(remembered) if exists(remembered) else {}
        except ConfigError as error:
            if isinstance(error.__context__, PermissionError):
                raise StateError(no_permission(remembered)) from None
            raise StateError(f"{error}; or delete it: peers send the revocations again") from None
        # ignore revocations signed by an earlier admission key
        self._stored = {
            node: revocation for node, revocation in stored.items() if self._is_signed(revocation)
        }
        self._add(self._stored)

    def fresh(self) -> tuple[Revocation, ...]:
        """Return the entries added since the last call; the first call returns all."""
        if self._shared is not None and self._shared.has_changed():
            try:
                self._add(self._read_verified(self._shared.path))
            except ConfigError as error:
                log.warning("the last good deny list stays in force: %s", error)
        new, self._new = self._new, {}
        self._known |= new
        return tuple(new.values())

    def keep(self, revocation: Revocation) -> None:
        """Persist a verified revocation that was received from a peer."""
        if revocation.node in self._stored:
            return
        self._stored[revocation.node] = self._known[revocation.node] = revocation
        try:
            write_private(self._file, b"".join(map(line, self._stored.values())))
        except OSError as error:
            log.warning(
                "the revocation of %s is forgotten at the next start: %s", revocation.node, error
            )

    def _add(self, entries: Mapping[str, Revocation]) -> None:
        """Queue new entries, including signed ones that replace a local ban."""
        for node, revocation in entries.items():
            known = self._new.get(node) or self._known.get(node)
            if known is None or (revocation.proof and not known.proof):
                self._new[node] = revocation

    def _read_verified(self, shared: Path) -> Mapping[str, Revocation]:
        """Read a deny list and verify its signatures.

        Raises:
            ConfigError: as `read`; or a line is signed, and not by this swarm's admission key.
        """
        found = read(shared)
        for revocation in found.values():
            if revocation.proof and not self._is_signed(revocation):
                raise ConfigError(
                    f"deny list {shared}: the revocation of {revocation.node} is not signed by "
                    "this swarm's admission key; only a strict swarm has one. To ban a node "
                    "locally, list only its id"
                )
        return found

    def _is_signed(self, revocation: Revocation) -> bool:
        return self._is_admissions(revocation_bytes(revocation), revocation.proof)


# --- evidence ------------------------------------------------------------------------------------


class Case(BaseModel):
    """The content of an evidence file.

    Attributes:
        format: version of the file; 1 is that of p2pfl 0.1, and those of 0.2 do not state theirs.
        swarm: the swarm name, which the signatures cover.
        statements: two conflicting signed digests.
    """

    model_config = _HEX

    format: int = CASE_FORMAT
    swarm: Annotated[str, Field(min_length=1, max_length=64)]
    statements: tuple[SignedDigest, SignedDigest]


@dataclass(frozen=True, slots=True)
class EvidenceFiles:
    """Stores one equivocation proof per offender, for at most `CASES_MAX` nodes.

    Its methods block on the disk; call them off the event loop.

    Attributes:
        folder: created on first use.
        swarm: name of the swarm, which is signed too.
    """

    folder: Path
    swarm: str

    def __call__(self, evidence: EquivocationProof) -> None:
        """Write one proof; a failure only logs a warning."""
        node = evidence.first.node
        path = self.folder / f"{node}.json"
        try:
            make_folder(self.folder)
            if exists(path):
                return
            if len(list(self.folder.glob(_CASES))) >= CASES_MAX:
                log.warning("%s holds %d cases, no more are kept", self.folder, CASES_MAX)
                return
            case = Case(swarm=self.swarm, statements=(evidence.first, evidence.second))
            write_private(path, case.model_dump_json(indent=2).encode() + b"\n")
        except (OSError, ValueError) as error:
            log.warning("evidence against %s could not be kept: %s", node, error)
        else:
            log.warning("the evidence against %s is %s", node, path)

    def offenders(self) -> Iterator[str]:
        """Yield the ids of proven offenders; invalid files are logged and skipped."""
        for path in sorted(self.folder.glob(_CASES)):
            try:
                case = verify_evidence(path)
            except ConfigError as error:
                log.warning("%s", error)
                continue
            if case.swarm == self.swarm:
                yield case.statements[0].node


def verify_evidence(path: Path) -> Case:
    """Read an evidence file, and verify both signatures and the conflict.

    Raises:
        ConfigError: the file is unreadable or proves nothing.
    """
    from p2pfl.support.formats import check_format  # most nodes never have evidence

    data = read_user_text(path, "evidence", _CASE_MAX).encode()
    check_format(_format_of(data), CASE_FORMAT, f"evidence {path}")
    try:
        case = Case.model_validate_json(_upgrade(data))
    except ValidationError as error:
        raise ConfigError(
            f"{explain(error, Case, f'evidence {path}')}; it proves nothing"
        ) from None
    for number, statement in enumerate(case.statements, start=1):
        if not _is_signed(case.swarm, statement):
            raise ConfigError(
                f"evidence {path}: statement {number} is not signed by the key of "
                f"{statement.node[:NODE_DIGITS]}; it proves nothing"
            )
    if not contradict(*case.statements):
        raise ConfigError(f"evidence {path}: the two do not contradict; it proves nothing")
    return case


def _format_of(data: bytes) -> object:
    try:
        return json.loads(data)["format"]
    except ValueError, LookupError, TypeError, RecursionError:
        return None


def _upgrade(data: bytes) -> bytes:
    """Convert an evidence file of p2pfl 0.1 to the current format; return other data unchanged."""
    try:
        old = json.loads(data)
        for statement in old["statements"]:
            statement["node"] = old["node"]
            statement["proof"] = old["public_key"] + statement.pop("signature")
        return json.dumps({"swarm": old["run"], "statements": old["statements"]}).encode()
    except ValueError, LookupError, TypeError, OverflowError, RecursionError:
        return data


def _is_signed(swarm: str, statement: SignedDigest) -> bool:
    try:
        message = statement_bytes(swarm, statement)
    except OverflowError:  # a number too large for the wire format
        return False
    return NodeKey.is_signed(statement.node, message, statement.proof)


def evidence_paths(path: Path) -> Iterator[Path]:
    """List the evidence files of a path: a single file, a folder, or a state directory.

    Raises:
        ConfigError: there is no such path.
    """
    if not exists(path):
        raise ConfigError(f"there is no {path}; give a state directory or a file of evidence")
    if not is_dir(path):
        yield path
    else:
        folder = path / EVIDENCE
        yield from sorted((folder if is_dir(folder) else path).glob(_CASES))
