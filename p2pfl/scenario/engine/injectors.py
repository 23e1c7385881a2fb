"""The kinds of faults: one registered function each, which injects it on a stage."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from p2pfl.scenario.engine.stage import Stage, Undo
from p2pfl.scenario.engine.starving import Starving
from p2pfl.scenario.spec import FAULTS, FaultEvent, FaultKind

type Injector = Callable[..., Undo]
INJECTORS: dict[str, Injector] = {}


def fault(key: str, kind: FaultKind | None = None) -> Callable[[Injector], Injector]:
    """Register a kind of fault: a function that injects it and returns a function that undoes it.

    It is called with the stage, the event, and the indices of the affected nodes: one list, or one
    for each side or island (`FaultKind.who`).

    Args:
        key: its key in `[[faults.events]]`.
        kind: its description; None if it is already in `spec.FAULTS`.
    """
    if kind is not None:
        FAULTS[key] = kind

    def register(play: Injector) -> Injector:
        INJECTORS[key] = play
        return play

    return register


def is_users(key: str) -> bool:
    """Whether a user has registered this kind of fault."""
    return key in INJECTORS and getattr(INJECTORS[key], "__module__", "") != __name__


@fault("partition")
def _partition(stage: Stage, _: FaultEvent, *islands: Sequence[int]) -> Undo:
    return _undo_all([stage.cut(a, b) for a in islands for b in islands if a is not b])


@fault("one_way")
def _one_way(stage: Stage, _: FaultEvent, source: Sequence[int], target: Sequence[int]) -> Undo:
    return stage.cut(source, target)


@fault("hold")
def _hold(stage: Stage, _: FaultEvent, one: Sequence[int], other: Sequence[int]) -> Undo:
    return _undo_all([stage.hold(one, other), stage.hold(other, one)])


@fault("pause")
def _pause(stage: Stage, _: FaultEvent, nodes: Sequence[int]) -> Undo:
    # pauses nest: a node resumes when the last one ends
    return _undo_all([stage.pause(index) for index in nodes])


@fault("starve")
def _starve(stage: Stage, event: FaultEvent, nodes: Sequence[int]) -> Undo:
    return _undo_all([Starving(stage, at, event.cpu_share, event.every_s).end for at in nodes])


@fault("disk_full")
@fault("torn")
@fault("clock_jump")
def _damage(stage: Stage, event: FaultEvent, nodes: Sequence[int]) -> Undo:
    return _undo_all([stage.damage(index, event) for index in nodes])


def _undo_all(undos: Sequence[Undo]) -> Undo:
    return lambda: [undo() for undo in undos]
