"""The troubleshooting page quotes real messages."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.docs.reading import ROOT

PAGE = (ROOT / "docs/troubleshooting.md").read_text(encoding="utf-8")
SYMPTOMS = PAGE.split("## Symptoms")[1].split("## Exit codes")[0]
HOLE = "\0"
"""Stands for a placeholder in an f-string."""


def texts(path: Path) -> Iterator[str]:
    """Every string literal in a file; f-strings with holes."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value
        elif isinstance(node, ast.JoinedStr):
            parts = (v.value if isinstance(v, ast.Constant) else HOLE for v in node.values)
            yield "".join(map(str, parts))


@cache
def literals() -> list[str]:
    paths = (ROOT / "p2pfl").rglob("*.py")
    return [" ".join(text.split()) for path in paths for text in texts(path)]


def is_in_source(quoted: str) -> bool:
    """Whether the pieces between "..." occur in one string literal, in order.

    What an interface is skipped for is a text of its own, so it may be the last piece.
    """
    pieces = [re.escape(piece.strip()) for piece in quoted.split("...") if piece.strip()]
    pattern = re.compile(".*".join(pieces), re.S)
    if any(pattern.search(text) for text in literals()):
        return True
    head, colon, tail = quoted.rpartition(": ")
    return bool(colon) and is_in_source(head) and any(tail == text for text in literals())


def quoted(part: str) -> list[str]:
    """The messages in the first column of tables."""
    return re.findall(r"^\| `(.+?)` \| ", part, re.M)


@pytest.mark.ci_cases(
    "left out ... other model",
    "left out ... its swarm has ...",
    "left out ... must be upgraded",
    "left out ... seen, but ...",
    "suspended ...",
)
@pytest.mark.slow
@pytest.mark.parametrize("text", quoted(SYMPTOMS))
def test_quoted_status_and_error_messages_are_in_the_source(text: str) -> None:
    text = re.sub(r"^(left out|faults of|suspended|denied) \.\.\. ?", "", text)
    text = re.sub(r"^version is 3, expected 2$", "version is ..., expected", text)
    assert not text or is_in_source(text)


@pytest.mark.slow
def test_an_invented_quote_is_detected() -> None:
    assert is_in_source("no interface is usable")
    assert is_in_source("... is skipped: VPN or tunnel")
    assert not is_in_source("... is skipped: tired")
    assert not is_in_source("the doctor is out")
