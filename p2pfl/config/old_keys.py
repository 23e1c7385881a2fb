"""Earlier keys and values in users' scenario and configuration files, renamed before validation.

Every source is renamed on its own, so `--set` overrides a file whichever spelling each uses. A
table that gives one key under both names is an error.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from p2pfl.errors import ConfigError

log = logging.getLogger(__name__)

KEYS: Mapping[str, Mapping[str, str | None]] = {
    "node": {
        "run": "swarm",
        "run_cert": "swarm_cert",
        "trust": "fault_model",
        "courtesy": "throttle",
        "figures": "status",
    },
    "gossip": {
        "weight": "mixing_weight",
        "outstanding": "max_in_flight",
        "adopt_ratio": "catch_up_ratio",
        "retry_horizon_s": "dedup_window_s",
        "last_mix_s": None,
        "missed_cycles": None,
    },
    "limits": {
        "peers": "max_peers",
        "pending": "max_unresolved",
        "done_bytes": "reply_cache_bytes",
        "first_byte_s": "idle_timeout_s",
    },
    "robust": {
        "hostile": "byzantine_fraction",
        "models": "window",
        "reach": "max_distance",
        "nearest": "nnm",
        "pulls": "bootstrap_models",
    },
    "throttle": {"quiet": "quiet_hours"},
    "status": {"partners": None},
}
"""By table, "node" being the top of a node's configuration: old key -> new; None if gone."""

VALUES: Mapping[tuple[str, str], Mapping[str, object]] = {
    ("node", "fault_model"): {"cooperative": "crash"},
    ("node", "page"): {"": True},
    ("robust", "rule"): {"centred-clip": "centered-clipping"},
}
"""By table and new key: old value -> new."""

TABLES: Mapping[str, str] = {
    "NodeConfig": "node",
    "DeviceConfig": "node",
    "GossipConfig": "gossip",
    "LimitsConfig": "limits",
    "RobustConfig": "robust",
    "ThrottleConfig": "throttle",
    "StatusConfig": "status",
}
"""The table that each class of `p2pfl.config` validates."""

PAGE_ADDRESS = (
    "the page has no address of its own any more: it is served at the node's port; leave the "
    "address out, and open the page of a swarm with a key by `p2pfl page`"
)

warned_of: set[str] = set()
"""A sweep validates one file many times, so a process names each old key only once."""
_is_silent = ContextVar("is_silent", default=False)


@contextmanager
def silently() -> Iterator[None]:
    """Warn of nothing: for files that p2pfl itself wrote, which the user cannot mend."""
    token = _is_silent.set(True)
    try:
        yield
    finally:
        _is_silent.reset(token)


def _warn(old: str, new: str | None) -> None:
    if old not in warned_of and not _is_silent.get():
        warned_of.add(old)
        if new is None:
            log.warning("%s has no effect; remove it", old)
        else:
            log.warning("%s of p2pfl 0.1 is deprecated: use %s", old, new)


def current_key(dotted: str) -> str:
    """Today's spelling of a dotted key of a node or a scenario."""
    table = "node"
    parts = []
    for part in dotted.split("."):
        table = KEYS.get(table, {}).get(part) or part
        parts.append(table)
    current = ".".join(parts)
    if current != dotted:
        _warn(f"the key {dotted}", current)
    return current


def rename_keys(table: str, values: dict[str, Any]) -> None:
    """Rename the old keys of one table in place.

    Raises:
        ConfigError: a key is given under both names.
    """
    prefix = "" if table == "node" else f"{table}."
    for old, new in KEYS.get(table, {}).items():
        if old not in values:
            continue
        if new in values:
            raise ConfigError(f"'{prefix}{old}' is the old name of '{prefix}{new}'; give only one")
        _warn(f"the key {prefix}{old}", new and f"{prefix}{new}")
        value = values.pop(old)
        if new is not None:
            values[new] = value


def current_values(model: type, values: object) -> object:
    """The input of a configuration class with today's keys and values.

    Raises:
        ValueError: a key is given under both names, or a value has no successor.
    """
    table = next((TABLES[one.__name__] for one in model.__mro__ if one.__name__ in TABLES), None)
    if table is None or not isinstance(values, Mapping):
        return values
    current = dict(values)
    try:
        rename_keys(table, current)
    except ConfigError as error:
        raise ValueError(str(error)) from None
    for key, value in current.items():
        if isinstance(value, str) and value in VALUES.get((table, key), ()):
            current[key] = VALUES[table, key][value]
            _warn(f"the value {value!r} of {key}", repr(current[key]))
    if table == "node" and isinstance(page := current.get("page"), str) and ":" in page:
        raise ValueError(PAGE_ADDRESS)
    return current
