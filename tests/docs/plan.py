"""Documented commands that are not run exactly as written.

Whatever is not named here is run as it stands: a new command is either run or named here.

Rule of the file: every entry says why.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

ELSEWHERE: Mapping[str, str] = {
    r"python3 -m venv |pip install ": "needs a package index",
    r"curl .*:8000/": "needs `p2pfl serve`; the tests of serving send the same",
    r"cat swarm\.key \| ": "Ctrl-C would end only its shell; test_secret_files.py has a pipe",
    r"\. \.venv/bin/activate": "belongs to the reader's shell",
}
"""Never run."""

PARSED: Mapping[str, str] = {
    r"p2pfl (node .*(--no-data|invitation\.txt)|doctor --join|invite --swarm clinics)": "needs a "
    "public host; tests/integration/test_sites.py",
    r"p2pfl join ": "needs a host and three sites; tests/integration/test_study.py",
    r"p2pfl stats --swarm heart": "needs four hospitals; see tests/products/tables/analytics",
    r"p2pfl (backbones|node scans/)": "needs a model hub; tests/extended/test_backbones.py",
    r"p2pfl samples .* --images": "needs the extra `media`; tests/products/cli/test_samples.py",
    r"p2pfl (regress|train|questions|stats north --out) ": "needs a roster; see test_sums.py",
    r"p2pfl (invite odds\.toml|join odds\.study)": "needs three sites; "
    "tests/integration/test_study_sums.py",
    r"p2pfl (report|predict) summed\.safetensors": "of such a training",
    r"p2pfl export north model\.onnx": "needs a trained node; see test_export_onnx.py",
    r"p2pfl (predict|export) south ": "needs a finished study; the tutorial runs the same",
    r"p2pfl score .* march\.csv": "needs finished runs; tests/products/cli/test_score.py",
    r"p2pfl join$": "opens a browser; tests/page/test_join.py",
    r"p2pfl serve ": "takes a fixed port; tests/cli/test_serve.py runs it",
    r".* --engine processes": "takes a minute; tests/integration/test_processes.py",
    r"p2pfl record real": "of such a run; tests/integration/test_record.py",
    r"p2pfl run recordings/": "of such a recording; tests/integration/test_record.py",
    r".* --ray ": "a cluster takes long to start; tests/cli/test_sweep.py runs one",
}
"""Only parsed, and their scenario loaded."""

SHORT: Mapping[str, tuple[str, ...]] = {
    r"p2pfl run (?!three\.toml|rehearsal\.toml|update\.py)": (
        "--set",
        "duration={seconds=1.5}",
        "--set",
        "churn.events=[]",
        "--set",
        "faults.events=[]",
        "--set",
        "measure.samples=10",
    ),
    r"p2pfl sweep ": ("--set", "duration={seconds=1}", "--jobs", "1", "--seeds", "1"),
}
"""Run with these further options: shorter, so that bounds need not hold and nothing is compared."""

SCRIPTS: Mapping[str, str] = {
    r"python (examples/own_loop|train)\.py ": "joins a swarm, and waits for the other laptops",
}
"""Started side by side, as nodes are; all must end by themselves, with the same model."""

EDITED: Mapping[str, tuple[str, str]] = {"examples/own_loop.py": ("epochs=60", "epochs=10")}
"""Scripts without an option for their length run as a copy with this change, to end sooner."""

FINISHED: Mapping[str, str] = {
    r"p2pfl node my_task\.py .*--name anna": "the tutorial waits until training brings no gain",
}
"""Get `p2pfl finish` once all members train together, which spares half a minute."""

FILES_FROM: Mapping[str, str] = {"docs/programs.md": "docs/three-devices.md"}
"""A page that uses the files of another, so that the manual prints them only once."""


def matching(text: str, table: Mapping[str, object]) -> str | None:
    """The first pattern of a table that the command begins with."""
    return next((pattern for pattern in table if re.match(pattern, text)), None)
