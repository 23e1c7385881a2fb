"""A sheet as a page, which a word processor opens, or takes from a browser, as a real table."""

from __future__ import annotations

from xml.etree.ElementTree import tostring  # nosec B405 # written, never parsed

from p2pfl.report.markup import paragraph, tag
from p2pfl.tables.sums.sheet import Sheet

_RULE = "1px solid black"


def sheet_page(sheet: Sheet) -> str:
    """The whole document; its styles are inline, since only those survive a paste."""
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
