"""all-MiniLM-L6-v2, which learns to tell four packages of Python by their docstrings."""

from __future__ import annotations

import ast
import re
import sysconfig
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
)

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
PACKAGES = ("email", "asyncio", "tkinter", "unittest")
TOKENS = 20
TEST_EVERY = 4

Samples = list[dict[str, Any]]


@cache
def sentences(package: str) -> list[str]:
    """Up to 480 sentences from the docstrings of a package of the standard library."""
    found = set()
    for file in Path(sysconfig.get_path("stdlib"), package).glob("*.py"):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                text = " ".join((ast.get_docstring(node) or "").split())
                found.update(one for one in re.split(r"(?<=\.) ", text) if len(one.split()) > 7)
    return np.random.default_rng(0).permutation(sorted(found))[:480].tolist()


def labelled_sentences() -> list[Samples]:
    tokenizer = AutoTokenizer.from_pretrained(MINILM)
    shape = {"padding": "max_length", "truncation": True, "max_length": TOKENS}
    return [
        [{**tokenizer(text, **shape), "labels": label} for text in sentences(package)]
        for label, package in enumerate(PACKAGES)
    ]


def minilm() -> Any:
    return AutoModelForSequenceClassification.from_pretrained(MINILM, num_labels=len(PACKAGES))
