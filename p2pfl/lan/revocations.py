"""Who may not take part: revocations that people made, and evidence against who was caught.

    --deny NODE-ID          this node's own opinion: obeyed here, told to nobody
    --deny-list FILE        lines of `p2pfl cert revoke`, signed by the admission key, or bare node
                            ids, which are an own opinion again; read anew whenever it changes
    denials.jsonl           in the state directory: signed revocations that peers passed on
    evidence/<node>.json    there too: two statements that no honest node signs (`core.trust`)

A line of a list is `{"node": "3f2a...", "at": 1767225600, "proof": "..."}`; empty ones, and those
that begin with `#`, say nothing. Rules of the file: a list is taken as a whole or not at all; who
is denied stays denied while the node runs, whatever becomes of a file. Evidence is verified from
its file alone, by anybody: the node's id is the fingerprint of the key that signed both statements.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from p2pfl.configuring import explain
from p2pfl.core.messages import Revocation, SignedDigest
from p2pfl.core.trust import EquivocationProof, contradict, revocation_bytes, statement_bytes
from p2pfl.errors import ConfigError, StateError
from p2pfl.files import read_user_file
from p2pfl.lan.atomic_write import FileWatch, atomic_write
from p2pfl.lan.keys import NODE_DIGITS, SIGNATURE_BYTES, NodeKey, SwarmKey, parse_node

log = logging.getLogger(__name__)

DENIALS = "denials.jsonl"
EVIDENCE = "evidence"
CASES_MAX = 1000
"""Of as many nodes: one case convicts a node as well as a thousand, and it can make any number."""

_LIST_MAX, _CASE_MAX = 2**20, 2**16
_CASES = "[0-9a-f]" * NODE_DIGITS + "*.json"
_HEX = ConfigDict(extra="forbid", strict=True, val_json_bytes="hex", ser_json_bytes="hex")


# --- lists ---------------------------------------------------------------------------------------


class _Line(BaseModel):
    model_config = _HEX

    node: Annotated[str, Field(pattern=rf"^[0-9a-f]{{{NODE_DIGITS}}}$")]
    at: Annotated[int, Field(ge=0, lt=2**53)]
    proof: Annotated[bytes, Field(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]


def sign(key: SwarmKey, node: str, at: int) -> Revocation:
    """A revocation for everybody in the swarm.

    Args:
        key: the admission key.
        node: who is denied.
        at: since when, Unix seconds.
    """
    return Revocation(node, at, key.authority.sign(revocation_bytes(Revocation(node, at, b""))))


def line(revocation: Revocation) -> bytes:
    """As it stands in a list."""
    text = revocation.node
    if revocation.proof:
        text = _Line(node=text, at=revocation.at, proof=revocation.proof).model_dump_json()
    return f"{text}\n".encode()


def read(path: Path) -> dict[str, Revocation]:
    """What a list says, by node; of two of one node the signed one, else the first.

    Raises:
        ConfigError: it cannot be read, or a line of it is neither a revocation nor a node id.
    """
    found: dict[str, Revocation] = {}
    for number, raw in enumerate(
        read_user_file(path, "deny list", _LIST_MAX).split(b"\n"), start=1
    ):
        try:
            text = raw.decode().strip()
            if not text or text.startswith("#"):
                continue
            if text.startswith("{"):
                revocation = Revocation(**_Line.model_validate_json(text).model_dump())
            else:
                revocation = Revocation(parse_node(text), 0, b"")
        except ValueError as error:
            what = error if isinstance(error, ConfigError) else "not text"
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
        is_signed_by_admission_key: whether a signature is the admission key's, as in `ports.Signer`.
        own: node ids that are denied here.
        shared: a deny list to watch.

    Raises:
        ConfigError: the shared list cannot be read, is damaged or of another swarm.
        StateError: what was remembered is damaged.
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
            self._take(self._of_this_swarm(shared))
        try:
            kept = read(remembered) if remembered.exists() else {}
        except ConfigError as error:
            raise StateError(f"{error}; or delete it: peers tell it again") from None
        # of a swarm whose key was another, what peers said has no weight any more
        self._kept = {
            node: revocation for node, revocation in kept.items() if self._is_signed(revocation)
        }
        self._take(self._kept)

    def fresh(self) -> tuple[Revocation, ...]:
        """Denials that came to the list since this was last asked; all of them at first."""
        if self._shared is not None and self._shared.has_changed():
            try:
                self._take(self._of_this_swarm(self._shared.path))
            except ConfigError as error:
                log.warning("the last good deny list stays in force: %s", error)
        new, self._new = self._new, {}
        self._known |= new
        return tuple(new.values())

    def keep(self, revocation: Revocation) -> None:
        """Remember what a peer told; it was found to be signed."""
        if revocation.node in self._kept:
            return
        self._kept[revocation.node] = self._known[revocation.node] = revocation
        try:
            with atomic_write(self._file, private=True) as file:
                file.writelines(map(line, self._kept.values()))
        except OSError as error:
            log.warning(
                "the revocation of %s is forgotten at the next start: %s", revocation.node, error
            )

    def _take(self, denials: Mapping[str, Revocation]) -> None:
        """An own opinion that turns out to be signed is news again."""
        for node, revocation in denials.items():
            known = self._new.get(node) or self._known.get(node)
            if known is None or (revocation.proof and not known.proof):
                self._new[node] = revocation

    def _of_this_swarm(self, shared: Path) -> Mapping[str, Revocation]:
        """What a shared list says.

        Raises:
            ConfigError: as `read`; or a line is signed, and not by this swarm's admission key.
        """
        found = read(shared)
        for revocation in found.values():
            if revocation.proof and not self._is_signed(revocation):
                raise ConfigError(
                    f"deny list {shared}: the revocation of {revocation.node} "
                    f"is not signed by this swarm's "
                    "admission key; only a strict swarm has one. A line that is "
                    "only the node id is "
                    "obeyed by this node alone"
                )
        return found

    def _is_signed(self, revocation: Revocation) -> bool:
        return self._is_admissions(revocation_bytes(revocation), revocation.proof)


# --- evidence ------------------------------------------------------------------------------------


class Case(BaseModel):
    """A file that convicts a node.

    Attributes:
        swarm: in which it was said.
        statements: the two that contradict each other.
    """

    model_config = _HEX

    swarm: Annotated[str, Field(min_length=1, max_length=64)]
    statements: tuple[SignedDigest, SignedDigest]


@dataclass(frozen=True, slots=True)
class EvidenceFiles:
    """Keeps what a node finds out about others: one case of each, of `CASES_MAX` nodes at most.

    It waits for the disk, and is to be called off the event loop.

    Attributes:
        folder: where; made when it is needed.
        swarm: name of the swarm, which is signed too.
    """

    folder: Path
    swarm: str

    def __call__(self, evidence: EquivocationProof) -> None:
        """Write one case; a disk that is full costs the proof and nothing else."""
        node = evidence.first.node
        path = self.folder / f"{node}.json"
        try:
            self.folder.mkdir(mode=0o700, exist_ok=True)
            if path.exists():
                return
            if len(list(self.folder.glob(_CASES))) >= CASES_MAX:
                log.warning("%s holds %d cases, no more are kept", self.folder, CASES_MAX)
                return
            case = Case(swarm=self.swarm, statements=(evidence.first, evidence.second))
            with atomic_write(path, private=True) as file:
                file.write(case.model_dump_json(indent=2).encode() + b"\n")
        except (OSError, ValueError) as error:
            log.warning("evidence against %s could not be kept: %s", node, error)
        else:
            log.warning("the evidence against %s is %s", node, path)

    def offenders(self) -> Iterator[str]:
        """The nodes that the files convict; a file that convicts nobody is left out, and logged."""
        for path in sorted(self.folder.glob(_CASES)):
            try:
                case = verify_evidence(path)
            except ConfigError as error:
                log.warning("%s", error)
                continue
            if case.swarm == self.swarm:
                yield case.statements[0].node


def verify_evidence(path: Path) -> Case:
    """Read a file of evidence and check all that it claims.

    Raises:
        ConfigError: it cannot be read, or does not convict anybody.
    """
    data = read_user_file(path, "evidence", _CASE_MAX)
    try:
        case = Case.model_validate_json(_upgrade(data))
    except ValidationError as error:
        raise ConfigError(
            f"{explain(error, Case, f'evidence {path}')}; it convicts nobody"
        ) from None
    for number, statement in enumerate(case.statements, start=1):
        if not _is_signed(case.swarm, statement):
            raise ConfigError(
                f"evidence {path}: statement {number} is not signed by the key of "
                f"{statement.node[:NODE_DIGITS]}; it convicts nobody"
            )
    if not contradict(*case.statements):
        raise ConfigError(f"evidence {path}: the two do not contradict; it convicts nobody")
    return case


def _upgrade(data: bytes) -> bytes:
    """Convert an evidence file of p2pfl 0.1 to the current format; return other data unchanged."""
    try:
        old = json.loads(data)
        for statement in old["statements"]:
            statement["node"] = old["node"]
            statement["proof"] = old["public_key"] + statement.pop("signature")
        return json.dumps({"swarm": old["run"], "statements": old["statements"]}).encode()
    except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
        return data


def _is_signed(swarm: str, statement: SignedDigest) -> bool:
    try:
        said = statement_bytes(swarm, statement)
    except OverflowError:  # a number that no node can say
        return False
    return NodeKey.is_signed(statement.node, said, statement.proof)


def evidence_paths(path: Path) -> Iterator[Path]:
    """The files of evidence that a path stands for: itself, its own, or a state directory's.

    Raises:
        ConfigError: there is no such path.
    """
    if not path.exists():
        raise ConfigError(f"there is no {path}; give a state directory or a file of evidence")
    if not path.is_dir():
        yield path
    else:
        folder = path / EVIDENCE
        yield from sorted((folder if folder.is_dir() else path).glob(_CASES))
