"""The report on a run's result, which the dashboard hands to open pages when the run ends."""

from __future__ import annotations

import time
from pathlib import Path

from p2pfl.errors import P2pflError
from p2pfl.report.content import make_report
from p2pfl.report.page import render
from p2pfl.saved_models import read_model


def report_page(state_dir: Path, model_id: str) -> str | None:
    """The page that `p2pfl report` would write; None while that model is not on the disk.

    It is made from the seal and the pooled scores, which every member has, and so tells a reader of
    the dashboard nothing more of this site's rows. A member without data never has one.
    """
    try:
        report = make_report(read_model(state_dir, saves_first=False), state_dir, time.time())
    except P2pflError, OSError:
        return None
    return render(report) if report.model_id == model_id else None
