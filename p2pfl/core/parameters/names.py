"""Lists of names, such as a model's classes, as facts of a `Layout` and as metadata of a file.

A fact joins the names with commas. That text enters the layout's digest, so it cannot change. If a
name has a comma itself, a file therefore also states the list as JSON, under `<fact>_json`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress

JSON_SUFFIX = "_json"
_SEPARATOR = ", "


class AmbiguousNames(str):
    """Joined names that splitting would not give back; `names` has the list."""

    names: tuple[str, ...]


def joined(names: Sequence[str]) -> str:
    """The fact that lists these names."""
    text = _SEPARATOR.join(names)
    if all(name and "," not in name for name in names):
        return text
    fact = AmbiguousNames(text)
    fact.names = tuple(names)
    return fact


def as_metadata(facts: Mapping[str, str]) -> dict[str, str]:
    """The entries with which a file states a layout's facts."""
    about = {}
    for name, text in facts.items():
        key = name.replace(" ", "_")
        about[key] = str(text)
        if isinstance(text, AmbiguousNames):
            about[key + JSON_SUFFIX] = json.dumps(text.names)
    return about


def names_in(about: Mapping[str, str], key: str) -> tuple[str, ...]:
    """The names that a file's metadata list under a key; none if it is missing."""
    text = about.get(key, "")
    with suppress(KeyError, ValueError, TypeError, RecursionError):
        names = json.loads(about[key + JSON_SUFFIX])
        if isinstance(names, list) and _SEPARATOR.join(names) == text:
            return tuple(names)
    return tuple(filter(None, text.split(_SEPARATOR)))
