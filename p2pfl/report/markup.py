"""Builds HTML as a tree, so that no text of a site or a file can become markup."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.report.estimates import Estimate
from p2pfl.report.notation import span
from p2pfl.support.text import printable

type Content = Element | str | None
"""None and the empty text are left out."""


def tag(name: str, /, *children: Content, **attributes: str) -> Element:
    """An element; in the name of an attribute `_` stands for `-`, and at its end for nothing."""
    element = Element(name)
    for key, value in attributes.items():
        element.set(key.rstrip("_").replace("_", "-"), printable(value))
    for child in children:
        if isinstance(child, Element):
            element.append(child)
        elif child and len(element):
            element[-1].tail = (element[-1].tail or "") + printable(child)
        elif child:
            element.text = (element.text or "") + printable(child)
    return element


def paragraph(*children: Content) -> Element:
    """Running text."""
    return tag("p", *children)


def note(text: str) -> Element | None:
    """Small print; None if there is no text."""
    return tag("p", text, class_="note") if text else None


def with_span(estimate: Estimate | None, style: Callable[[float], str]) -> Element | None:
    """A figure, with its interval in small print."""
    if estimate is None:
        return None
    interval = span(estimate, style)
    return tag("span", style(estimate.value), tag("small", f" {interval}") if interval else None)


def bullets(texts: Iterable[str]) -> Element:
    """An unordered list."""
    return tag("ul", *(tag("li", text) for text in texts))


def section(title: str, *children: Content) -> Element:
    """A part of the page under its heading."""
    return tag("section", tag("h2", title), *children)


def table(header: Sequence[str], rows: Sequence[Sequence[Content]], kind: str = "") -> Element:
    """A table whose first column names the rows; a column with nothing in it is left out.

    Args:
        kind: classes of the style sheet: "prose" for texts, "totals" if the last row is one.
    """
    filled = [at for at in range(len(header)) if any(row[at] not in (None, "") for row in rows)]
    head = tag("tr", *(tag("th", header[at], scope="col") for at in filled))
    body = (
        tag(
            "tr",
            tag("th", row[0], scope="row"),
            *(
                tag("td", "–" if row[at] in (None, "") else row[at], data_name=header[at])
                for at in filled
                if at
            ),
        )
        for row in rows
    )
    whole = tag("table", tag("thead", head), tag("tbody", *body), class_=kind)
    return tag("div", whole, class_="scrolls")
