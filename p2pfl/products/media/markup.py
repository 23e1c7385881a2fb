"""Takes the words out of HTML, so that tags and style sheets do not fill a backbone's tokens."""

from __future__ import annotations

import html
import re

_ELEMENTS = (
    "html|head|body|meta|style|script|div|span|p|br|hr|a|b|i|u|em|strong|font|center|img|table"
    "|tr|td|ul|ol|li|h[1-6]|blockquote|pre"
)
_HTML = re.compile(rf"<!doctype html|</(?:{_ELEMENTS})>|<br ?/?>|<(?:html|body)[ >]", re.IGNORECASE)
"""A closing tag or a line break; `a <b and c> d`, and an address in angle brackets, are prose."""
_TAG = re.compile(r"<!--|<(/?)([a-z][\w:-]*+)(?:[\s/][^<>]*+)?>|<[!?][^<>]*+>", re.IGNORECASE)
_HIDDEN = {"style", "script", "xml"}
_WITHIN_WORDS = {"a", "b", "i", "u", "em", "strong", "font", "span", "sub", "sup", "wbr"}


def is_html(text: str) -> bool:
    """Whether a text is HTML, or holds some."""
    return bool(_HTML.search(text))


def visible_text(text: str) -> str:
    """What a browser shows of HTML, on one line.

    Python's `html.parser` is not used: it takes quadratic time for broken markup in some releases,
    and differs between them, while every site must get the same words.
    """
    parts = []
    at = 0
    while tag := _TAG.search(text, at):
        parts.append(text[at : tag.start()])
        at = tag.end()
        name = (tag[2] or "").lower()
        if tag[0] == "<!--" or (name in _HIDDEN and not tag[1] and not tag[0].endswith("/>")):
            closing = re.compile(f"</{name}\\s*>" if name else "-->", re.IGNORECASE)
            end = closing.search(text, at)
            at = end.end() if end else len(text)
        if name not in _WITHIN_WORDS:
            parts.append(" ")
    parts.append(text[at:])
    words = re.sub(r"&#\d{8,};?", " ", "".join(parts))  # Python refuses very long numbers
    return " ".join(html.unescape(words).split())
