"""Loads scenarios from TOML files or Python scripts, and applies command-line overrides.

An error names the file, the key, the value and what is allowed. A script given as the scenario is
executed; a Python file named inside a scenario runs only with `allow_code`.
"""

from __future__ import annotations

import difflib
import importlib.util
import logging
from collections.abc import Callable, Iterable
from copy import deepcopy
from os.path import exists, isfile, realpath
from pathlib import Path
from typing import Any

from p2pfl.config import NodeConfig, configuring
from p2pfl.config.device import MEDIA_KEYS
from p2pfl.core.topology import EDGES, Rule, edges
from p2pfl.errors import CodeError, ConfigError
from p2pfl.learning.seeding import Generators
from p2pfl.learning.task import task_file
from p2pfl.learning.task.modules import late_imports, run_file
from p2pfl.learning.task.set_values import forget_scripts, names_set_by, set_by
from p2pfl.learning.user_code import user_errors
from p2pfl.node.config_checks import with_draws
from p2pfl.scenario.own_code import registered, validated, with_names_of
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.spec.labels import vertex_indices
from p2pfl.scenario.spec.matching import Match, match_vertices
from p2pfl.scenario.spec.scenario import file_of_program
from p2pfl.scenario.spec.setting import names_table
from p2pfl.support.files import read_bounded, user_path
from p2pfl.support.toml import TOPOLOGY_ENDINGS, files_by_name, parse_toml
from p2pfl.topology_files import load_labels, load_rule

log = logging.getLogger(__name__)

_FILES = (".py", ".csv", ".tsv", ".txt", *TOPOLOGY_ENDINGS)
_registering: set[Path] = set()
"""Scripts that have added to a registry; run again, they may only replace what they added."""


