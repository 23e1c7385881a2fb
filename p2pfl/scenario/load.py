"""Loads scenarios from TOML files or Python scripts, and applies command-line overrides.

An error names the file, the key, the value and what is allowed. A script given as the scenario is
executed; a task file named inside a scenario runs only with `allow_code`.
"""

from __future__ import annotations

import difflib
import importlib.util
import logging
import sys
from collections.abc import Callable, Iterable
from os.path import exists, isfile
from pathlib import Path
from typing import Any

from p2pfl.config import NodeConfig, configuring
from p2pfl.config.configuring import from_mapping
from p2pfl.config.device import MEDIA_KEYS
from p2pfl.core.topology import Rule, edges
from p2pfl.errors import ConfigError
from p2pfl.lan.topology_files import load_rule
from p2pfl.learning.task import check_code, find_task, task_file
from p2pfl.learning.user_code import user_errors
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.spec.setting import names_table
from p2pfl.support.files import read_bounded
from p2pfl.support.toml import files_by_name, parse_toml

log = logging.getLogger(__name__)

_FILES = (".py", ".csv", ".tsv", ".txt", ".toml", ".graphml")


def load(
    text: str, changes: Iterable[str] = (), seed: int | None = None, *, allow_code: bool = False
) -> Scenario:
    """Load a scenario by path or by name (`p2pfl.support.toml.files_by_name`), and apply overrides.

    Args:
        text: a path ending in .toml or .py, or a name.
        changes: `KEY=VALUE` each, values as in TOML, keys dotted; those of `[node]` may leave
            `node.` out: `nodes=50`, `gossip.codec=int8`, `churn.offline=0.5`.
        seed: replaces the scenario's own.
        allow_code: whether the file may name a Python task file, which will be executed. A task
            named in `changes` is always allowed.

    Raises:
        CodeError: the task is a Python file, and `allow_code` is False.
        ConfigError: there is no such file, or something in it cannot be used.
    """
    path = _find_file(text)
    values = _from_python(path) if path.suffix == ".py" else _from_toml(path)
    values = {"name": path.stem} | values
    typed: dict[str, Any] = {}
    for key, value in map(configuring.parse_override, changes):
        put(values, key, value)
        put(typed, key, value)
    if seed is not None:
        values["seed"] = seed
    _resolve_paths(values, path.parent)
    task, wanted = values.get("task"), typed.get("task")
    is_digits = isinstance(task, dict) and task.get("name") == "digits" and not task.get("tables")
    if is_digits and importlib.util.find_spec("torch") is None:
        log.warning("torch is not installed: the task is digits-numpy instead of digits")
        values["task"]["name"] = "digits-numpy"  # a model of the same size
    found = from_mapping(values, Scenario, where=str(path))
    # a file beside the scenario that shadows the typed one does not inherit its permission
    is_typed = found.task.name == (wanted.get("name") if isinstance(wanted, dict) else wanted)
    if not found.task.has_tables:
        check_code(found.task.name, allow_code=allow_code or is_typed or path.suffix == ".py")
    return found


def put(values: dict[str, Any], key: str, value: Any) -> None:
    """Set a dotted key of a scenario; a key of `NodeConfig` belongs to `[node]`.

    Raises:
        ConfigError: a prefix of the key is not a table.
    """
    first = key.partition(".")[0]
    if first not in Scenario.model_fields and first in NodeConfig.model_fields:
        key = f"node.{key}"
    if first == "task" and isinstance(values.get("task"), str):
        values["task"] = {"name": values["task"]}  # `task = "digits"` is short for a table
    configuring.put(values, key, value)


def dump(scenario: Scenario) -> dict[str, Any]:
    """Plain values that `from_mapping` reads back into an equal scenario; defaults left out.

    `[node]` keeps every key that was given, because the engines have other defaults for some.
    """
    values = scenario.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    if node := scenario.node.model_dump(mode="json", exclude_unset=True, exclude_none=True):
        values["node"] = node
    return values


