"""Finds the commands that the package's messages offer, in its source.

An offer has an argument or an option. A bare name, such as `p2pfl doctor`, only points to a
command. Help texts are left out, and `{}` stands for whatever a message fills in.
"""

import ast
import re
from functools import cache

from p2pfl.cli import cli
from tests.docs.reading import ROOT

_MENTION = re.compile(r"(?:^|[`'\n]|: |  |or |try )p2pfl ([a-z][a-z-]+ [^`'\n]+)")
_PROSE = re.compile(r"  |[,;.]( |$)| [|>] | \(")
_NOT_MESSAGES = "epilog", "help", "description"


def _texts(node):
    """Yield the strings below a node of the syntax tree, without docstrings and help."""
    if isinstance(node, ast.JoinedStr):
        yield node.lineno, "".join(map(_text, node.values))
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.lineno, node.value.replace("%s", "{}")
    elif not (_is_docstring(node) or getattr(node, "arg", None) in _NOT_MESSAGES):
        for child in ast.iter_child_nodes(node):
            yield from _texts(child)


def _text(part):
    return part.value.replace("%s", "{}") if isinstance(part, ast.Constant) else "{}"


def _is_docstring(node):
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


@cache
def offers():
    """Return where each offer stands first, by its words after `p2pfl`."""
    found, names = {}, cli.list_commands(None)
    for file in sorted((ROOT / "p2pfl").rglob("*.py")):
        source = file.read_text("utf-8")
        where = file.relative_to(ROOT).as_posix()
        if not re.search(rf"p2pfl ({'|'.join(names)}) ", source):
            continue
        for line, text in _texts(ast.parse(source)):
            for mention in _MENTION.findall(text) if "\b" not in text else ():
                words = _PROSE.split(mention.replace("...", "{}"))[0].split()
                if words[0] in names and len(words) > 1:
                    found.setdefault(" ".join(words), f"{where}:{line}")
    return found