def load(
    text: str, changes: Iterable[str] = (), seed: int | None = None, *, allow_code: bool = False
) -> Scenario:
    """Load a scenario by path or by name (`p2pfl.support.toml.files_by_name`), and apply overrides.

    Args:
        text: a path ending in .toml or .py, or a name.
        changes: `KEY=VALUE` each, values as in TOML, keys dotted; those of `[node]` may leave
            `node.` out: `nodes=50`, `gossip.codec=int8`, `churn.offline=0.5`.
        seed: replaces the scenario's own.
        allow_code: whether the file may name Python files, which will be executed. A task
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
        put(typed, key, deepcopy(value))  # paths in `values` are rewritten in place
    if seed is not None:
        values["seed"] = seed
    allow_code |= path.suffix == ".py"
    _pin_typed_code(values, typed, path.parent, allow_code=allow_code)
    resolve_paths(values, path.parent)
    task, wanted = values.get("task"), typed.get("task")
    is_digits = isinstance(task, dict) and task.get("name") == "digits" and not task.get("tables")
    if is_digits and importlib.util.find_spec("torch") is None:
        log.warning("torch is not installed: the task is digits-numpy instead of digits")
        values["task"]["name"] = "digits-numpy"  # a model of the same size
    # a file beside the scenario that shadows the typed one does not inherit its permission
    name = task.get("name") if isinstance(task, dict) else task
    wanted = wanted.get("name") if isinstance(wanted, dict) else wanted
    is_typed = isinstance(wanted, str) and _place(str(name)) == _place(wanted)
    return validated(values, str(path), allow_code=allow_code, allow_task=is_typed)


def _place(name: str) -> Path:
    """Where a file is, however its folder is spelt; a link to it in another folder is elsewhere."""
    file = task_file(name)
    return Path(name) if file is None else Path(realpath(file.parent), file.name)


def _pin_typed_code(
    values: dict[str, Any], typed: dict[str, Any], folder: Path, *, allow_code: bool
) -> None:
    """Keep a namesake in the scenario's folder from running in place of a file that was typed.

    Raises:
        CodeError: there is such a namesake, and `allow_code` is False.
    """
    task = typed.get("task")
    texts = {"task.name": task.get("name") if isinstance(task, dict) else task}
    for key, text in (texts | {key: typed.get(key) for key in ("code", "program")}).items():
        file = file_of_program(text) or str(text)
        own, other = task_file(file), folder / file
        if own and own.suffix.lower() == ".py" and isfile(other) and not own.samefile(other):
            if not allow_code:
                raise CodeError(
                    f"{file} may mean {own} or {other}, so neither was run; give the full path"
                )
            put(values, key, f"{own}{str(text).removeprefix(file)}")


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
    if scenario.program is None:  # pydantic keeps the default of a field with its own serializer
        values.pop("program", None)
    if node := scenario.node.model_dump(mode="json", exclude_unset=True, exclude_none=True):
        values["node"] = node
    return values


def topology_rule(scenario: Scenario, text: str | None = None) -> Rule:
    """Return the scenario's topology, or that of `text`; an edge list must cover its nodes.

    An edge list with as many vertices under other names is mapped to n1, n2, ... in sorted order.

    Raises:
        ConfigError: the rule or its file cannot be used, or names others than n1 .. n`nodes`.
    """
    text = scenario.topology if text is None else text
    rule = with_names_of(scenario.task.name, lambda: load_rule(text))
    if not rule.links:
        return rule
    listed, names = vertex_indices(rule.links, scenario.nodes), scenario.names
    listed |= later_graph(scenario, text).nodes
    ours = {vertex: names[at] for vertex, at in listed.items() if at is not None}
    others = [vertex for vertex in listed if vertex not in ours]
    missing = sorted(set(scenario.names).difference(ours.values()))
    if others or missing:
        what = f"names {others[0]}, which is none of them" if others else f"lacks {missing[0]}"
        count = "" if ours else f", and links {len(listed)} nodes"
        shown = f"{text[:40]}..." if text.startswith(EDGES) and len(text) > 60 else text
        raise ConfigError(
            f"topology {shown} must link the scenario's nodes, {scenario.names[0]} to "
            f"{scenario.names[-1]}: it {what}{count}"
        )
    return edges([(ours[a], ours[b]) for a, b in rule.links])


def later_graph(scenario: Scenario, text: str) -> Match[str]:
    """Match the vertices of one of `Scenario.topologies` by name; raises as `topology_rule`."""
    # the first graph gives the names, and a later one may draw the devices in another order
    if text == scenario.topology:
        return Match({})
    links = with_names_of(scenario.task.name, lambda: load_rule(text)).links
    in_order = vertex_indices(links, scenario.nodes)
    if len(in_order) != scenario.nodes:
        return Match({})
    return match_vertices(in_order, load_labels(text), scenario.labels.indices)


def topology_rules(scenario: Scenario) -> list[Rule]:
    """Return the rules of `Scenario.topologies`; raises as `topology_rule`."""
    return [topology_rule(scenario, text) for text in scenario.topologies]


def common_config(scenario: Scenario) -> NodeConfig:
    """`[node]` with the scenario's topology; a run by cycles is as one with `--cycles`.

    That does not rest, and its cycles are never shortened.

    Raises:
        ConfigError: as `topology_rule`.
    """
    train = scenario.node.train
    changes: dict[str, Any] = {"topology": topology_rule(scenario).text}
    if scenario.duration.cycles and not scenario.program:
        rest_s = train.rest_s if "rest_s" in train.model_fields_set else 0.0
        kept = {"rest_s": rest_s, "cycle_min_s": train.cycle_min_s}
        changes["train"] = train.model_copy(update=kept)
    return with_draws(scenario.node.model_copy(update=changes))


def node_settings(scenario: Scenario) -> dict[str, Any]:
    """The keys of `common_config` that the scenario sets, as plain values; raises as that."""
    return common_config(scenario).model_dump(mode="json", exclude_unset=True, exclude_none=True)


# --- files --------------------------------------------------------------------------------------


def _find_file(text: str) -> Path:
    path, known = user_path(text), files_by_name("scenarios", ".toml")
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


@late_imports()
def _from_python(path: Path) -> dict[str, Any]:
    """Execute a script and dump its `scenario`: a `Scenario`, or a function that returns one."""
    script, before = path.absolute(), registered()
    forget_scripts()
    with set_by(script), Generators(0).loading(), user_errors("running the file", script):
        found = getattr(run_file(script), "scenario", None)
        at_top = names_set_by(script)
        if callable(found):
            found = found()
    if late := sorted(names_set_by(script) - at_top):
        raise ConfigError(
            f"{path}: scenario() sets {late[0]} on a module, which sweeps, replays and real "
            "processes would not see; set it at the top of the file"
        )
    if not isinstance(found, Scenario):
        actual = type(found).__name__ if found is not None else "nothing"
        raise ConfigError(
            f"{path}: 'scenario' is {actual}, expected a Scenario or a function of one"
        )
    if found.task.is_in_memory:
        raise ConfigError(
            f"{path}: a task object cannot be stored with a run; call scenario.run() in the "
            "script, or give the path of a task file"
        )
    if registered() != before:
        _registering.add(script)
    adds_names = script in _registering and task_file(found.task.name) != script
    is_needed = adds_names or names_set_by(script)
    return {"code": str(script), **dump(found)} if is_needed else dump(found)


def resolve_paths(values: dict[str, Any], folder: Path) -> None:
    """Resolve file names relative to the scenario's folder first, then the working directory."""
    if isinstance(values.get("task"), str):
        values["task"] = {"name": values["task"]}
    tables = [(values.get("task"), "name"), (values, "topology"), (values, "code")]
    tables += [(values.get(table), "trace") for table in ("compute", "churn")]
    faults = values.get("faults")
    if isinstance(faults, dict) and isinstance(faults.get("events"), list):
        tables += [(event, "topology") for event in faults["events"]]
    for table, key in tables:
        name = table.get(key) if isinstance(table, dict) else None
        if isinstance(table, dict) and isinstance(name, str) and name.lower().endswith(_FILES):
            table[key] = _beside(folder, name)
    if file := file_of_program(values.get("program")):
        values["program"] = _beside(folder, file) + values["program"].removeprefix(file)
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
    if not isinstance(name, str):
        return name
    path = folder / user_path(name)
    return str(path) if is_there(path) else name
