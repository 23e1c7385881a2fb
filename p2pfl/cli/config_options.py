"""Command-line options whose help, type and bounds come from the fields of the configuration."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Literal, get_args, get_origin

import click

from p2pfl.cli.options import combine
from p2pfl.config import OPTION_ALIASES, field_of

type Option = tuple[str, str, str]
"""(option, metavar, help text appended to the field's description)."""
type Command = Callable[..., None]

FORMAT_OPTIONS = (
    ("--missing", "[COLUMN=]TEXT", ""),
    ("--not-missing", "[COLUMN=]TEXT", ""),
    ("--decimal", "", ""),
    ("--dates", "", ""),
    ("--encoding", "NAME", ""),
    ("--sheet", "NAME", ""),
)
BACKBONE_OPTIONS = (
    ("--image-model", "NAME", ""),
    ("--text-model", "NAME", ""),
    ("--backbones", "DIR", ""),
)
EMBEDDING_OPTIONS = (
    ("--layout", "LEVELS", ""),
    ("--image-folder", "DIR", ""),
    *BACKBONE_OPTIONS,
    ("--embedding-cache", "DIR", ""),
)
READING_OPTIONS = (
    ("--label", "COLUMN", ""),
    ("--negative", "VALUE", ""),
    ("--ignore", "COLUMN", ""),
    ("--group", "COLUMN", ""),
    ("--kind", "COLUMN=KIND", ""),
    *FORMAT_OPTIONS,
    *EMBEDDING_OPTIONS,
)


def config_options(
    *options: Option, complete: Mapping[str, Any] | None = None
) -> Callable[[Command], Command]:
    """A decorator that adds these options to a command; `complete` has their shell completions."""

    return combine(*(_click_option(*option, complete or {}) for option in options))


def _click_option(
    option: str, metavar: str, more: str, complete: Mapping[str, Any]
) -> Callable[[Command], Command]:
    name = option.partition("/")[0].removeprefix("--").replace("-", "_")
    name = OPTION_ALIASES.get(name, name)
    field = field_of(name)
    help_ = f"{_sentence(field.description)} {more}".strip()
    if field.annotation in (bool, bool | None):
        return click.option(option, name, is_flag=True, default=None, help=help_)
    is_list = isinstance(field.default, tuple)
    return click.option(
        option,
        name,
        multiple=is_list,
        metavar=metavar or f"[{'|'.join(_choices(field.annotation))}]",
        help=f"{help_} Repeatable." if is_list else help_,
        shell_complete=complete.get(name),
    )


def _choices(annotation: Any) -> tuple[str, ...]:
    """The values of a `Literal`, which may be optional."""
    values = get_args(annotation)
    return values if get_origin(annotation) is Literal else get_args(values[0])


def _sentence(text: str | None) -> str:
    return f"{text[:1].upper()}{text[1:]}." if text else ""
