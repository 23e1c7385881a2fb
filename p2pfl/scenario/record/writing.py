"""Writes a recording as a scenario file, with the evidence for each table as comments."""

from __future__ import annotations

import textwrap
import tomllib
from collections.abc import Mapping
from operator import itemgetter
from pathlib import Path
from typing import Any

import tomli_w

from p2pfl.config.configuring import from_mapping
from p2pfl.errors import ConfigError
from p2pfl.scenario.record.estimation import (
    Recording,
)
from p2pfl.scenario.record.numbers import moment, rounded
from p2pfl.scenario.spec import FORMAT, Scenario
from p2pfl.support.text import printable
from p2pfl.support.units import count_text

SETTLING_S = 1.5
"""Assumed duration of a graceful shutdown."""


def write_scenario(
    found: Recording,
    folder: Path,
    name: str,
    *,
    task: str,
    partition: str,
    overwrite: bool = False,
) -> Path:
    """Write a recording as a scenario file and return its path.

    Args:
        found: the recording.
        folder: created if missing.
        name: of the scenario and its file.
        task, partition: the task and its data split, which journals do not record.
        overwrite: whether a file of that name is replaced.

    Raises:
        ConfigError: the name or a value cannot be used, the file exists, or cannot be written.
    """
    path = folder / f"{name}.toml"
    usual = found.tables["compute"]["step_s"]
    factors = [rounded((node.step_s or usual) / usual) for node in found.nodes]
    tables = {
        "name": name,
        "description": f"Recorded from {count_text(len(found.nodes), 'node')} "
        f"of swarm {found.swarm}.",
        "nodes": len(found.nodes),
        "task": {"name": task, "partition": partition},
        "duration": {"seconds": round(found.seconds, 3)},
        **found.tables,
        "compute": {**found.tables["compute"], "distribution": "factors", "factors": factors},
        **_absence_tables(found),
    }
    text = _toml(found, tables)
    from_mapping(tomllib.loads(text), Scenario, where=path.name)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with path.open("w" if overwrite else "x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        raise ConfigError(f"{path} exists; give another --name or --out, or --overwrite") from None
    except OSError as error:
        raise ConfigError(f"{folder} cannot be written: {error.strerror}; try --out") from None
    return path


def _absence_tables(found: Recording) -> dict[str, Any]:
    """Express the downtimes as the tables churn and faults."""
    late = [node for node in found.nodes if node.joined > 0]
    events: list[dict[str, Any]] = [{"at": node.joined, "start": node.name} for node in late]
    pauses = list[dict[str, Any]]()
    for node in found.nodes:
        up_since = node.joined
        for away in node.absences:
            begin, end = away.begin, away.end
            if away.how in ("frozen", "slept"):
                until = min(end, round(found.seconds, 3))
                pauses.append({"at": begin, "until": until, "pause": node.name})
            elif away.how == "stopped":
                events.append({"at": max(begin - SETTLING_S, up_since), "stop": node.name})
            else:
                events.append({"at": begin, "kill": node.name})
            if away.is_restart:
                lost = {"lost_state": True} if away.lost_state else {}
                events.append({"at": end, "start": node.name, **lost})
            up_since = end
    events.sort(key=itemgetter("at"))
    churn = {"absent": [node.name for node in late], "events": events}
    return {
        "churn": {key: value for key, value in churn.items() if value},
        "faults": {"events": pauses},
    }


def _toml(found: Recording, tables: Mapping[str, Any]) -> str:
    """Format the scenario as TOML, with notes and evidence as comments."""
    about = [
        f"Recorded by `p2pfl record` from swarm '{found.swarm}', {found.seconds:.1f} s from "
        f"{moment(found.zero)} on. The devices' wall clocks put their events in order.",
        *(f"Note: {note}" for note in found.notes),
        *(f"{node.name} = {node.label} in {node.state_dir}" for node in found.nodes),
    ]
    parts = ["".join(map(_comment, about))]
    plain = {key: value for key, value in tables.items() if not isinstance(value, dict)}
    parts.append(tomli_w.dumps({"format": FORMAT, **plain}))
    for key, table in tables.items():
        if isinstance(table, dict) and any(table.values()):
            parts.append(_comment(found.evidence.get(key, "")) + tomli_w.dumps({key: table}))
    return "\n".join(parts)


def _comment(text: str) -> str:
    """Format untrusted text as TOML comment lines."""
    lines = textwrap.wrap(printable(text), 98)
    return "".join(f"# {line}\n" for line in lines)
