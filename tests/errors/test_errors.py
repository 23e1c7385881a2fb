"""The tree of errors says who is to blame."""

from __future__ import annotations

import inspect
import re

from p2pfl import errors
from p2pfl.errors import (
    CodeError,
    ConfigError,
    LearnerError,
    LockstepError,
    NetworkError,
    NoSamplesError,
    P2pflError,
    PeerError,
    PeerForeign,
    PeerGone,
    PeerTimeout,
    PeerUnreachable,
    PeerUntimely,
    ProgramError,
    ProtectionError,
    RunError,
    StateError,
    SumError,
    TaskError,
    UnknownMessageError,
    VersionError,
    WireError,
)

DEFINED = {
    name: kind
    for name, kind in inspect.getmembers(errors, inspect.isclass)
    if kind.__module__ == errors.__name__
}


def test_the_tree_in_the_docstring_is_the_tree():
    drawn, path = {}, []
    for line in (errors.__doc__ or "").splitlines():
        found = re.match(r"^([ │├└─]*)(\w+Error|Peer\w+)\b", line)
        if found:
            depth = len(found[1]) // 4
            path = [*path[: depth - 1], found[2]]
            drawn[found[2]] = path[-2] if len(path) > 1 else None
    assert drawn == {
        name: kind.__base__.__name__ if kind is not P2pflError else None
        for name, kind in DEFINED.items()
    }


def test_a_peers_fault_is_never_taken_for_ours():
    ours = {
        errors.OutOfMemoryError,
        errors.DeviceError,
        ConfigError,
        TaskError,
        CodeError,
        errors.RuleError,
        errors.SaveError,
        errors.PartialResultError,
        StateError,
        ProtectionError,
        LearnerError,
        NetworkError,
        SumError,
        LockstepError,
        ProgramError,
        NoSamplesError,
        RunError,
    }
    unreachable = {PeerUnreachable, PeerGone, PeerForeign, PeerUntimely}
    theirs = unreachable | {PeerError, PeerTimeout, WireError, VersionError, UnknownMessageError}
    assert ours | theirs | {P2pflError} == set(DEFINED.values())
    assert all(issubclass(kind, PeerError) == (kind in theirs) for kind in ours | theirs)
