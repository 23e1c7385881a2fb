"""Compares the staleness rules of gossip, and measures what each condition of ours gains.

    python benchmarks/staleness.py rules
    python benchmarks/staleness.py conditions
    python benchmarks/staleness.py --cases newcomers --plot staleness.png

Six simulated nodes with skewed classes train on Debian's dataset-fashion-mnist for 5 s. Absent
ones return at 3.8 s. The figure is the accuracy of the models that the nodes hand out, as a mean
over the last fifth of the run. Differences are paired by seed, and have their standard error.
"""

from __future__ import annotations

import argparse
import logging
import os
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np
from _race.course import DEBIAN_DATA
from _race.work import images
from _shared.report import finish, progress, table
from _shared.results import Results, difference, digest, resumable

import p2pfl
from p2pfl.gossip.exchange.neighbourhood import Neighbourhood
from p2pfl.gossip.rules.exchange.staleness import Staleness
from p2pfl.scenario import Scenario
from p2pfl.scenario.checks import mean_accuracy

TASK = Path(__file__).with_name("staleness_task.py")
CODE = digest([Path(__file__), TASK, *Path(p2pfl.__file__).parent.rglob("*.py")])
SECONDS, STEP_S, LEAVE_S, RETURN_S = 5, 0.02, 1, 3.8
OURS, OTHERS = "catch-up", ("plain", "polynomial", "hinge")
DECAY_STEPS = {"constant": "inf", "falling": str(SECONDS / STEP_S)}


def away(**faults: Any) -> dict[str, Any]:
    events = [{"at": LEAVE_S, "until": RETURN_S, kind: who} for kind, who in faults.items()]
    return {"faults": {"events": events}}


def slow_side(times: float) -> dict[str, Any]:
    speeds = {"step_s": STEP_S, "distribution": "factors", "factors": [times] * 3 + [1] * 3}
    return {"compute": speeds, **away(partition=["n1-n3"])}


CASES: dict[str, dict[str, Any]] = {
    "newcomers": {"churn": {"absent": "n1-n2", "events": [{"at": RETURN_S, "start": "n1-n2"}]}},
    "sleepers": away(partition=["n1", "n2"], pause="n1-n2"),  # requests to them are lost
    "frozen": away(pause="n1-n2"),  # requests wait for them
    "restarts": {
        "churn": {"events": [{"at": LEAVE_S, "kill": "n1-n2"}, {"at": RETURN_S, "start": "n1-n2"}]}
    },
    "distant": {"network": {"nodes": [{"who": "n1-n2", "latency_s": 0.3}]}},
    "churn": {"churn": {"mode": "on-off", "offline": 0.5, "session_s": 1.5, "state": "kept"}},
}
SPECIAL_CASES = {
    "slow side of a split": slow_side(4),
    "one of two sleeps": {"nodes": 2, **away(partition=["n1"], pause="n1")},
}
SPECIAL_CASES["one of two sleeps, separate classes"] = SPECIAL_CASES["one of two sleeps"] | {
    "task": {"name": str(TASK), "partition": "dirichlet:0.03"}
}


_CORE = "p2pfl.core.exchange"
CONDITIONS: dict[str, tuple[str, Any]] = {
    "only beyond ten cycles": ("churn", patch(f"{_CORE}.staleness_rules.STALE_AGE", 1.0)),
    "only if it has slept": (
        "slow side of a split",
        patch.object(Staleness, "_has_slept", lambda *_: True),
    ),
    "only if it is a small member": (
        "one of two sleeps",
        patch.object(Neighbourhood, "mass_share", lambda *_: 0.0),
    ),
}
"""For each, the case that it was made for, and the patch that switches it off."""


def measure(case: str, rate: str, variant: str, seed: int) -> dict[str, Any]:
    """Run a case under a rule, or under ours without a condition; accuracies are in percent."""
    rule, patched = variant, nullcontext()
    if variant in CONDITIONS:
        rule, patched = OURS, CONDITIONS[variant][1]
    keys = {"staleness_rule": rule}
    common = {
        "nodes": 6,
        "seed": seed,
        "task": {"name": str(TASK), "partition": "dirichlet:0.3"},
        "duration": {"seconds": SECONDS},
        "compute": {"step_s": STEP_S},
        "measure": {"samples": 15, "last_share": 0.2},
        "node": {"gossip": keys, "checkpoint_every_s": 0.4, "train": {"evaluate_every_s": 100}},
    }
    with patched, patch.dict(os.environ, DECAY_STEPS=DECAY_STEPS[rate]):
        result = Scenario(**common | (CASES | SPECIAL_CASES)[case]).run()
    assert result.passed, result
    return {
        "accuracy": 100 * result.figures["mean_accuracy"],
        "seconds": result.trace.times.tolist(),
        "curve": (100 * mean_accuracy(result.trace)).tolist(),
    }


