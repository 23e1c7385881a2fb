"""A result as a table of texts, for a terminal or a spreadsheet."""

from __future__ import annotations

import csv
import io
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass

from p2pfl.support.text import one_line
from p2pfl.tables.model.predictions_file import as_text

_WIDTH = 100


@dataclass(frozen=True)
class Sheet:
    """A table whose first column names the rows, with a title above and notes below."""

    title: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    notes: Sequence[str] = ()

    def text(self) -> str:
        """With aligned columns."""
        cells = [[*map(one_line, row)] for row in (self.header, *self.rows)]
        first, *others = (max(map(len, column)) for column in zip(*cells, strict=True))
        lines = [
            "  ".join([name.ljust(first), *map(str.rjust, figures, others)]).rstrip()
            for name, *figures in cells
        ]
        return "\n".join([wrapped(self.title), "", *lines, "", *map(wrapped, self.notes)])

    def delimited(self, separator: str) -> str:
        """As CSV or TSV, with the header first, in which a spreadsheet finds no formula."""
        below = [[line] for line in (self.title, *self.notes)]
        text = io.StringIO()
        writer = csv.writer(text, delimiter=separator, lineterminator="\n")
        for row in (self.header, *self.rows, [], *below):
            writer.writerow([as_text(one_line(cell)) for cell in row])
        return text.getvalue()


def wrapped(text: str) -> str:
    """A paragraph in printable lines."""
    return textwrap.fill(one_line(text), _WIDTH, break_on_hyphens=False, break_long_words=False)


def study_notes(study: str) -> list[str]:
    """Return the note that names the study of a result, if it has one."""
    return [f"The sites approved the study with the digest {study}."] if study else []


def and_list(texts: Sequence[str]) -> str:
    """As in `north, south and west`."""
    return " and ".join(filter(None, [", ".join(texts[:-1]), *texts[-1:]]))
