"""How every benchmark reports: a readable table, or one JSON object as the last line."""

from __future__ import annotations

import argparse
import json
import os
import platform
import sys
from collections.abc import Mapping, Sequence
from importlib.metadata import version
from statistics import fmean
from typing import Any


def progress(step: str) -> None:
    """Say on standard error what is measured next."""
    print(f"measuring {step} ...", file=sys.stderr, flush=True)


def table(rows: Sequence[Mapping[str, Any]]) -> str:
    """Rows of equal keys as aligned text."""
    heads = list(rows[0])
    cells = [heads, *([_shown(row[head]) for head in heads] for row in rows)]
    widths = [max(len(line[i]) for line in cells) for i in range(len(heads))]
    return "\n".join(
        "  ".join(text.rjust(width) for text, width in zip(line, widths, strict=True))
        for line in cells
    )


def spread(values: Sequence[float]) -> str:
    """The mean of the seeds' figures, with the lowest and the highest."""
    return f"{fmean(values):.1f} ({min(values):.1f} to {max(values):.1f})"


def _shown(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, float):
        return f"{value:.3g}" if abs(value) < 1000 else f"{value:,.0f}"
    return f"{value:,}" if isinstance(value, int) else str(value)


def finish(figures: Mapping[str, Any], *, as_json: bool, packages: Sequence[str]) -> None:
    """Print the JSON line with what is needed to repeat the run."""
    if not as_json:
        return
    about = {
        "command": " ".join(["python", *sys.argv]),
        "cores": len(os.sched_getaffinity(0)),
        "python": platform.python_version(),
        "versions": {name: version(name) for name in ("p2pfl-node", *packages)},
    }
    print(json.dumps({**figures, **about}))


def run_parts(about: str, functions: Sequence[Any], packages: Sequence[str]) -> None:
    """The command line of a benchmark whose parts are functions that return rows."""
    parts = {part.__name__: part for part in functions}
    parser = argparse.ArgumentParser(
        description=about, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    arguments, figures = parser.parse_args(), {}
    if unknown := set(arguments.parts) - parts.keys():
        parser.error(f"no part '{min(unknown)}', there are {', '.join(parts)}")
    for name in arguments.parts or parts:
        progress(name)
        figures[name] = parts[name]()
        if not arguments.json:
            print(f"{name}\n{table(figures[name])}\n", flush=True)
    finish(figures, as_json=arguments.json, packages=packages)
