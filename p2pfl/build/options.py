"""A node's configuration from the options of the command line, `start_node` and `join`."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

from p2pfl.config import OPTION_ALIASES, OPTIONS_IN_TABLES, DeviceConfig
from p2pfl.config.configuring import from_mapping, put
from p2pfl.errors import ConfigError
from p2pfl.errors.redaction import misplaced_secret
from p2pfl.storage import state_files
from p2pfl.storage.identity import (
    default_path,
)

TASK_OPTIONS = (
    "task",
    "shard",
    "partition",
    "data_seed",
    "learning_rate",
    "batch_size",
    "threads",
    "device",
    "precision",
)


def task_config(state_dir: Path, task: str | None = None) -> DeviceConfig:
    """The `TASK_OPTIONS` with which a node last ran; `task` replaces the path among them.

    Raises:
        ConfigError: they are not known.
    """
    values = state_files.load_task(state_dir)
    if values.get("precision") == "float32":  # the default: a frozen base keeps its own type
        del values["precision"]
    return config_from_options({"task": task}, values, where=str(state_dir / state_files.TASK))


def state_path(config: DeviceConfig) -> Path:
    """The state directory of a node."""
    if config.state_dir:
        return Path(config.state_dir)
    return default_path(config.swarm, config.name)


def word_for(config: DeviceConfig) -> str:
    """The word with which a command such as `p2pfl pair --at` names a node of this device."""
    return str(state_path(config).absolute()) if config.state_dir else config.name


def config_from_options(
    options: Mapping[str, Any], values: Mapping[str, Any] | None = None, *, where: str
) -> DeviceConfig:
    """Build a node's configuration; options override the values of a file.

    Args:
        options: keyed like the options of `p2pfl node`; None and () count as not given.
        values: nested, as in TOML.
        where: names their source in error messages.

    Raises:
        ConfigError: a key or value is wrong.
    """
    found: dict[str, Any] = deepcopy(dict(values or {}))
    options = {OPTION_ALIASES.get(name, name): value for name, value in options.items()}
    for name in ("peers", "interfaces", "deny"):  # repeatable options
        if isinstance(options.get(name), str):
            options[name] = [options[name]]
    # whole tables first, or privacy={...} would replace the epsilon that was given beside it
    for name, value in sorted(options.items(), key=lambda option: option[0] in OPTIONS_IN_TABLES):
        if value is not None and value != ():
            plain = str(value) if isinstance(value, Path) else deepcopy(value)
            if isinstance(plain, Mapping) and isinstance(found.get(name), Mapping):
                plain = {**found[name], **plain}  # the table's other keys keep their values
            put(found, OPTIONS_IN_TABLES.get(name, name), plain)
    _refuse_secrets(found, where)
    if "topology" in found:
        from p2pfl.topology_files import is_topology_file, load_rule_of_node

        if is_topology_file(str(found["topology"])):
            name = str(found.get("name") or host_name())
            found["topology"] = load_rule_of_node(found["topology"], name).text
    config = from_mapping({"name": host_name()} | found, DeviceConfig, where=where)
    if "name" not in found:
        config.model_fields_set.discard("name")  # a default, which may change between starts
    return config


def _refuse_secrets(values: Mapping[str, Any], where: str) -> None:
    """A key in the wrong option would end up in names, paths and announcements.

    Raises:
        ConfigError: a value holds a key or an invitation.
    """
    for name, value in values.items():
        if name not in ("key", "join", "key_file", "deny") and (
            advice := misplaced_secret(repr(value))
        ):
            raise ConfigError(f"{where}: {name} holds {advice}")


def host_name() -> str:
    """The default name of a node."""
    return socket.gethostname()[:64] or "node"