def results(case: str, rate: str, variant: str, seeds: Sequence[int], kept: Results) -> list[dict]:
    """Return the result of each seed, and measure those that are not kept yet."""
    runs = [{"of": [case, rate, variant, seed], "code": CODE} for seed in seeds]
    for run in runs:
        if kept.find(run) is None:
            progress(", ".join(map(str, run["of"])))
            kept.add(run, measure(*run["of"]))
    return [kept.find(run) for run in runs]


def rows(part: str, cases: Sequence[str], seeds: Sequence[int], kept: Results) -> Iterator[dict]:
    def scores(case: str, rate: str, variant: str) -> list[float]:
        return [run["accuracy"] for run in results(case, rate, variant, seeds, kept)]

    def gain(case: str, rate: str, over: str) -> str:
        mean, error = difference(scores(case, rate, OURS), scores(case, rate, over))
        return f"{mean:.1f}" + ("" if error is None else f" ± {error:.1f}")

    if part == "conditions":
        for name, (made_for, _) in CONDITIONS.items():
            for case in (one for one in cases if one.startswith(made_for)):
                gains = {rate: gain(case, rate, name) for rate in DECAY_STEPS}
                yield {"condition": name, "case": case, **gains}
        return
    for case in cases:
        for rate in DECAY_STEPS:
            gains = {f"over {rule}": gain(case, rate, rule) for rule in OTHERS}
            yield {"case": case, "rate": rate, OURS: fmean(scores(case, rate, OURS)), **gains}


def draw(seeds: Sequence[int], kept: Results, path: Path) -> None:
    """Plot each rule's accuracy while newcomers join, at the constant rate, as the seeds' mean."""
    from matplotlib.figure import Figure

    figure = Figure((6.4, 3.2), layout="constrained")
    axes = figure.subplots()
    for rule, label, style in (
        (OURS, "p2pfl's default", {"c": "C0", "marker": "o", "zorder": 3}),
        ("polynomial", "FedAsync's polynomial", {"c": "C1", "lw": 1}),
        ("hinge", "FedAsync's hinge", {"c": "C2", "lw": 1}),
        ("plain", "plain averaging", {"c": "grey", "marker": "o", "ls": "--"}),
    ):
        runs = results("newcomers", "constant", rule, seeds, kept)
        times = [time for time in runs[0]["seconds"] if time >= SECONDS / 3]  # after the first rise
        curves = [np.interp(times, run["seconds"], run["curve"]) for run in runs]
        axes.plot(times, np.mean(curves, axis=0), label=label, **style)
    axes.axvline(RETURN_S, c="black", ls=":", lw=1, label="two untrained nodes join four")
    axes.set(xlabel="simulated seconds", ylabel="mean test accuracy (%)")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=130)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", nargs="?", choices=["rules", "conditions"], default="rules")
    parser.add_argument("--cases", nargs="+", choices=[*CASES, *SPECIAL_CASES])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1201, 1202, 1203, 1204, 1205])
    parser.add_argument("--results", type=Path, default=Path("runs/staleness.jsonl"))
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw the case `newcomers`")
    options = parser.parse_args()
    if options.plot and not options.plot.parent.is_dir():
        parser.error(f"--plot names the folder {options.plot.parent}, which does not exist")
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    cases = options.cases or list(CASES if options.part == "rules" else CASES | SPECIAL_CASES)
    with resumable(), TemporaryDirectory() as data, patch.dict(os.environ, STALENESS_DATA=data):
        for split, count in ("train", 10_000), ("t10k", 2_000):  # or each run would unpack them
            np.savez(f"{data}/{split}", *(part[:count] for part in images(DEBIAN_DATA, split)))
        kept = Results(options.results)
        found = list(rows(options.part, cases, options.seeds, kept))
        if options.plot:
            draw(options.seeds, kept, options.plot)
    print(table(found) if found else "no condition was made for these cases")
    finish({options.part: found}, as_json=options.json, packages=["numpy"])


if __name__ == "__main__":
    main()
