"""`p2pfl record`: turns the journals of a real swarm into a scenario."""

from __future__ import annotations

import math
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.completion import state_dirs, tasks
from p2pfl.cli.options import UserPath, allow_code, json_option, layout_of, read_config
from p2pfl.cli.output import echo, progress_note, table_lines
from p2pfl.errors import ConfigError, TaskError
from p2pfl.support import shell
from p2pfl.support.text import json_text, printable
from p2pfl.support.units import count_text

if TYPE_CHECKING:
    from p2pfl.scenario.record import Journal, Recording

_NAME_MAX = 40
_OUT = Path("recordings")
_UNKNOWN = "?"
"""The task of a configuration that names none."""
_FROM = 'Start of the recording: a time such as "2026-05-01 14:30", or seconds since 1970.'
_UNTIL = "End of the recording, in the format of --from."


def _parse_time(_: click.Context, param: click.Parameter, text: str | None) -> float | None:
    """Parse an ISO date and time, or a number, as Unix time."""
    if text is None:
        return None
    with suppress(ValueError):
        if math.isfinite(seconds := float(text)):
            return seconds
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        fix = "try '2026-05-01 14:30:00' (this device's time), or seconds since 1970"
        raise ConfigError(f"{param.opts[0]} is '{text}', which is not a time; {fix}") from None


@click.command(
    epilog="""\b
Examples:
  p2pfl record ~/.local/state/p2pfl/kitchen --task digits
  p2pfl record runs/demo-1 --task digits --partition dirichlet:0.1 --name demo
  p2pfl record laptop/ phone/ pi/ --task my_task.py --config node.toml
  p2pfl record laptop/ --task digits --from "2026-05-01 14:30"
  p2pfl record runs/demo-1 --task digits --json | jq .estimates

\b
Files in FOLDER:
  NAME.toml    the scenario, with the evidence for each table
"""
)
@click.argument(
    "state_dirs",
    nargs=-1,
    type=UserPath(path_type=Path),
    metavar="STATE_DIR...",
    shell_complete=state_dirs,
)
@click.option(
    "--task",
    metavar="TASK",
    shell_complete=tasks,
    help="The nodes' task, which is not in journals. Default: the built-in task with their "
    "model, or what --config says.",
)
@click.option(
    "--partition",
    metavar="RULE",
    help="How their data were split: iid, dirichlet:ALPHA, classes:K. Default: what --config "
    "says, or iid.",
)
@click.option(
    "--config",
    "config_file",
    metavar="FILE",
    type=UserPath(dir_okay=False, path_type=Path),
    help="The TOML file the nodes were started with; keys set in it are not estimated.",
)
@click.option("--from", "since", metavar="TIME", callback=_parse_time, help=_FROM)
@click.option("--until", metavar="TIME", callback=_parse_time, help=_UNTIL)
@click.option(
    "--out",
    metavar="FOLDER",
    default=_OUT,
    show_default=True,
    type=UserPath(file_okay=False, path_type=Path),
    help="Folder for the scenario file.",
)
@click.option("--name", metavar="NAME", help="Name of the scenario; default: the swarm's name.")
@click.option("--overwrite", is_flag=True, help="Replace a file of that name.")
@allow_code
@json_option
@click.option("--quiet", is_flag=True, help="Print only where the scenario is.")
def record(
    state_dirs: tuple[Path, ...],
    task: str | None,
    partition: str | None,
    config_file: Path | None,
    since: float | None,
    until: float | None,
    out: Path,
    name: str | None,
    overwrite: bool,
    allow_code: bool,
    as_json: bool,
    quiet: bool,
) -> None:
    """Turn the journals of a real swarm into a scenario.

    STATE_DIR is the state directory of a node, or a folder that holds several, such as the folder
    of a demo; copy those of other devices here, each as a whole. The nodes may still be running.
    Their journals tell who was up when, how fast each device trained, and what the network was
    like; the scenario replays that in the simulator with `p2pfl run`, from untrained models.

    Limits of the estimates: events are ordered by the wall clocks of the devices,
    so clocks that differ by seconds shift them. Latency is half of a fast round trip, and
    includes transfer and processing. Loss counts exchanges that timed out while the peer was up;
    an overloaded peer looks like a lossy network. Bandwidth is not estimated.
    """
    from p2pfl.config import DeviceConfig, NodeConfig
    from p2pfl.config.configuring import from_mapping
    from p2pfl.learning.partition import parse_partition
    from p2pfl.learning.task import check_code, task_file
    from p2pfl.scenario.record import estimate, read_journals, write_scenario
    from p2pfl.scenario.spec import MODELLED

    if not state_dirs:
        raise ConfigError(
            "no STATE_DIR given; try the folder of a run, as in p2pfl record runs/demo-1, or "
            "~/.local/state/p2pfl/SWARM"
        )
    if since is not None and until is not None and until <= since:
        raise ConfigError(f"--until must be after --from: {until:.0f} is not after {since:.0f}")
    values = {"task": _UNKNOWN, **read_config(config_file)}
    device = from_mapping(values, DeviceConfig, where=f"--config {config_file}")
    known = set(NodeConfig.model_fields)
    config = NodeConfig.model_validate(device.model_dump(include=known, exclude_unset=True))
    with progress_note("reading the journals", quiet=quiet or not sys.stderr.isatty()):
        recording = estimate(read_journals(state_dirs), config=config, since=since, until=until)
    split, caveats = partition or device.partition, []
    parse_partition(split)
    if task is None:
        task = device.task
        check_code(task, allow_code=allow_code)
    if task == _UNKNOWN:
        task = _built_in(recording.layout)
    elif task not in MODELLED and (ours := layout_of(task, recording.swarm)) != recording.layout:
        caveats.append(
            f"the nodes learned another model than {task}: {recording.layout}, not {ours}"
        )
    if partition is None and "partition" not in device.model_fields_set:
        caveats.append(f"partition {split} is assumed (not in journals); see --partition")
    if "topology" not in device.model_fields_set:
        caveats.append("the default topology is assumed (not in journals); see --config")
    recording = replace(recording, notes=(*recording.notes, *caveats))
    path = write_scenario(
        recording,
        out,
        name or _name(recording.swarm),
        task=task,
        partition=split,
        overwrite=overwrite,
    )
    command = shell.join(["p2pfl", "run", str(path)])
    command += " --allow-code" * (task_file(task) is not None)
    if as_json:
        echo(json_text(_as_json(recording, path, command)))
    else:
        echo(str(path) if quiet else _as_text(recording, path, command))


