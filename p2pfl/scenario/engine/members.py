"""What each node has contributed to a run with an end, on either engine.

It is read from the node's last status, which both engines have, and from its counted events.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from p2pfl.scenario.engine.observe import Recorder
from p2pfl.scenario.engine.program import Reports
from p2pfl.scenario.spec.selectors import ByName
from p2pfl.scenario.trace import Floats, Member

type Status = Mapping[str, Any]

_STUCK_S = 10.0
"""By then a node has met the others, and has said how their models differ."""


def members(
    statuses: Mapping[int, Status],
    recorder: Recorder,
    reports: Reports | None,
    names: Sequence[str],
    step_s: Floats,
) -> Mapping[str, Member]:
    """Describe the nodes that have a status, which is given by their index."""
    found = {}
    for index, status in sorted(statuses.items()):
        mixed_with = {names[other] for other in recorder.partners(index)}
        steps = max(int(recorder.steps[index]), status["own_steps"])
        steps = reports.steps[index] if reports else steps
        progress = status.get("progress") or {}
        final = _final_result(status)
        found[names[index]] = Member(
            layout=status["layout"],
            parameters=status["parameters"],
            steps=steps,
            stepping_s=steps * float(step_s[index]),
            partners=frozenset(_partners(status, mixed_with) & {*names} - {names[index]}),
            is_private=status.get("privacy") is not None,
            is_limited_by_line=progress.get("limited_by") == "line",
            epochs=progress.get("epochs", 0),
            progress=progress.get("share", 0.0),
            sealed=final.get("id", ""),
            trainers=frozenset(final.get("trained_by", ())),
            shortfall=final.get("shortfall", ""),
            reported=reports.reported(index) if reports else {},
        )
    return ByName(found)


def _final_result(status: Status) -> Status:
    """What the status tells of the seal that has ended its run; empty without one."""
    progress = status.get("progress") or {}
    result = progress.get("result") or {}
    return result if progress.get("state") == "ended" and result.get("is_final") else {}


def _partners(status: Status, mixed_with: set[str]) -> set[str]:
    """Runs by epochs need no exchanges: their seal tells, and before it whom they met."""
    progress = status.get("progress") or {}
    if not (progress.get("epochs") or progress.get("members")):
        return mixed_with
    if final := _final_result(status):
        return {*final["trained_by"]}
    return mixed_with | {one["name"] for one in status["members"] if one["is_met"]}


def have_unlike_models(statuses: Collection[Status]) -> bool:
    """Whether some of these nodes cannot mix."""
    return len({status["layout"] for status in statuses}) > 1


def are_stuck(statuses: Collection[Status]) -> bool:
    """Whether all these nodes wait for members, among which are some that they cannot mix with."""
    return have_unlike_models(statuses) and all(
        (one.get("progress") or {}).get("state") == "waiting" and one["uptime_s"] > _STUCK_S
        for one in statuses
    )
