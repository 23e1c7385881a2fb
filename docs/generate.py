"""Writes the pages that list keys, from their own descriptions.

    docs/configuration.md     of a node, from p2pfl.config
    docs/scenario-keys.md     of a scenario, from p2pfl.scenario.spec

python docs/generate.py            write them
python docs/generate.py --check    exit 1 if one is not what would be written
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, get_args

from annotated_types import Ge, Gt, Le, Lt
from pydantic import BaseModel, BeforeValidator
from pydantic.fields import FieldInfo

from p2pfl.cli.help_sections import NODE_OPTIONS
from p2pfl.config import OPTION_ALIASES, DeviceConfig, NodeConfig
from p2pfl.config.auto import AUTO, WithAuto
from p2pfl.config.device import TableConfig
from p2pfl.config.sections import StopConfig, ThrottleConfig
from p2pfl.scenario import spec
from p2pfl.scenario.spec import FAULTS

FOLDER = Path(__file__).parent
_RANGE_MAX = 100
"""A larger upper bound only guards against absurd values."""
HEAD = """# Configuration

These are the keys of `p2pfl node --config FILE.toml`. `--set gossip.codec=int8` sets one on the
command line. Options win over `--set`, which wins over the file. A name that ends in `_s` is in
seconds. The node adapts a value that is `"auto"`, and keeps one that you give.

Many keys are also options: `state_dir` is `--state-dir`, and `rate_bytes_per_s` is `--rate`.
[`p2pfl node --help`](reference/cli.md) explains those that are only listed here.

```toml
task = "digits"
swarm = "kitchen"
peers = ["192.168.1.5:4000"]

[gossip]
codec = "int8"
```
"""

TRAIN = " [The update rule](optimizer.md) says when each of its stages is on."

SCENARIO_HEAD = """# Scenario keys

