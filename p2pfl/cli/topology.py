"""`p2pfl topology`: measure and draw a topology rule without running nodes."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.new_files import check_new, overwrite_option
from p2pfl.cli.options import UserPath, json_option
from p2pfl.cli.output import echo, make_console, progress_note
from p2pfl.errors import ConfigError
from p2pfl.support.text import json_text
from p2pfl.support.toml import TOPOLOGY_ENDINGS, files_by_name

if TYPE_CHECKING:
    from p2pfl.core.topology import Rule
    from p2pfl.core.topology_analysis import Shape

MAX_NODES = 3000
"""Eigenvalues come from a dense matrix: seconds here, minutes and gigabytes far beyond."""

_NODES = 16
_LARGE = 500
"""From this many nodes on, measuring is slow enough for a progress note."""
_ONE_PERCENT = 0.01


@click.group(
    epilog="""\b
Examples:
  p2pfl topology list
  p2pfl topology show torus --nodes 64
  p2pfl topology show edges:kitchen--hall,hall--attic
""",
)
def topology() -> None:
    """Show what a topology rule looks like, and how fast it mixes."""


# --- show ---------------------------------------------------------------------------------------


@topology.command(
    epilog="""\b
Examples:
  p2pfl topology show ring                          16 nodes, with a picture
  p2pfl topology show torus-8 --nodes 64            a grid of 8 columns
  p2pfl topology show random-2 --nodes 100          random peers each cycle
  p2pfl topology show edges:a--b,b--c               your own links
  p2pfl topology show topologies/petersen.graphml   from a file
  p2pfl topology show two-islands                   a named topology file
  p2pfl topology show ring --nodes 32 --json --no-picture | jq .spectral_gap
