"""What a running node tells its terminal: who came and went, how good the model is, what it awaits.

A line is printed only if it differs from the last one of its topic. Changes of state are told at
once. Figures, which change all the time, are told ever more rarely, and not while the swarm rests.
The score is told only when it has moved.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from p2pfl.core.events import ACCEPTED
from p2pfl.dashboard.attendance import Attendance
from p2pfl.dashboard.view import is_earlier
from p2pfl.dashboard.wording import result_text, run_text
from p2pfl.runtime.throttle import RATE_LIMITED
from p2pfl.support.units import size_text

_PAUSE_MIN_S = 5.0
_PAUSE_MAX_S = 60.0
_MOVED_SHARE = 0.01
"""A score that stays this close to the one that was told last only wavers."""
_FIGURE = re.compile(r"(?<= )-?\d+(?:\.\d+)?(?:e[-+]\d+)?")
_RUN_STEADY_S = 3.0
"""While sites agree on a spec, a run waits for somebody else every second."""

Status = Mapping[str, Any]


class NodeNews:
    """Turns a node's statuses into lines.

    Args:
        comparisons: returns the new lines on the swarm against training alone.
        verbose: tell the protocol's figures too, every few seconds.
        is_log: the lines go to a file or a program, which gets the protocol's figures too.
    """

    def __init__(
        self,
        comparisons: Callable[[], list[str]] = list,
        *,
        verbose: bool = False,
        is_log: bool = False,
    ) -> None:
        self._comparisons = comparisons
        self._verbose = verbose
        self._is_log = is_log
        self._attendance = Attendance()
        self._told: dict[str, str] = {}
        self._run = "", 0.0  # how it stands, and since when
        self._sealed_by: Sequence[str] | None = None
        self._figures_at = _PAUSE_MIN_S
        self._score = ""
        self._limits: set[str] = set()

    def lines(self, status: Status, now: float) -> list[str]:
        """What is new in a status; `now` is in seconds since the start."""
        was_resting = bool(self._told.get("rest"))
        changes = self._attendance.changes(status["members"], now)
        lines = self._result_lines(status, has_turned=bool(changes))
        if changes:
            lines.append(changes)
        is_resting = status["state"] == "resting"
        is_due = now >= self._figures_at and (self._verbose or not is_resting)
        if is_due or (is_resting and not was_resting):
            pause_s = min(max(now, _PAUSE_MIN_S), _PAUSE_MAX_S)
            self._figures_at = now + (_PAUSE_MIN_S if self._verbose else pause_s)
            lines += self._score_lines(status) + self._changed(_figures(status))
            lines += self._comparisons()
        lines += self._run_lines(run_text(status), now) + self._limit_lines(status["throttled"])
        return lines + self._changed(_states(status))

    def last_lines(self, status: Status) -> list[str]:
        """The result, if it has not been told when the node stops."""
        return self._changed({"result": _result_text(status)})

    def _result_lines(self, status: Status, *, has_turned: bool) -> list[str]:
        """Tell the first result of these sites, and the one that stands when one comes or goes.

        The seals in between differ only in their ids, so only `verbose` tells them.
        """
        progress = status.get("progress") or {}
        result = progress.get("result") or {}
        if result.get("sites") == self._sealed_by and not (has_turned or self._verbose):
            return []
        if progress.get("state") in ("ending", "ended"):
            return []  # the last lines tell it
        self._sealed_by = result.get("sites")
        return self._changed({"result": _result_text(status)})

    def _score_lines(self, status: Status) -> list[str]:
        score = _score_text(status)
        if not (self._verbose or _has_moved(self._score, score)):
            return []
        self._score = score
        is_detailed = self._verbose or self._is_log
        return self._changed({"score": _protocol_text(status) if is_detailed else score})

    def _run_lines(self, text: str, now: float) -> list[str]:
        if text != self._run[0]:
            self._run = text, now
        return self._changed({"run": text}) if now - self._run[1] >= _RUN_STEADY_S else []

    def _limit_lines(self, sentences: Sequence[str]) -> list[str]:
        """Tell a pause when it begins, and the rate limit once: it may bind at every exchange."""
        limits = {_FIGURE.sub("", text): text for text in sentences}
        begun = [text for limit, text in limits.items() if limit not in self._limits]
        self._limits = {*limits, *(one for one in self._limits if one.startswith(RATE_LIMITED))}
        return ["; ".join(begun)] if begun else []

    def _changed(self, topics: Mapping[str, str]) -> list[str]:
        lines = [text for topic, text in topics.items() if text and text != self._told.get(topic)]
        self._told |= topics
        return lines


def _states(status: Status) -> dict[str, str]:
    is_resting = status["state"] == "resting"
    return {
        "rest": "resting: no node learns anything new (train.rest_s)" if is_resting else "",
    }


def _result_text(status: Status) -> str:
    text = result_text(status)
    if not text:
        return ""
    result = status["progress"]["result"]
    if result.get("is_partial"):
        return f"partial result: {text}"
    is_interim = not result.get("is_final", True)
    return f"result so far: {text}" if is_interim else f"result: {text}"


def _has_moved(before: str, now: str) -> bool:
    """Whether two lines differ in a word, or noticeably in a figure."""
    if _FIGURE.split(before) != _FIGURE.split(now):
        return True
    pairs = zip(_FIGURE.findall(before), _FIGURE.findall(now), strict=True)
    return not all(math.isclose(float(old), float(new), rel_tol=_MOVED_SHARE) for old, new in pairs)


def _figures(status: Status) -> dict[str, str]:
    plan_left = status["plan_left"]
    is_downloading = status["state"] == "downloading"
    downloaded = f"downloading the swarm's model: {status['downloaded'] or 0:.0%}"
    return {
        "exchanges": _failure_text(status["exchanges"]),
        "plan": "" if plan_left is None else f"data plan: {size_text(plan_left)} left",
        "outlook": (status.get("progress") or {}).get("outlook", ""),
        "download": downloaded if is_downloading else "",
        "privacy": f"privacy: {status['privacy']['text']}" if status["privacy"] else "",
    }


def kept_model_text(status: Status) -> str:
    """Return what follows a score that is not of the present model."""
    name = status.get("scored_model")
    return f" (of the earlier model '{name}')" if is_earlier(name) else ""


def _score_text(status: Status) -> str:
    score = "" if status["accuracy"] is None else f"accuracy {status['accuracy']:.3f}"
    score = f"{score}  {status['test']}".strip()
    if score:
        score += kept_model_text(status)
    elif status["loss"] is not None:
        score = f"training loss {status['loss']:.3g}"
    peers = sum(member["status"] == "alive" for member in status["members"])
    return f"{score or status['state']}  peers {peers}"


def _protocol_text(status: Status) -> str:
    ended = _outcomes(status["exchanges"])
    return (
        f"cycle {status['cycles']}  age {status['age']}  {_score_text(status)}"
        f"  exchanges {sum(ended[outcome] for outcome in ACCEPTED)}"
        f"  staleness {status['staleness_cycles']:.2f}"
    )


def _failure_text(exchanges: Mapping[str, Mapping[str, int]]) -> str:
    ended = _outcomes(exchanges)
    if not ended or any(ended[outcome] for outcome in ACCEPTED):
        return ""
    return f"no exchange of models has succeeded yet; mostly: {ended.most_common(1)[0][0]}"


def _outcomes(exchanges: Mapping[str, Mapping[str, int]]) -> Counter[str]:
    return Counter(exchanges["initiator"]) + Counter(exchanges["responder"])
