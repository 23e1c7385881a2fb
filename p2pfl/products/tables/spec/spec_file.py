"""A spec as a TOML file that people read and edit, and as the metadata of a saved model."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import tomli_w
from pydantic import ValidationError

from p2pfl.config.configuring import explain
from p2pfl.errors import ConfigError, StateError
from p2pfl.product_loader import SPEC_FACT
from p2pfl.products.tables.kinds import KINDS
from p2pfl.products.tables.spec.spec import Spec, usual_hidden
from p2pfl.support.files import errors_of, read_user_file
from p2pfl.support.toml import parse_toml

_WIDTH = 100
_INTRODUCTION = """\
# How a table becomes a model. Give every site the same file: p2pfl node TABLE --spec FILE
#
# Delete a column to leave it out. Add levels and classes that other sites have.
# knots: where a number's effect can bend. Dates count in days since 1970.
# range = [low, high] can replace mean, deviation and knots, which are figures of the data.
# buckets: weights for the levels that are not listed, or for single days; 0 gives none.
# low, high: no prediction of a quantity lies beyond them.
# model, digest: the backbone of images or texts. mean and scale may be deleted.
# optional = true: a table may lack the column.
# rows: of all sites together, roughly; fewer rows give a smoother model.
# hidden: the units of each hidden layer; [] gives an additive model.
"""


def spec_text(spec: Spec) -> str:
    """Format a spec as TOML."""
    lines = [_INTRODUCTION, *_assignments(spec.model_dump(exclude={"label", "columns"}))]
    lines += ["", "[label]", *_assignments(_edited(spec.label.model_dump()))]
    for column in spec.columns:
        lines += ["", "[[columns]]", *_assignments(_edited(column.model_dump()))]
    return "\n".join(lines) + "\n"


def read_spec(path: Path) -> Spec:
    """Read a spec file.

    Raises:
        ConfigError: it cannot be read, or is no spec; the text names the column and the key.
    """
    data = read_user_file(path, "--spec")
    try:
        values = parse_toml(data.removeprefix(b"\xef\xbb\xbf"))
    except ConfigError as error:
        raise ConfigError(f"--spec {path}: {error}; `p2pfl spec TABLE` writes one") from None
    with errors_of(f"--spec {path}"):
        return spec_of_values(values)


def spec_of_values(values: Mapping[str, Any]) -> Spec:
    """Make a spec of the values that a person has written.

    Raises:
        ConfigError: they are no spec; the text names the column and the key.
    """
    try:
        spec = Spec.model_validate(values)
    except ValidationError as error:
        raise ConfigError(_first_mistake(error, values)) from None
    return (
        spec
        if "hidden" in values
        else spec.model_copy(update={"hidden": usual_hidden(spec.columns)})
    )


def spec_of_model(about: Mapping[str, str], where: Path) -> Spec | None:
    """The spec in the metadata of a saved model; None if that is not the model of a table.

    Raises:
        StateError: it is not one that this release can read.
    """
    if SPEC_FACT not in about:
        return None
    try:
        return Spec.model_validate_json(about[SPEC_FACT])
    except ValidationError as error:
        raise StateError(f"{explain(error, Spec, str(where))}; a newer p2pfl may read it") from None


def _edited(values: dict[str, Any]) -> dict[str, Any]:
    """The name first, and without what says nothing."""
    ordered = {"name": values["name"], "kind": values["kind"]} | values
    return {key: value for key, value in ordered.items() if value is not False and value != ()}


def _assignments(values: Mapping[str, Any]) -> Iterator[str]:
    for key, value in values.items():
        if not isinstance(value, tuple):
            yield f"{key} = {_literal(value)}"
            continue
        items = [*map(_literal, value)]
        line = f"{key} = [{', '.join(items)}]"
        if len(line) <= _WIDTH:
            yield line
        elif key in ("knots", "mean"):
            rows = textwrap.wrap(", ".join(items), _WIDTH - 4, break_on_hyphens=False)
            yield from (f"{key} = [", *(f"    {row}" for row in rows), "]")
        else:
            yield from (f"{key} = [", *(f"    {item}," for item in items), "]")


def _literal(value: Any) -> str:
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e15:
        value = int(value)
    return tomli_w.dumps({"value": value}).removeprefix("value = ").removesuffix("\n")


def _first_mistake(error: ValidationError, values: Mapping[str, Any]) -> str:
    mistakes = error.errors()
    mistake = next((one for one in mistakes if one["type"] == "extra_forbidden"), mistakes[0])
    message = mistake["msg"].removeprefix("Value error, ")
    match mistake["loc"]:
        case ("columns", int(place), *inner):
            column = values["columns"][place]
            name = column.get("name") if isinstance(column, dict) else None
            where = f"column '{name}': " if name else f"column {place + 1}: "
            keys = inner[1:]
        case ("label", *inner):
            where = "label: "
            keys = inner[1:]
        case path:
            where = ""
            keys = list(path)
    if mistake["type"].startswith("union_tag"):
        others = " or ".join(f'"{kind}"' for kind in KINDS if kind not in ("number", "category"))
        return f'{where}kind must be "number", "category" or, for a column, {others}'
    if not keys:
        return f"{where}{message}"
    if mistake["type"] == "extra_forbidden":
        return f"{where}unknown key '{keys[0]}'"
    if mistake["type"] == "missing":
        return f"{where}'{keys[0]}' is missing"
    return f"{where}'{keys[0]}': {message}"