def _built_in(layout: str) -> str:
    """The built-in task whose model has this digest.

    Raises:
        ConfigError: there is none.
    """
    from p2pfl.learning.task import BUILT_IN

    # those that need no torch first
    for name in sorted(BUILT_IN, key=lambda name: name not in ("digits-numpy", "breast-cancer")):
        with suppress(TaskError):
            if layout_of(name, None) == layout:
                return name
    raise ConfigError(
        f"the nodes learned model {layout}, which no built-in task has; say what it was: "
        "--task my_task.py (or another task that takes its place: --task digits)"
    )


def _name(swarm: str) -> str:
    """Derive a valid scenario name from a swarm's name."""
    plain = "".join(c if c.isascii() and (c.isalnum() or c in "_.-") else "-" for c in swarm)
    return plain.strip("-._")[:_NAME_MAX] or "recorded"


def _as_text(recording: Recording, path: Path, command: str) -> str:
    """Format the recording: a table of nodes, the notes, and the command that runs it."""
    rows = [_row(node, recording.seconds) for node in recording.nodes]
    text = [
        f"swarm '{recording.swarm}': {count_text(len(rows), 'node')} for {recording.seconds:.1f} s",
        "",
        *table_lines(rows),
        "",
        *(f"note: {note}" for note in recording.notes),
        f"wrote {path}; replay it with: {command}",
    ]
    return "\n".join(map(printable, text))


def _row(node: Journal, seconds: float) -> dict[str, str]:
    seen = Counter[str](absence.how for absence in node.absences)
    seen["lost its state"] = sum(absence.lost_state for absence in node.absences)
    counts = [f"{what} {count} x" for what, count in seen.items() if count]
    step_s = node.step_s
    return {
        "node": f"{node.name} = {node.label}",
        "starts": str(1 + sum(absence.is_restart for absence in node.absences)),
        "up": f"{node.up_s(seconds):.1f} s",
        "cycles": f"{len(node.cycles):,}",
        "step": "?" if step_s is None else f"{1000 * step_s:.3g} ms",
        "exchanges": f"{node.exchanges:,}",
        "losses": f"{node.losses:,} of {node.asked:,}",
        "seen": ", ".join([*counts, *["joined late"] * (node.joined > 0)]),
    }


def _as_json(recording: Recording, path: Path, command: str) -> dict[str, Any]:
    return {
        "scenario": str(path),
        "command": command,
        "swarm": recording.swarm,
        "layout": recording.layout,
        "zero": recording.zero,
        "seconds": recording.seconds,
        "nodes": [
            {
                "name": node.name,
                "label": node.label,
                "node": sorted(node.ids),
                "state_dir": node.state_dir,
                "joined_s": node.joined,
                "absences": [asdict(absence) for absence in node.absences],
                "up_s": node.up_s(recording.seconds),
                "cycles": len(node.cycles),
                "step_s": node.step_s,
                "exchanges": node.exchanges,
                "asked": node.asked,
                "losses": node.losses,
            }
            for node in recording.nodes
        ],
        "estimates": recording.tables,
        "evidence": recording.evidence,
        "notes": recording.notes,
    }