def topology_rule(scenario: Scenario) -> Rule:
    """Return the scenario's topology rule; an edge list must cover exactly its nodes.

    An edge list with as many vertices under other names is mapped to n1, n2, ... in sorted order.

    Raises:
        ConfigError: the rule or its file cannot be used, or names others than n1 .. n`nodes`.
    """
    try:
        rule = load_rule(scenario.topology)
    except ConfigError:
        if scenario.task.has_tables or task_file(scenario.task.name) is None:
            raise
        find_task(scenario.task.name, allow_code=True)  # it may register the rule
        rule = load_rule(scenario.topology)
    listed = {vertex for link in rule.links for vertex in link}
    if len(listed) == scenario.nodes and not listed & set(scenario.names):
        order = sorted(listed, key=lambda vertex: (len(vertex), vertex))
        ours = dict(zip(order, scenario.names, strict=True))
        return edges([(ours[a], ours[b]) for a, b in rule.links])
    others = sorted(listed.difference(scenario.names))
    missing = [name for name in scenario.names if name not in listed]
    if listed and (others or missing):
        what = f"names {others[0]}, which is none of them" if others else f"lacks {missing[0]}"
        raise ConfigError(
            f"topology {scenario.topology} must link the scenario's nodes, {scenario.names[0]} to "
            f"{scenario.names[-1]}: it {what}"
        )
    return rule


# --- files --------------------------------------------------------------------------------------


def _find_file(text: str) -> Path:
    path, known = Path(text), files_by_name("scenarios", ".toml")
    is_path = path.suffix.lower() == ".toml" or path.suffix == ".py"
    if is_path and isfile(path):
        return path
    if text in known and not is_path:
        return known[text]
    if text and not is_path and isfile(path):
        raise ConfigError(f"'{text}' is not a scenario: its name must end in .toml or .py")
    near = difflib.get_close_matches(path.stem if is_path else text, known, n=1)
    others = f"there are {', '.join(sorted(known))}; or give the path of a .toml file"
    what = text if is_path else f"'{text}'"
    hint = f"did you mean '{near[0]}'?" if near else others
    raise ConfigError(f"there is no scenario {what}; {hint}")


def _from_toml(path: Path) -> dict[str, Any]:
    try:
        return parse_toml(read_bounded(path))
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from None
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def _from_python(path: Path) -> dict[str, Any]:
    """Execute a script and dump its `scenario`: a `Scenario`, or a function that returns one."""
    spec = importlib.util.spec_from_file_location(f"p2pfl_scenario_{path.stem}", path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[module.__name__] = module
    with user_errors("running the file", path):
        spec.loader.exec_module(module)
        found = getattr(module, "scenario", None)
        if callable(found):
            found = found()
    if not isinstance(found, Scenario):
        actual = type(found).__name__ if found is not None else "nothing"
        raise ConfigError(
            f"{path}: 'scenario' is {actual}, expected a Scenario or a function of one"
        )
    return dump(found)


def _resolve_paths(values: dict[str, Any], folder: Path) -> None:
    """Resolve file names relative to the scenario's folder first, then the working directory."""
    if isinstance(values.get("task"), str):
        values["task"] = {"name": values["task"]}
    tables = [(values.get("task"), "name"), (values, "topology")]
    tables += [(values.get(table), "trace") for table in ("compute", "churn")]
    for table, key in tables:
        name = table.get(key) if isinstance(table, dict) else None
        if isinstance(table, dict) and isinstance(name, str) and name.lower().endswith(_FILES):
            table[key] = _beside(folder, name)
    task = values.get("task")
    if isinstance(task, dict):
        _resolve_tables(task, folder)


def _resolve_tables(task: dict[str, Any], folder: Path) -> None:
    if isinstance(name := task.get("name"), str) and names_table(name, folder):
        task["name"] = _beside(folder, name, exists)
    if isinstance(task.get("tables"), list):
        task["tables"] = [_beside(folder, name, exists) for name in task["tables"]]
    if isinstance(table := task.get("table"), dict):
        for key in table.keys() & {"spec", *MEDIA_KEYS}:
            table[key] = _beside(folder, table[key], exists)


def _beside(folder: Path, name: Any, is_there: Callable[[Path], bool] = isfile) -> Any:
    return str(folder / name) if isinstance(name, str) and is_there(folder / name) else name