These are the keys of a [scenario](scenarios.md). Those marked *who*
[select nodes](scenarios.md#selecting-nodes), and times are in seconds. `--set churn.offline=0.5`
changes a key, and keys of `[node]` may omit `node.` there.
"""

# (table as TOML writes it, its model, what is to be said of it)
TABLES: tuple[tuple[str, type[BaseModel], str], ...] = (
    ("[task]", spec.TaskSpec, '`task = "digits"` is short for a table with that name.'),
    ("[duration]", spec.Duration, ""),
    ("[compute]", spec.Compute, ""),
    ("[network]", spec.NetworkSpec, ""),
    ("[[network.nodes]]", spec.NodeLink, ""),
    ("[[network.links]]", spec.OneWay, ""),
    ("[churn]", spec.Churn, ""),
    ("[[churn.events]]", spec.ChurnEvent, ""),
    ("[faults]", spec.Faults, ""),
    ("[[faults.events]]", spec.FaultEvent, ""),
    ("[adversary]", spec.Adversary, "See [the attacks](robustness.md#simulate-an-attack)."),
    ("[measure]", spec.Measure, ""),
)
NODE = """## `[node]`

The [configuration](configuration.md) of every node: `fault_model`, the `checkpoint_*` keys, and
every table but `[table]`, as in `[node.train]`, `[node.privacy]` or `[node.status]`. `swarm`,
`name` and `topology` are replaced by the scenario's.
"""
EXPECT = """## `[expect]`

Each key is [a figure](scenarios.md#what-is-measured), and its value a bound: `">= 0.9"`, or with
`<=`, `>` or `<`. Nothing is expected of a figure that is not named.
"""

WITH_A_SECTION = {NodeConfig, spec.Expect, *(model for _, model, _ in TABLES)}

DEFAULTS_AT_START = {"name": "the host name"}
"""Of keys whose default in the model is replaced when a node starts."""

AS_OPTIONS = DeviceConfig, StopConfig, TableConfig, ThrottleConfig
"""Nearly all their keys are options, so the page leaves the descriptions of those to the help."""

WORDS = {
    "name": "the scenario's name; by default that of its file",
    "description": "a sentence for people",
    "nodes": "how many; they are called n1 .. nN, padded to equal length",
    "who": "the nodes that have this connection",
    "from": "the senders",
    "to": "the receivers",
    "at": "when it happens",
    "latency_s": "one way, median",
    "loss_probability": "chance that a message is lost",
    "up_bytes_per_s": "bandwidth for sending",
    "down_bytes_per_s": "bandwidth for receiving",
}
"""Of keys that do not describe themselves."""


def page() -> str:
    """The page on configuration as Markdown."""
    tables = [HEAD, "## Top level", "", *rows(DeviceConfig)]
    for name, field in DeviceConfig.model_fields.items():
        model = field.annotation
        if isinstance(model, type) and issubclass(model, BaseModel):
            what = (model.__doc__ or "").strip().splitlines()[0]
            what += TRAIN if name == "train" else ""
            tables += ["", f"## `[{name}]`", "", what, "", *rows(model)]
    return "\n".join(tables) + "\n"


def scenario_page() -> str:
    """The page on scenarios' keys as Markdown."""
    found = [SCENARIO_HEAD, "## Top level", "", *scenario_rows(spec.Scenario)]
    for name, model, more in TABLES:
        what = f"{(model.__doc__ or '').strip().splitlines()[0]} {more}".strip()
        found += ["", f"## `{name}`", "", what, "", *scenario_rows(model)]
        if model is spec.Duration:
            found += ["", NODE.rstrip("\n")]
    return "\n".join([*found, "", EXPECT])


def rows(model: type[BaseModel]) -> list[str]:
    """One table: a row for each key that is not a table itself."""
    lines = ["| key | default | what it does |", "|---|---|---|"]
    options = options_of(model) if model in AS_OPTIONS else {}
    for name, field in model.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            continue
        if any(name in keys for keys in options.values()):
            continue
        default = "required" if field.is_required() else f"`{shown(field.default)}`"
        if issubclass(model, WithAuto) and name in model.AUTO_KEYS:
            default = f"`{shown(AUTO)}`"
        what = described(field, field.description or "")
        lines.append(f"| `{name}` | {default} | {what} |")
    if not options:
        return lines
    listed = ["| section of `--help` | keys (default) |", "|---|---|"]
    for purpose, keys in options.items():
        named = (with_default(key, model.model_fields[key]) for key in keys)
        listed.append(f"| {purpose.lower()} | {', '.join(named)} |")
    return [*listed, "", *lines] if lines[2:] else listed


def options_of(model: type[BaseModel]) -> dict[str, list[str]]:
    """Its keys that are options of `p2pfl node`, by their section of the help."""
    found: dict[str, list[str]] = {}
    for purpose, options in NODE_OPTIONS.items():
        for option in options.split():
            name = option.removeprefix("--").replace("-", "_")
            if (key := OPTION_ALIASES.get(name, name)) in model.model_fields:
                found.setdefault(purpose, []).append(key)
    return found


def with_default(key: str, field: FieldInfo) -> str:
    """A key, and its default unless that is empty."""
    if field.default in (None, (), ""):
        return f"`{key}`"
    return f"`{key}` ({DEFAULTS_AT_START.get(key, f'`{shown(field.default)}`')})"


def scenario_rows(model: type[BaseModel]) -> list[str]:
    """One table of a scenario: a row for each key that has no section of its own."""
    lines = ["| key | default | what it does |", "|---|---|---|"]
    for name, field in model.model_fields.items():
        if classes(field.annotation) & WITH_A_SECTION:
            continue
        key = field.alias or name
        default = "required" if field.is_required() else f"`{shown(field.default)}`"
        what = (field.description or WORDS[key]).replace("None:", "none:")
        who = "*who*: " if means_nodes(field) else ""
        lines.append(f"| `{key}` | {default} | {who}{described(field, what)} |")
    if model is spec.FaultEvent:
        for key, kind in FAULTS.items():
            takes = "" if kind.who == "graph" else "*who*: "
            lines.append(f"| `{key}` | `none` | {takes}{kind.about} |")
    return lines


def classes(annotation: Any) -> set[type]:
    """All classes that an annotation mentions."""
    found = {annotation} if isinstance(annotation, type) and not get_args(annotation) else set()
    return found.union(*(classes(inner) for inner in get_args(annotation)))


def means_nodes(field: FieldInfo) -> bool:
    """Whether its value is `spec.Who`, or holds some."""

    def within(annotation: Any) -> bool:
        return annotation == spec.Who or any(within(inner) for inner in get_args(annotation))

    return within(field.annotation) or any(isinstance(m, BeforeValidator) for m in field.metadata)


def shown(value: Any) -> str:
    """A value as TOML writes it, where it can."""
    if isinstance(value, bool):
        return str(value).lower()
    if value is None:
        return "none"
    if isinstance(value, BaseModel):
        return "{}"
    return f'"{value}"' if isinstance(value, str) else str(list(value) if value == () else value)


def described(field: FieldInfo, what: str) -> str:
    """Add the choices that a description does not name, and a range that limits real use."""
    choices = field.examples or getattr(field.annotation, "__args__", ())
    is_choice = all(isinstance(choice, str) for choice in choices)
    if is_choice and not all(choice in what for choice in choices):
        return f"{what} ({', '.join(f'`{choice}`' for choice in choices)})"
    names = {Ge: "ge", Gt: "gt", Le: "le", Lt: "lt"}
    ends = [getattr(one, names[type(one)]) for one in field.metadata if type(one) in names]
    if len(ends) == 2 and 1 < max(ends) <= _RANGE_MAX:
        return f"{what} ({min(ends):g} to {max(ends):g})"
    return what


PAGES = {
    "configuration.md": page,
    "scenario-keys.md": scenario_page,
}

if __name__ == "__main__":
    stale = [
        name
        for name, made in PAGES.items()
        if not (FOLDER / name).exists() or (FOLDER / name).read_text(encoding="utf-8") != made()
    ]
    if "--check" in sys.argv:
        sys.exit(f"not what would be written: {', '.join(stale)}" if stale else 0)
    for name in stale:
        (FOLDER / name).write_text(PAGES[name](), encoding="utf-8")
