"""The digests by which a sweep knows its finished runs, in this release and in every later one.

A digest covers what the user asked for: the scenario's values and the content of its files. It does
not cover what p2pfl supplies: its version, the value of a default, or a key that was added later
and left alone. Each run's summary records the version that computed it instead.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from os.path import isfile
from pathlib import Path
from typing import Any

from p2pfl.scenario.load import dump
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.sweep.earlier_sweeps import defaults_of_0_2

_SCHEME = "0.2.0"
"""Hashed with everything else. Changing it discards the finished runs of every sweep."""


def scenario_digest(scenario: Scenario) -> str:
    """Hash a scenario and the files that it names, without its seed and description."""
    named = (scenario.task.name, *scenario.topologies, scenario.compute.trace, scenario.churn.trace)
    tables = (*scenario.task.tables, scenario.task.table.spec)
    every = (*named, *tables, scenario.program_file)
    paths = [Path(name) for name in every if name is not None and isfile(name)]
    files = [hashlib.sha256(path.read_bytes()).hexdigest() for path in paths]
    values = settings(scenario, defaults_of_0_2())
    return digest([values, dump(scenario).get("node"), files, _SCHEME])


def digest(value: Any) -> str:
    """Eight hex digits of JSON values, whatever the order of their keys."""
    text = json.dumps(value, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:8]


def settings(scenario: Scenario, defaults: Mapping[str, Any]) -> dict[str, Any]:
    """The scenario's values over a release's `defaults`, and the later keys that it changes."""
    given = scenario.model_dump(mode="json", by_alias=True, exclude_unset=True)
    values = _over(defaults, given, dump(scenario))
    return {key: value for key, value in values.items() if key not in ("seed", "description")}


def _over(
    defaults: Mapping[str, Any], given: Mapping[str, Any], changed: Mapping[str, Any]
) -> dict[str, Any]:
    """Merge one table; `changed` is the part of `given` that differs from today's defaults."""
    values = {key: value for key, value in changed.items() if key not in defaults}
    for key, default in defaults.items():
        if isinstance(default, dict):
            values[key] = _over(default, given.get(key, {}), changed.get(key, {}))
        elif default and isinstance(default, list):
            tables = zip(given.get(key, ()), changed.get(key, ()), strict=False)
            values[key] = [_over(default[0], *table) for table in tables]
        else:
            values[key] = given.get(key, default)
    return values
