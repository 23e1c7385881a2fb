"""Validation of plain values into pydantic models, `--set` overrides, and readable errors.

Each error is one sentence with the source, the key, the value and the bound; an unknown key comes
with the nearest known one. Node configurations, scenarios and state files all use it.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from typing import Any, get_args

from pydantic import BaseModel, ValidationError
from pydantic_core import PydanticCustomError

from p2pfl.config.old_keys import current_key, rename_keys
from p2pfl.errors import ConfigError

_SHOWN = 200
"""Characters of a wrong value: it may be a whole file."""


def parse_override(text: str) -> tuple[str, Any]:
    """Split `KEY=VALUE`; the value is parsed as TOML, or else taken as a string.

    Raises:
        ConfigError: there is no key or no '='.
    """
    key, equals, value = text.partition("=")
    if not equals or not key.strip():
        raise ConfigError(f"--set {text}: expected KEY=VALUE, as in gossip.codec=int8")
    return current_key(key.strip()), parse_value(value.strip())


def parse_value(text: str) -> Any:
    """Parse a TOML value; text that is not one is returned as a string."""
    from p2pfl.support.toml import parse_toml  # scripts give values, and need no parser

    try:
        return parse_toml(f"value = {text}")["value"]
    except ConfigError:
        return text


def put(values: dict[str, Any], key: str, value: Any) -> None:
    """Set a dotted key in nested tables, making those that are not there.

    Raises:
        ConfigError: the key goes through what is no table, or a table has one key under two names.
    """
    *tables, last = key.split(".")
    rename_keys("node", values)
    for table in tables:
        inner = values.setdefault(table, {})
        if not isinstance(inner, dict):
            raise ConfigError(f"'{table}' must be a table ([{table}] in TOML) to hold '{last}'")
        values = inner
        rename_keys(table, values)
    values[last] = value


def from_mapping[Configured: BaseModel](
    values: Mapping[str, Any], kind: type[Configured], *, where: str = "configuration"
) -> Configured:
    """Validate plain values (of TOML, of the command line) into a configuration of `kind`.

    Args:
        values: nested mapping with the names of the fields of `kind`.
        kind: `NodeConfig`, `DeviceConfig` or another model.
        where: what the values came from, for the error's text.

    Raises:
        ConfigError: naming the key, the value, what is allowed, and the nearest known key.
    """
    try:
        return kind.model_validate(values)
    except ValidationError as error:
        raise ConfigError(explain(error, kind, where)) from None


def explain(error: ValidationError, model: type[BaseModel], where: str) -> str:
    """One clear sentence per mistake: the key, the value, and the bound or the nearest key."""
    return "; ".join(_sentence(item, model, where) for item in error.errors())


def reworded(error: ValidationError, model: type[BaseModel]) -> ValidationError:
    """Return the error with the sentences of `explain`; its types and locations stay."""
    details: list[Any] = []
    for item in error.errors():
        sentence = _sentence(item, model, "").removeprefix(": ")
        kind = PydanticCustomError(item["type"], sentence, item.get("ctx"))
        details.append({"type": kind, "loc": item["loc"], "input": item["input"]})
    return ValidationError.from_exception_data(error.title, details, hide_input=True)


def _sentence(item: Any, model: type[BaseModel], where: str) -> str:
    path = [str(part) for part in item["loc"]]
    key = ".".join(path) or "values"
    if item["type"] == "extra_forbidden":
        known = _keys_beside(model, path[:-1])
        near = [name for name in known if name == f"mean_{path[-1]}"]
        near = near or difflib.get_close_matches(path[-1], known, n=1)
        near = near or [name for name in known if path[-1] in name.split("_")]
        hint = f", did you mean '{near[0]}'?" if near else f"; known: {', '.join(sorted(known))}"
        return f"{where}: unknown key '{key}'{hint}"
    if item["type"] == "missing":
        return f"{where}: '{key}' is missing"
    message = item["msg"].removeprefix("Value error, ")
    if isinstance(item["input"], Mapping | BaseModel) and item["type"] == "value_error":
        return f"{where}: {key}: {message}" if path else f"{where}: {message}"
    value = repr(item["input"])
    if len(value) > _SHOWN:
        value = f"{value[:_SHOWN]}..."
    return f"{where}: '{key}' is {value}: {message}"


def _keys_beside(model: type[BaseModel], path: list[str]) -> list[str]:
    for part in path:
        if part.isdigit():  # the place in a list of tables
            continue
        field = model.model_fields.get(part)
        kinds = (field.annotation, *get_args(field.annotation)) if field else ()
        tables = [one for one in kinds if isinstance(one, type) and issubclass(one, BaseModel)]
        if not tables:
            return []
        model = tables[0]
    return list(model.model_fields)
