"""Chooses the file for the report of `p2pfl join`, which replaces only a report of its own study.

The same command is repeated after a stop, for the next run, and for further questions.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from p2pfl.cli.new_files import check_new
from p2pfl.support.files import read_bounded


@dataclass(frozen=True, slots=True)
class ReportFile:
    """What the user has asked for.

    Attributes:
        out: None leaves the name to `choose`.
        study: its digest.
    """

    out: Path | None
    study: str
    overwrite: bool

    def check(self) -> None:
        """Raise `ConfigError` if `out` may not be written."""
        if self.out is not None:
            check_new(self.out, overwrite=self.overwrite or self._is_ours(self.out))

    def choose(self, mark: str, *, replaces_default: bool) -> Path:
        """Return the file to write, or a name beside it if another file has taken that.

        Args:
            mark: goes into that other name.
            replaces_default: the study's own report.html may be replaced too.
        """
        usual = self.out or Path("report.html")
        may_replace = (self.out is not None or replaces_default) and self._is_ours(usual)
        if self.overwrite or may_replace or not os.path.lexists(usual):
            return usual
        endings = (mark if number == 1 else f"{mark}-{number}" for number in count(1))
        others = (usual.with_stem(f"{usual.stem}-{ending}") for ending in endings)
        return next(one for one in others if not os.path.lexists(one) or self._is_ours(one))

    def _is_ours(self, path: Path) -> bool:
        try:
            page = read_bounded(path)
        except OSError:
            return False
        marks = f"Study {self.study} · by secure sums", f"<code>{self.study}</code>"
        return any(mark.encode() in page for mark in marks)
