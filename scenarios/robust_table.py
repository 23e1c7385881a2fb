"""The tables of attacks in docs/benchmarks.md, which take about ten minutes of one core.

    python scenarios/robust_table.py                 what the page shows
    python scenarios/robust_table.py --seeds 3       more seeds; finished runs are kept
    python scenarios/robust_table.py --only clip --only median
    python scenarios/robust_table.py --set duration.cycles=600

Runs resumable sweeps of the scenario adversary-none, made smaller by `SMALL`, and writes the tables
between two markers in the page. Every cell is the mean accuracy over the honest nodes and the
seeds; the backdoor's cells also give its success rate.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

BASE = Path(__file__).with_name("adversary-none.toml")
PAGE = Path(__file__).parent.parent / "docs" / "benchmarks.md"
FOLDER = Path("sweeps", "robust-table")
BEGIN, END = "<!-- table: scenarios/robust_table.py -->", "<!-- end of table -->"

SMALL = (
    "nodes=10",
    "task.name=digits-numpy",
    "duration.cycles=200",
    "measure.samples=40",
    "seed=8600",
    "node.checkpoint_every_s=2",
)
CHURN = 'churn={mode="on-off",offline=0.3,session_s=10}'
COOPERATIVE, DEFAULT = "crash", "clip"
RULES: Mapping[str, str] = {
    "clip": '{rule="clip"}',
    "median": '{rule="median"}',
    "trimmed-mean": '{rule="trimmed-mean"}',
    "krum": '{rule="krum"}',
    "multi-krum": '{rule="multi-krum"}',
    "geometric-median": '{rule="geometric-median"}',
    "centered-clipping": '{rule="centered-clipping"}',
    "clipped-gossip": '{rule="clipped-gossip"}',
    "nearest, then trimmed-mean": '{rule="trimmed-mean",nnm=true}',
}
POISONING: Mapping[str, str] = {
    "none": '{attack="none"}',
    "sign-flip": '{attack="sign-flip",adaptive="never"}',
    "gaussian": '{attack="gaussian",adaptive="never"}',
    "old-age": '{attack="old-age"}',
    "ipm": '{attack="ipm",adaptive="never"}',
    "alie": '{attack="alie"}',
    "dissensus": '{attack="dissensus"}',
    "mimic": '{attack="mimic"}',
    "replay": '{attack="replay",adaptive="never",begins_s=4}',
    "label-flip": '{attack="label-flip"}',
    "backdoor": '{attack="backdoor"}',
}
BEYOND_ROBUST_MODE: Mapping[str, str] = {
    "sign-flip, scaled to the limit": '{attack="sign-flip",adaptive="reach"}',
    "sign-flip by a majority": '{attack="sign-flip",who=0.6}',
}
ON_THE_PROTOCOL: Mapping[str, str] = {
    name: f'{{attack="{name}"}}'
    for name in ("non-finite", "wrong-shape", "equivocation", "flooding")
}
ATTACKS: Mapping[str, str] = {**POISONING, **BEYOND_ROBUST_MODE, **ON_THE_PROTOCOL}

Figures = Mapping[str, Any]


class Defence(NamedTuple):
    """A rule, and the attacks that one sweep tries on it."""

    rule: str
    attacks: tuple[str, ...]
    has_churn: bool = False

    @property
    def settings(self) -> list[str]:
        """The changes of the scenario that all its runs share."""
        rule = f"node.robust={RULES[self.rule]}" if self.rule in RULES else "fault_model=crash"
        return [*SMALL, rule, *([CHURN] if self.has_churn else [])]


COLUMNS: Mapping[str, Defence] = {
    "no defence": Defence(COOPERATIVE, (*POISONING, *ON_THE_PROTOCOL)),
    "robust mode": Defence(DEFAULT, (*POISONING, *BEYOND_ROBUST_MODE)),
    "with 30 % away": Defence(DEFAULT, ("none", "sign-flip", "ipm", "alie"), has_churn=True),
}
OTHER_RULES = tuple(Defence(rule, ("none",)) for rule in RULES if rule != DEFAULT)


def main(words: Sequence[str] | None = None) -> int:
    """Run what is not done yet and write the tables."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds for every cell")
    parser.add_argument("--jobs", type=int)
    parser.add_argument("--only", action="append", choices=[COOPERATIVE, *RULES], default=[])
    parser.add_argument("--set", action="append", default=[], help="KEY=VALUE, for every run")
    given = parser.parse_args(words)
    found = {}
    for defence in (*COLUMNS.values(), *OTHER_RULES):
        if given.only and defence.rule not in given.only:
            continue
        cells = swept(defence, given.seeds, given.jobs, given.set)
        if cells is None:
            return 1
        for attack, cell in zip(defence.attacks, cells, strict=True):
            found[defence, attack] = cell["figures"]
    text = PAGE.read_text(encoding="utf-8")
    PAGE.write_text(filled(text, tables(found)), encoding="utf-8")
    return 0


def swept(
    defence: Defence, seeds: int, jobs: int | None, settings: Sequence[str] = ()
) -> Sequence[Mapping[str, Any]] | None:
    """Return the cells of `p2pfl sweep --json`, one for each attack; None if it did not succeed."""
    name = defence.rule.replace(", ", "-").replace(" ", "-") + "-churn" * defence.has_churn
    asked = [sys.executable, "-m", "p2pfl", "sweep", str(BASE), "--json"]
    asked += ["--out", str(FOLDER / name), "--seeds", str(seeds)]
    asked += ["--jobs", str(jobs)] if jobs else []
    asked += ["--over", "adversary=" + ",".join(ATTACKS[attack] for attack in defence.attacks)]
    for setting in (*defence.settings, *settings):
        asked += ["--set", setting]
    done = subprocess.run(asked, stdout=subprocess.PIPE, check=False)  # noqa: S603
    if done.returncode:
        return None
    cells: Sequence[Mapping[str, Any]] = json.loads(done.stdout)["cells"]
    return cells


def tables(found: Mapping[tuple[Defence, str], Figures]) -> str:
    """The tables as Markdown; a cell that was not run stays empty."""
    by_attack = {
        attack: [found.get((defence, attack)) for defence in COLUMNS.values()] for attack in ATTACKS
    }
    by_rule = {defence.rule: [found.get((defence, "none"))] for defence in OTHER_RULES}
    attacks = _table(["attack", *COLUMNS], by_attack)
    return attacks + "\n" + _table(["other rule", "without attackers"], by_rule)


def filled(page: str, table: str) -> str:
    """The page with another table between the marks.

    Raises:
        ValueError: a mark is missing.
    """
    before, begin, rest = page.partition(BEGIN)
    _, end, after = rest.partition(END)
    if not begin or not end:
        raise ValueError(f"the page has no {BEGIN} ... {END}")
    return f"{before}{BEGIN}\n\n{table}\n{END}{after}"


def _table(heads: Sequence[str], rows: Mapping[str, Sequence[Figures | None]]) -> str:
    lines = [f"| {' | '.join(heads)} |", f"|---|{'---:|' * (len(heads) - 1)}"]
    lines += [f"| {name} | {' | '.join(map(_cell, cells))} |" for name, cells in rows.items()]
    return "\n".join(lines) + "\n"


def _cell(figures: Figures | None) -> str:
    if figures is None:
        return ""
    text = f"{figures['mean_accuracy']['mean']:.2f}"
    success = figures.get("backdoor_success")
    return text if success is None else f"{text}, succeeds {success['mean']:.2f}"


if __name__ == "__main__":
    sys.exit(main())
