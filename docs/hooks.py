"""What the site's pages take from elsewhere while they are built, so that it cannot differ.

    This page is [SECURITY.md](../SECURITY.md).    becomes that document, without its title
    <!-- commands -->                              becomes the --help of every command

In the repository, a reader follows the link instead.

Links that lead out of docs/ (right in the repository) are led to the page that shows the same.
Those to other files of the repository become plain text, because the site does not hold them.

Rule of the file: what cannot be found ends the build.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
from mkdocs.exceptions import PluginError

from p2pfl.cli import cli

ROOT = Path(__file__).parents[1]
PAGES = {
    "README.md": "docs/index.md",
    "SECURITY.md": "docs/security.md",
    "CHANGELOG.md": "docs/changelog.md",
    "CONTRIBUTING.md": "docs/contributing.md",
}
"""Documents of the repository, and the pages that show them."""

_INCLUDE = re.compile(r"^This page is \[([\w.]+)\]\(\.\./\1\)\.$", re.M)
_LINK = re.compile(r"\[(?P<text>[^][]*)\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)\s]*)?\)")


def on_page_markdown(markdown: str, *, page: Any, **_: Any) -> str:
    """What mkdocs is given in place of a page's text."""
    here = f"docs/{page.file.src_uri}"
    if found := _INCLUDE.search(markdown):
        return markdown.replace(found[0], included(found[1], here))
    text = _relinked(markdown, here, here)
    return text.replace("<!-- commands -->", "\n".join(helped()))


def included(name: str, here: str) -> str:
    """The file `name` of the repository as the page `here` shows it.

    Raises:
        PluginError: there is no such file.
    """
    try:
        text = (ROOT / name).read_text(encoding="utf-8")
    except OSError as error:
        raise PluginError(f"{here} includes {name}: {error.strerror}") from None
    below_title = re.sub(r"\A# .*\n", "", text)
    return _relinked(below_title, name, here)


def _relinked(text: str, origin: str, here: str) -> str:
    """The text of `origin` with links that are right on the page `here`."""

    def right(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(origin), link["path"]))
        target = PAGES.get(target, target)
        if not target.startswith("docs/") and (ROOT / target).exists():
            return link["text"] if target in link["text"] else f"{link['text']} (`{target}`)"
        path = posixpath.relpath(target, posixpath.dirname(here))
        return f"[{link['text']}]({path}{link['anchor'] or ''})"

    return _LINK.sub(right, text)


# --- the command line ---------------------------------------------------------------------------

_WIDE: dict[str, Any] = {"terminal_width": 92, "help_option_names": ["-h", "--help"]}


def commands() -> Iterator[click.Context]:
    """Every command as it is called, groups before what is in them."""
    yield from _below(click.Context(cli, info_name="p2pfl", **_WIDE))


def _below(context: click.Context) -> Iterator[click.Context]:
    yield context
    group = context.command
    if isinstance(group, click.Group):
        for name in group.list_commands(context):
            inner = group.get_command(context, name)
            assert inner is not None
            yield from _below(click.Context(inner, info_name=name, parent=context, **_WIDE))


def helped() -> Iterator[str]:
    """A section for each command: what its `--help` prints."""
    for context in commands():
        text = context.command.get_help(context)
        yield f"## `{context.command_path}`\n\n```text\n{text}\n```\n"