"""
)
@click.argument("rule_or_file", metavar="RULE_OR_FILE")
@click.option(
    "--nodes",
    type=click.IntRange(min=1),
    metavar="N",
    help=f"Node count, up to {MAX_NODES:,}; {_NODES} if not given, but edge lists have their own.",
)
@click.option(
    "--out",
    type=UserPath(dir_okay=False, path_type=Path),
    metavar="FILE.png",
    help="The picture; default: topology-RULE-N.png, here.",
)
@overwrite_option
@json_option
@click.option("--no-picture", is_flag=True, help="Draw nothing; needs no matplotlib.")
@click.option("--quiet", is_flag=True, help="Print no progress notes.")
def show(
    rule_or_file: str,
    nodes: int | None,
    out: Path | None,
    overwrite: bool,
    as_json: bool,
    no_picture: bool,
    quiet: bool,
) -> None:
    """Measure RULE_OR_FILE and draw it.

    Prints links, degree, diameter, the second eigenvalue (lambda2) of the Metropolis-Hastings
    matrix, the spectral gap 1 - lambda2, and how many synchronous mixing steps shrink the consensus
    distance to 1/e and to 1%. The larger the gap, the faster the models agree.

    `p2pfl topology list` describes all rules and their parameters.
    """
    from p2pfl.core.topology_analysis import shape

    if no_picture and out is not None:
        raise ConfigError(f"--out {out} and --no-picture exclude each other; give only one")
    rule, name = resolve_rule(rule_or_file)
    members = _members(rule, name, nodes)
    path = None
    if not no_picture and out is None and find_spec("matplotlib") is None:
        echo("no picture: matplotlib is not installed; pip install matplotlib", err=True)
    elif not no_picture:
        path = _picture_path(out, name, len(members))
        check_new(path, overwrite=overwrite)
    quiet = quiet or len(members) < _LARGE
    with progress_note(f"measuring {len(members):,} nodes", quiet=quiet):
        measured = shape(rule, members)
    if path is not None:
        with progress_note(f"drawing {len(members):,} nodes", quiet=quiet):
            from p2pfl.scenario.plots import plot_topology
            from p2pfl.topology_files import load_labels

            labels = load_labels(rule_or_file, MAX_NODES)
            figure = plot_topology(rule, members, measured, name, labels)
            try:
                figure.savefig(path, facecolor="white")
            except OSError as error:
                fix = "give another --out, or --no-picture"
                raise ConfigError(f"{path}: cannot be written: {error.strerror}; {fix}") from None
    facts = {"rule": rule.text, "name": name, **_facts(rule, measured)}
    facts["picture"] = None if path is None else str(path)
    if as_json:
        echo(json_text(facts))
    else:
        _show_facts(facts)


def resolve_rule(text: str) -> tuple[Rule, str]:
    """Resolve a command-line argument to a rule and a short name for it.

    A bare name is looked up as a rule first, then as a file (`p2pfl.support.toml.files_by_name`).

    Raises:
        ConfigError: neither a rule nor a file, or a mistake in it.
    """
    from p2pfl.core.topology import parse_rule
    from p2pfl.topology_files import is_topology_file, load_rule, read_rule

    if is_topology_file(text):
        return load_rule(text, MAX_NODES), Path(text).stem
    try:
        rule = parse_rule(text)
    except ConfigError:
        files = files_by_name("topologies", *TOPOLOGY_ENDINGS)
        if text not in files:
            raise
        return read_rule(files[text], MAX_NODES), text
    return rule, rule.name if rule.links else rule.text


def _members(rule: Rule, name: str, nodes: int | None) -> Sequence[str]:
    from p2pfl.core.topology_analysis import ids

    listed = sorted({vertex for link in rule.links for vertex in link})
    if listed and nodes not in (None, len(listed)):
        raise ConfigError(f"'{name}' lists its own {len(listed)} nodes; leave --nodes {nodes} out")
    count = len(listed) or nodes or _NODES
    if count > MAX_NODES:
        raise ConfigError(
            f"{count:,} nodes are too many to measure: their eigenvalues come from a dense matrix, "
            f"which is bounded to {MAX_NODES:,} nodes"
        )
    return listed or ids(count)


def _picture_path(out: Path | None, name: str, count: int) -> Path:
    if find_spec("matplotlib") is None:
        raise ConfigError(
            "a picture needs matplotlib, which is not installed; "
            "pip install matplotlib, or give --no-picture"
        )
    if out is None:
        return Path(f"topology-{name}-{count}.png")
    if out.suffix != ".png":
        raise ConfigError(f"--out {out}: pictures are PNG, expected a name that ends in .png")
    return out


def _facts(rule: Rule, measured: Shape) -> dict[str, Any]:
    """Return the properties of a rule; `json_text` writes infinite values as null."""
    from p2pfl.core.topology_analysis import exchange_contraction, steps

    facts: dict[str, Any] = {
        "nodes": measured.nodes,
        "links": measured.links,
        "degree": {
            "min": measured.degree_min,
            "mean": measured.degree_mean,
            "max": measured.degree_max,
        },
        "diameter": int(measured.diameter) if math.isfinite(measured.diameter) else math.inf,
        "lambda2": measured.lambda2,
        "spectral_gap": measured.gap,
        "steps_to_1_e": measured.mixing_steps,
        "steps_to_1_percent": steps(measured.lambda2, _ONE_PERCENT),
        "drawn": None,
    }
    if rule.draws is not None and measured.nodes > 1:
        # partners are drawn anew: what counts is the exchange, not the full graph
        draws = min(rule.draws, measured.nodes - 1)
        contraction = exchange_contraction(measured.nodes)  # of the squared distance
        to_e, to_percent = steps(contraction, math.exp(-2)), steps(contraction, _ONE_PERCENT**2)
        facts["drawn"] = {
            "draws": draws,
            "exchange_contraction": contraction,
            "exchanges_to_1_e": to_e,
            "exchanges_to_1_percent": to_percent,
            "cycles_to_1_e": to_e / (measured.nodes * draws),
            "cycles_to_1_percent": to_percent / (measured.nodes * draws),
        }
    return facts


def _show_facts(facts: Mapping[str, Any]) -> None:
    drawn = facts["drawn"]
    lines = {
        "topology": facts["name"],
        "nodes": f"{facts['nodes']:,}",
        "links": f"{facts['links']:,}",
        "degree": _degree(facts),
        "diameter": _hops(facts),
        "lambda2": f"{facts['lambda2']:.6f}",
        "spectral gap": f"{facts['spectral_gap']:.6f}",
        "mixing": f"{_steps(facts['steps_to_1_e'])} to 1/e of the consensus distance, "
        f"{_steps(facts['steps_to_1_percent'])} to 1% (synchronous, Metropolis-Hastings)",
    }
    if drawn is not None:
        lines["mixing"] += ", if all links were used at once"
        lines["sampling"] = (
            f"the graph is full, but only {drawn['draws']} of {facts['nodes'] - 1} are picked at "
            "random each cycle; on average one exchange multiplies the squared distance by "
            f"{drawn['exchange_contraction']:.5f}"
        )
        for words, key in (("to 1/e", "1_e"), ("to 1%", "1_percent")):
            lines[words] = (
                f"{drawn[f'exchanges_to_{key}']:,.1f} exchanges, at most "
                f"{drawn[f'cycles_to_{key}']:.3g} cycles of all nodes"
            )
    if facts["picture"] is not None:
        lines["picture"] = facts["picture"]
    _show_table(lines.items())


def _degree(facts: Mapping[str, Any]) -> str:
    low, high = facts["degree"]["min"], facts["degree"]["max"]
    return f"{low}" if low == high else f"{low} to {high}"


def _hops(facts: Mapping[str, Any]) -> str:
    hops = facts["diameter"]
    return f"{hops} hop{'s' * (hops != 1)}" if hops < math.inf else "none, disconnected"


def _steps(count: float) -> str:
    if count == math.inf:
        return "never"
    return f"{count:,.1f} steps" if count else "1 step"


def _show_table(rows: Iterable[Sequence[str]]) -> None:
    """Print aligned columns, wrapping the last one at the terminal's width."""
    from rich.table import Table
    from rich.text import Text

    table = Table.grid(padding=(0, 2))
    for row in rows:
        table.add_row(*[Text(cell) for cell in row])
    for column in table.columns[:-1]:
        column.no_wrap = True
    make_console().print(table)


