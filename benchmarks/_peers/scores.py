"""The scores of the models that a race of peers.py has kept, and the time to another's score."""

from __future__ import annotations

import math
from collections import defaultdict
from pathlib import Path
from statistics import fmean

from _peers.cases import Run
from _peers.track import marks
from _peers.work import TEXTS, WORKS, Work, load
from safetensors.torch import load_file

Curve = list[tuple[float, float]]
"""Seconds and scores, in the order of time."""

_LAST_ROUNDS = 5


def _kept(folder: Path) -> list[tuple[float, int, Path]]:
    """Return each model's seconds, holder and file, in the order of time."""
    names = [(*file.stem.split("-"), file) for file in folder.glob("*.safetensors")]
    return sorted((float(seconds), int(holder), file) for seconds, holder, file in names)


def curve(run: Run, folder: Path) -> Curve:
    """Score the models of each moment.

    Where every device has its own, each gets another part of the test rows. That estimates their
    mean score at the cost of one. Of a server's rounds, the last few are scored, and the newest
    at each mark.
    """
    work, kept, due = WORKS[run.case.work], _kept(folder), marks(run)
    model, moments = work.model(), defaultdict(list)
    if run.runner in ("gossip", "alone"):
        for seconds, _, file in kept:
            reached = max((one for one in due if one <= seconds + 0.01), default=0)
            moments[reached].append((seconds, file))
    else:
        newest = [[one for one in kept if one[0] <= mark][-1:] for mark in due]
        for seconds, _, file in {*kept[-_LAST_ROUNDS:], *(one[0] for one in newest if one)}:
            moments[seconds].append((seconds, file))
    points = []
    for _, files in sorted(moments.items()):
        scores = [
            work.score(load(model, load_file(file)), part, len(files))
            for part, (_, file) in enumerate(files)
        ]
        points.append((max(seconds for seconds, _ in files), fmean(scores)))
    return points


def by_text(run: Run, folder: Path) -> dict[str, list[float]]:
    """Return the loss on each text, for the last model of each holder and for the untrained one."""
    work = WORKS[run.case.work]
    is_shared = run.runner not in ("gossip", "alone")
    last = {
        "untrained" if not seconds else "all" if is_shared else TEXTS[holder]: file
        for seconds, holder, file in _kept(folder)
    }
    model = work.model()
    return {
        name: work.scores(load(model, load_file(file))).view(-1, len(TEXTS)).mean(0).tolist()
        for name, file in last.items()
    }


def score_at(points: Curve, seconds: float) -> float:
    """Return the newest score at that time, or NaN. A model may be kept a little after its mark."""
    return next((score for at, score in reversed(points) if at <= seconds * 1.01 + 0.5), math.nan)


def best_score(work: Work, points: Curve) -> float:
    return max((score for _, score in points), key=work.merit, default=math.nan)


def seconds_to(work: Work, points: Curve, target: float) -> float:
    """Return when the first model was kept that is as good as the target; infinite if none is."""
    return next((at for at, score in points if work.merit(score) >= work.merit(target)), math.inf)
