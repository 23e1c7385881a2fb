"""Searches for ordinary scripts that the defaults make worse.

    python benchmarks/harm.py                       60 scripts, in runs by epochs
    python benchmarks/harm.py --mode gossip         the same, against plain gossip
    python benchmarks/harm.py --mode long           task files and loops in long runs of gossip
    python benchmarks/harm.py --mode long --optimizers momentum adam adamw
    python benchmarks/harm.py --mode absence        a member departs, is starved or stalls
    python benchmarks/harm.py --mode absence --faults starved stalls
    python benchmarks/harm.py --first 17 --count 1 --repeat-above -100
    python benchmarks/harm.py --commit main

A script is drawn from its number: the model and its norm, the data and their split, the optimizer,
the devices and their link. It is dropped if pooled training scores under 60. Otherwise it runs in
virtual time, with the defaults and with the remedies off. A score is an accuracy in percent, or
100 times R². The worst of many single runs is mostly chance, so losses are repeated on further
seeds, and only those count as confirmed.

Long runs also draw deep networks with small batches at rates that plain averaging just bears, raw
columns, BatchNorm at several momenta, a small transformer, and loops with a scaled loss or none.

No task file is dropped. Its served models are scored over the last fifth of the run, and "early"
over the first; a loss in either is repeated. A "norm" is that of the weights at the end.

A swarm with a starved or stalling member is scored by what the others serve in the second half of
the run. Its "gain" is over the same swarm with that member dead, and its "gain over plain" over the
same fault with staleness_rule = "plain". "Own gain" is the latter for the stalling member's own
served model, in the worst tenth of its scores.

Finished runs are kept, and used again while the code is the same. The images are Debian's
dataset-fashion-mnist.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from _harm.absences import absence, draw_absence
from _harm.draws import draw
from _harm.gossip_draws import OPTIMIZERS
from _harm.scripts import scripts_of
from _harm.weak_members import PLAIN, draw_stalling, draw_starved, weak_member
from _harm.wide import draw_wide, optimizer_of, run_wide
from _shared.commit import ROOT, Checkout, checked_out
from _shared.report import finish, progress, table
from _shared.results import Figures, Results, difference, digest, join_options, resumable
from _skew import runners

from p2pfl.errors import ConfigError, ProgramError

REMEDIES_OFF = {
    "epochs": ["train.common_steps=false", "train.freeze_batchnorm=false"],
    "gossip": ["train.momentum=0"],  # which turns the other stages of the update rule off too
    "long": ["train.momentum=0", "train.drift_correction=false"],
    "absence": ["train.keep_classes=false"],
}
WEAK_MEMBERS = {"starved": draw_starved, "stalls": draw_stalling}
FAULTS = {"departure": "absence", **{one: one for one in WEAK_MEMBERS}}
"""Those of --mode absence, each with the mode of its own search."""
TASK_FILES = {"long": draw_wide, "absence": draw_absence, **WEAK_MEMBERS}
"""The modes that draw task files instead of scripts."""
GAINS = {"gain": "accuracy", "early gain": "early accuracy"}
GAINS |= {"gain over plain": "beside plain", "own gain": "own accuracy"}
LEARNT = 60


def measure(number: int, repeat: int, mode: str, keys: Sequence[str]) -> Figures:
    """Train one script, in the process that has imported the package under test."""
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    torch.set_flush_denormal(True)
    script, seed = draw(number), 1000 * number + repeat
    if mode == "long":
        return run_wide(draw_wide(number), seed, keys)
    if mode == "absence":
        return absence(draw_absence(number), seed, keys)
    if (fault := mode.removesuffix(", dead")) in WEAK_MEMBERS:
        return weak_member(WEAK_MEMBERS[fault](number), seed, keys, is_dead=fault != mode)
    if mode == "pooled":
        return runners.pooled(script, seed, scripts_of)
    try:
        return runners.in_swarm(script, seed, mode, join_options(keys), scripts_of)
    except ProgramError as error:  # as when the training diverges
        cause = str(error).splitlines()[-1]
        print(f"script {number} scores 0 with {' '.join(keys) or 'the defaults'}: {cause}")
        return {"accuracy": 0.0}


class Search:
    """Measures each run once."""

    def __init__(self, checkout: Checkout, options: argparse.Namespace) -> None:
        self._checkout, self._results, self._options = checkout, Results(options.results), options
        sources = ("_board/*", "_harm/*", "_race/*", "_skew/*")
        self._scripts = digest(f for one in sources for f in ROOT.glob(f"benchmarks/{one}.py"))
        self._package = digest(checkout.folder.rglob("*.py"))

    def run(self, number: int, repeat: int, mode: str, keys: Sequence[str] = ()) -> Figures:
        call = number, repeat, mode, keys
        run = {"call": call, "code": self._scripts + self._package * (mode != "pooled")}
        if (found := self._results.find(run)) is None:
            found = self._checkout.call(measure, *call)
            self._results.add(run, found)
        return found

    def pair(self, number: int, repeat: int) -> tuple[Figures, Figures]:
        """Return the figures with the defaults, and with the remedies off."""
        mode, keys = self._options.mode, self._options.set
        if mode in WEAK_MEMBERS:
            on, plain = (self.run(number, repeat, mode, one) for one in (keys, [*keys, PLAIN]))
            dead = self.run(number, repeat, f"{mode}, dead", keys)
            on, plain = ({**one, "beside plain": one["accuracy"]} for one in (on, plain))
            return on, plain | dead
        off = [*keys, *REMEDIES_OFF[mode]]
        return self.run(number, repeat, mode, keys), self.run(number, repeat, mode, off)

    def describe(self, number: int) -> str:
        return str(TASK_FILES.get(self._options.mode, draw)(number))

    def _drawn(self) -> Iterator[dict[str, Any]]:
        """Yield the first cells of a row for each script that is not dropped."""
        for number in self._options.only or itertools.count(self._options.first):
            if self._options.optimizers:
                if optimizer_of(draw_wide(number)) in self._options.optimizers:
                    yield {"script": number}
            elif self._options.mode in TASK_FILES:
                yield {"script": number}
            elif (pooled := self.run(number, 0, "pooled")["accuracy"]) >= LEARNT:
                yield {"script": number, "pooled": pooled}

    def first_look(self) -> list[dict[str, Any]]:
        rows, count = [], self._options.count
        for row in itertools.islice(self._drawn(), count):
            number = row["script"]
            progress(f"{len(rows) + 1} of {count}, script {number}: {self.describe(number)}")
            on, off = self.pair(number, 0)
            reference = "dead" if self._options.mode in WEAK_MEMBERS else "off"
            row.update({reference: off["accuracy"], "defaults": on["accuracy"]})
            row.update({name: on[one] - off[one] for name, one in GAINS.items() if one in on})
            if "norm" in on:
                row.update({"norm, off": off["norm"], "norm": on["norm"]})
            rows.append(row)
        return sorted(rows, key=lambda row: row["gain"])

    def confirm(self, number: int) -> dict[str, Any]:
        progress(f"script {number} on further seeds")
        pairs = [self.pair(number, 1 + repeat) for repeat in range(self._options.repeats)]
        return {"script": number, **_gains(pairs)}


def _gains(pairs: Sequence[tuple[Figures, Figures]]) -> dict[str, Any]:
    found = {}
    for name, figure in GAINS.items():
        if figure in pairs[0][0]:
            on, off = ([run[figure] for run in side] for side in zip(*pairs, strict=True))
            found[name], found[name.replace("gain", "standard error")] = difference(on, off)
    return found


def _loss(row: dict[str, Any]) -> float:
    return max(-row[name] for name in GAINS if name in row)


def _command(number: int, options: argparse.Namespace) -> str:
    mode = ["absence", "--faults", *options.faults] if options.faults else [options.mode]
    words = ["--first", str(number), "--count", "1", "--mode", *mode]
    words += ["--commit", options.commit] if options.commit else []
    words += ["--set", *options.set] if options.set else []
    return f"python benchmarks/harm.py {shlex.join(words)}"


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--mode", choices=REMEDIES_OFF, default="epochs")
    add("--first", type=int, default=1000, help="the number of the first script")
    add("--count", type=int, default=60, help="so many scripts that pooled training learns")
    add("--only", nargs="+", type=int, metavar="NUMBER", help="in place of --first and --count")
    add("--optimizers", nargs="+", choices=OPTIMIZERS, help="of --mode long; others are skipped")
    add("--faults", nargs="+", choices=FAULTS, help="of --mode absence; by default each in turn")
    add("--repeat-above", type=float, default=2, metavar="POINTS", help="repeat larger losses")
    add("--repeats", type=int, default=3, help="on so many further seeds")
    add("--set", nargs="+", default=[], metavar="KEY=VALUE", help="configure the nodes")
    add("--commit", help="run the nodes of this commit; by default those of this tree")
    add("--results", type=Path, default=ROOT / "runs/harm.jsonl", help="keeps finished runs")
    add("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    if options.only:
        options.first, options.count = min(options.only), len(options.only)
    if min(options.count, options.repeats, options.first + 1) < 1:
        parser.error("--count and --repeats must be at least 1, and --first at least 0")
    if options.optimizers and options.mode != "long":
        parser.error("--optimizers needs --mode long")
    if options.faults and options.mode != "absence":
        parser.error("--faults needs --mode absence")
    return options


def main() -> None:
    options, figures = parse(), {}
    if options.mode != "absence":
        figures = search_and_print(options)
    else:
        for fault in options.faults or FAULTS:
            print(f"\n{fault}")
            own = vars(options) | {"mode": FAULTS[fault], "faults": [fault]}
            figures[fault] = search_and_print(argparse.Namespace(**own))
    finish(figures, as_json=options.json, packages=["numpy", "torch"])


def search_and_print(options: argparse.Namespace) -> dict[str, Any]:
    with checked_out(options.commit) as checkout:
        search = Search(checkout, options)
        if not (rows := search.first_look()):
            raise ConfigError("each script of --only was dropped or skipped; name others")
        mean = {"scripts": len(rows), **_gains([search.pair(row["script"], 0) for row in rows])}
        print(table(rows), table([mean]), sep="\n\n", end="\n\n", flush=True)
        losses = (row["script"] for row in rows if _loss(row) > options.repeat_above)
        repeated = sorted(map(search.confirm, losses), key=lambda row: row["gain"])
    if repeated:
        print(f"on {options.repeats} further seeds", table(repeated), "", sep="\n")
    for number in (row["script"] for row in repeated):
        print(f"{search.describe(number)}\n    {_command(number, options)}")
    return {"scripts": rows, "mean": mean, "repeated": repeated}


if __name__ == "__main__":
    with resumable():
        main()