# --- list ---------------------------------------------------------------------------------------


@topology.command(
    "list",
    short_help="List all topology rules and topology files.",
    epilog="""\b
Examples:
  p2pfl topology list
  p2pfl topology list --nodes 100
  p2pfl topology list --json | jq '.rules[] | {rule, spectral_gap}'
""",
)
@click.option(
    "--nodes",
    type=click.IntRange(min=1),
    default=_NODES,
    show_default=True,
    metavar="N",
    help=f"Node count, up to {MAX_NODES:,}; edge lists have their own.",
)
@json_option
@click.option("--quiet", is_flag=True, help="Print no progress notes.")
def list_(nodes: int, as_json: bool, quiet: bool) -> None:
    """List all topology rules and topology files, and how fast each mixes."""
    from p2pfl.core.topology import EDGES, RULES

    with progress_note(f"measuring at {nodes:,} nodes", quiet=quiet or nodes < _LARGE):
        rules = sorted((_rule_row(name, nodes) for name in RULES), key=lambda row: str(row["rule"]))
        paths = sorted(files_by_name("topologies", *TOPOLOGY_ENDINGS).items())
        files = [_file_row(path, nodes) for _, path in paths]
    if as_json:
        echo(json_text({"nodes": nodes, "rules": rules, "files": files}))
        return
    echo("Rules\n")
    _show_table(
        [
            *((row["rule"], row["about"] + _bounds(row["parameter"])) for row in rules),
            (f"{EDGES}A--B,B--C", "Exactly these links, between ids or names."),
        ]
    )
    echo("\nFiles, built in and in ./topologies\n")
    _show_table([(row["file"], row["error"] or row["about"]) for row in files])
    echo(f"\nHow fast they mix, at {nodes:,} nodes or their own\n")
    _show_table(
        [
            ("", "nodes", "degree", "diameter", "gap", "to 1/e"),
            *(_mixing_row(row) for row in [*rules, *files] if not row.get("error")),
        ]
    )
    echo(
        "\ngap: 1 - lambda2 of the Metropolis-Hastings matrix\n"
        "to 1/e: synchronous mixing steps until the models are 1/e as far apart; where partners\n"
        "are drawn, cycles (at most) in which every node initiates that many exchanges"
    )


def _rule_row(name: str, nodes: int) -> dict[str, Any]:
    from p2pfl.core.topology import RULES, Rule

    kind = RULES[name]
    row: dict[str, Any] = {"rule": name, "about": kind.about, "parameter": None}
    if kind.parameter is not None:
        row["rule"] = f"{name}-{kind.parameter.upper()}"
        row["parameter"] = {
            "name": kind.parameter,
            "least": kind.least,
            "most": kind.most,
            "even": kind.even,
            "default": kind.default or None,
        }
    return row | _measure(Rule(name, kind.default), name, nodes)


def _file_row(path: Path, nodes: int) -> dict[str, Any]:
    """Return the row of a topology file, with `error` set if the file is invalid."""
    from p2pfl.topology_files import description, read_rule

    row = {"file": path.name, "about": "", "error": None}
    try:
        rule = read_rule(path, MAX_NODES)
        row["about"] = description(path)
        return row | _measure(rule, path.name, None if rule.links else nodes)
    except ConfigError as error:
        return row | {"error": str(error)}


def _measure(rule: Rule, name: str, nodes: int | None) -> dict[str, Any]:
    from p2pfl.core.topology_analysis import shape

    members = _members(rule, name, nodes)
    return {"measured": rule.text} | _facts(rule, shape(rule, members))


def _mixing_row(row: Mapping[str, Any]) -> Sequence[str]:
    drawn = row["drawn"]
    mixing = f"{drawn['cycles_to_1_e']:.3g} cycles" if drawn else _steps(row["steps_to_1_e"])
    name = row["measured"] if "rule" in row else row["file"]
    return name, f"{row['nodes']:,}", _degree(row), _hops(row), f"{row['spectral_gap']:.4f}", mixing


def _bounds(parameter: Mapping[str, Any] | None) -> str:
    if parameter is None:
        return ""
    even = "even, " if parameter["even"] else ""
    default = parameter["default"] or "the square root of the number of nodes"
    return (
        f" {parameter['name'].upper()}: {even}{parameter['least']} to {parameter['most']:,}; "
        f"{default} by default."
    )
