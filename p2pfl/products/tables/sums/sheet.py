"""A result as a table of texts, for a terminal, a spreadsheet or a word processor."""

from __future__ import annotations

import csv
import io
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from xml.etree.ElementTree import tostring  # nosec B405 # written, never parsed

from p2pfl.report.markup import paragraph, tag
from p2pfl.support.spreadsheets import as_text
from p2pfl.support.text import one_line

_WIDTH = 100
_RULE = "1px solid black"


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
            "  ".join([name.ljust(first), *map(str.rjust, figures, others, strict=False)]).rstrip()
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


def sheet_page(sheet: Sheet) -> str:
    """A page that a word processor takes as a real table; only inline styles survive a paste."""
    rows = []
    for at, cells in enumerate((sheet.header, *sheet.rows)):
        style = "padding:2px 8px"
        if at == 0:
            style += f";border-top:{_RULE}"
        if at in (0, len(sheet.rows)):
            style += f";border-bottom:{_RULE}"
        sides = ["left", *["right"] * (len(cells) - 1)]
        row = (
            tag("td" if at else "th", cell, style=f"{style};text-align:{side}")
            for cell, side in zip(cells, sides, strict=True)
        )
        rows.append(tag("tr", *row))
    body = tag(
        "body",
        paragraph(tag("b", sheet.title)),
        tag("table", *rows, style="border-collapse:collapse"),
        *(paragraph(tag("small", note)) for note in sheet.notes),
        style="font-family:sans-serif",
    )
    head = tag("head", tag("meta", charset="utf-8"), tag("title", sheet.title))
    page = tag("html", head, body, lang="en")
    return f"<!doctype html>\n{tostring(page, encoding='unicode', method='html')}\n"
