"""MiniLM under `Trainer`: alone, in a swarm, and with the data pooled.

python benchmarks/pretrained.py                          minilm; downloads the model
python benchmarks/pretrained.py --lockstep --runs swarm late early killed returns
python benchmarks/pretrained.py minilm2 --lockstep --members 4 --dirichlet 0.3

minilm   all-MiniLM-L6-v2 tells four packages of Python by their docstrings; a node knows two
minilm2  its first two layers, on frozen embeddings: a quarter of the CPU time

alone    two processes with the plain `Trainer`, each on a node's data: the reference for CPU time
pooled   the plain `Trainer` on all data, with the steps of all nodes
swarm    two processes with `SwarmCallback`; they gossip, unless --lockstep gives them `members=`
late     the same, but the second begins when the first has taken a third of its steps, or has
         waited for a quarter of a minute
early    as swarm, but the second takes only two thirds of the steps
killed   in lockstep, the second is killed after two thirds; the first waits half a minute for it
returns  as killed, but it is started again, and resumes from its trainer's checkpoint

CPU time is that of `Trainer.train`, all threads, with joining and leaving. `cpu / trainer` divides
it by the part that the trainer's thread spent outside the callback. Unlike `cpu / alone`, that does
not depend on the machine keeping its speed, but it misses what the node does to the caches.
"""

from __future__ import annotations

import argparse
import ast
import hashlib
import multiprocessing
import os
import re
import signal
import sys
import sysconfig
import tempfile
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from threading import Event
from typing import Any

import numpy as np
import torch
from _shared.report import finish, progress, table
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    default_data_collator,
)
from transformers.utils import logging

from p2pfl.integrations.transformers import SwarmCallback

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
PACKAGES = ("email", "asyncio", "tkinter", "unittest")
TOKENS = 20
TEST_EVERY = 4
RUNS = ("alone", "pooled", "swarm", "late", "early", "killed", "returns")
WAIT_S = 600.0
LATE_S = 15.0

Samples = list[dict[str, Any]]


@dataclass(frozen=True)
class Case:
    """A model, its samples by class, and the recipe; nodes have different classes."""

    model: Callable[[], Any]
    classes: Callable[[], list[Samples]]
    learning_rate: float
    batch_size: int
    steps: int


@cache
def sentences(package: str) -> list[str]:
    """Up to 480 sentences from the docstrings of a package of the standard library."""
    found = set()
    for file in Path(sysconfig.get_path("stdlib"), package).glob("*.py"):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                text = " ".join((ast.get_docstring(node) or "").split())
                found.update(one for one in re.split(r"(?<=\.) ", text) if len(one.split()) > 7)
    return np.random.default_rng(0).permutation(sorted(found))[:480].tolist()


def labelled_sentences() -> list[Samples]:
    tokenizer = AutoTokenizer.from_pretrained(MINILM)
    shape = {"padding": "max_length", "truncation": True, "max_length": TOKENS}
    return [
        [{**tokenizer(text, **shape), "labels": label} for text in sentences(package)]
        for label, package in enumerate(PACKAGES)
    ]


def minilm() -> Any:
    return AutoModelForSequenceClassification.from_pretrained(MINILM, num_labels=len(PACKAGES))


def minilm2() -> Any:
    model = AutoModelForSequenceClassification.from_pretrained(
        MINILM, num_labels=len(PACKAGES), num_hidden_layers=2
    )
    model.bert.embeddings.requires_grad_(False)
    return model


CASES = {
    "minilm": Case(minilm, labelled_sentences, 1e-4, 8, 60),
    "minilm2": Case(minilm2, labelled_sentences, 1e-4, 8, 300),
}


class Start(TrainerCallback):
    """Has the second node begin at a step of the first, and both wait until they have met."""

    def __init__(self, joined: Any, meets_at: int, signal: Path) -> None:
        self._joined = joined
        self._meets_at = meets_at
        self._signal = signal

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == self._meets_at:
            self._signal.touch()
            wait_until(lambda: bool(self._joined.swarm.status()["members"]))


class Kill(TrainerCallback):
    """Kills its process after a step, of which the trainer has a checkpoint."""

    def __init__(self, step: int) -> None:
        self._step = step

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save = state.global_step == self._step
        if state.global_step > self._step:
            os.kill(os.getpid(), signal.SIGKILL)


class Stopwatch:
    """Adds up the CPU time that the trainer's thread spends in a callback."""

    def __init__(self) -> None:
        self.cpu_s = 0.0

    def watch(self, callback: Any) -> None:
        for event in ("on_train_begin", "on_step_end", "on_train_end"):
            setattr(callback, event, partial(self._time, getattr(callback, event)))

    def _time(self, handler: Callable[..., None], *args: Any, **given: Any) -> None:
        began = time.thread_time()
        handler(*args, **given)
        self.cpu_s += time.thread_time() - began


def wait_until(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the other node did not come within {WAIT_S:g} s")
        Event().wait(0.2)


@torch.no_grad()
def evaluate(model: Any, samples: Samples) -> dict[str, float]:
    """The loss and the accuracy."""
    loss = accuracy = 0.0
    for at in range(0, len(samples), 32):
        batch = default_data_collator(samples[at : at + 32])
        labels = batch["labels"]
        output = model.eval()(**batch)
        guesses = output.logits.argmax(-1)
        hits = guesses == labels
        loss += float(output.loss) * len(labels) / len(samples)
        accuracy += float(hits.float().mean()) * len(labels) / len(samples)
    return {"accuracy": accuracy, "loss": loss}


def shards(classes: list[Samples], options: argparse.Namespace) -> list[Samples]:
    """The training samples of each node: whole classes, or shares of each drawn by Dirichlet."""
    count = options.members
    rng = np.random.default_rng(options.seed)
    found: list[Samples] = [[] for _ in range(count)]
    for label, samples in enumerate(classes):
        rows = [row for at, row in enumerate(samples) if at % TEST_EVERY]
        shares = np.eye(count)[label * count // len(classes)]
        if options.dirichlet:
            shares = rng.dirichlet([options.dirichlet] * count)
        ends = np.round(np.cumsum([0, *shares]) * len(rows)).astype(int)
        for node, own in enumerate(found):
            own += rows[ends[node] : ends[node + 1]]
    return found


def digest(model: Any) -> str:
    """Equal for models whose trained weights are equal bit for bit."""
    values = (one.detach().float().numpy() for one in model.parameters() if one.requires_grad)
    return hashlib.sha256(b"".join(array.tobytes() for array in values)).hexdigest()[:8]


def train(name: str, run: str, node: int, folder: Path, options: argparse.Namespace) -> Any:
    """One process of a run; returns its figures."""
    case = CASES[name]
    seed = options.members * options.seed + node
    torch.manual_seed(options.seed)
    classes = case.classes()
    parts = shards(classes, options)
    data = [row for part in parts for row in part] if run == "pooled" else parts[node]
    steps = options.steps or case.steps
    if run == "early" and node:
        steps = 2 * steps // 3
    arguments = TrainingArguments(
        str(folder / f"out-{node}"),
        max_steps=options.members * steps if run == "pooled" else steps,
        learning_rate=options.rate or case.learning_rate,
        per_device_train_batch_size=case.batch_size,
        seed=seed,
        save_strategy="no",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(case.model(), arguments, train_dataset=data)
    trainer.remove_callback(PrinterCallback)
    joined = None
    checkpoint = next(Path(arguments.output_dir).glob("checkpoint-*"), None)
    stopwatch = Stopwatch()
    if run not in ("alone", "pooled"):
        local = {"interfaces": ["lo"], "bind": "127.0.0.1", "quiet": True}
        if options.lockstep:
            local |= {"members": options.members, "wait_minutes": 0.5 if run == "killed" else 10}
        joined = SwarmCallback(folder.name, name=f"n{node}", state_dir=folder / f"n{node}", **local)
        is_first = run == "late" and node == 0
        stopwatch.watch(joined)
        trainer.add_callback(joined)
        if not options.lockstep:
            trainer.add_callback(Start(joined, steps // 3 if is_first else 0, folder / "begin"))
            if node:
                wait_until((folder / "begin").exists)
        elif node == 1 and run == "late":
            Event().wait(LATE_S)
        elif node == 1 and run in ("killed", "returns") and checkpoint is None:
            trainer.add_callback(Kill(2 * steps // 3))
    began = time.process_time()
    began_thread = time.thread_time()
    began_wall = time.monotonic()
    trainer.train(resume_from_checkpoint=checkpoint and str(checkpoint))
    cpu_s = time.process_time() - began
    wall_s = time.monotonic() - began_wall
    trainer_s = time.thread_time() - began_thread - stopwatch.cpu_s
    sent = joined.swarm.status()["bytes_out"] if joined else 0
    scores = evaluate(trainer.model, [row for rows in classes for row in rows[::TEST_EVERY]])
    costs = {"MB": sent / 1e6, "wall_s": wall_s, "cpu_s": cpu_s, "cpu / trainer": cpu_s / trainer_s}
    return {
        "model": name,
        "run": run,
        "node": node,
        **scores,
        **costs,
        "digest": digest(trainer.model),
    }


def play(name: str, run: str, options: argparse.Namespace) -> list[dict[str, Any]]:
    progress(f"{name}, {run}")
    context = multiprocessing.get_context("fork")
    rows = context.SimpleQueue()

    def start(node: int) -> Any:
        process = context.Process(target=lambda: rows.put(train(name, run, node, folder, options)))
        process.start()
        return process

    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, f"pretrained-{uuid.uuid4().hex[:8]}")
        folder.mkdir()
        processes = [start(node) for node in range(1 if run == "pooled" else options.members)]
        if run in ("killed", "returns"):
            processes.pop(1).join()
            processes += [start(1)] if run == "returns" else []
        for process in processes:
            process.join()
    if any(process.exitcode for process in processes):
        sys.exit(f"a process of the run '{run}' has failed")
    return sorted((rows.get() for _ in processes), key=lambda row: row["node"])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("models", nargs="*", metavar="MODEL", help="minilm by default")
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=RUNS[:3])
    parser.add_argument("--steps", type=int, help="of each node")
    parser.add_argument("--rate", type=float, help="the learning rate")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--lockstep", action="store_true", help="in place of gossip")
    parser.add_argument("--members", type=int, default=2, help="the number of nodes")
    parser.add_argument("--dirichlet", type=float, metavar="ALPHA", help="for disjoint classes")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    if unknown := set(options.models) - CASES.keys():
        parser.error(f"there is no model '{min(unknown)}'; choose from {', '.join(CASES)}")
    if not options.lockstep and {"killed", "returns"} & set(options.runs):
        parser.error("the runs 'killed' and 'returns' need --lockstep")
    torch.set_num_threads(1)
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    figures = {}
    for name in options.models or ["minilm"]:
        rows = [row for run in options.runs for row in play(name, run, options)]
        if plain := [row["cpu_s"] for row in rows if row["run"] == "alone"]:
            rows = [{**row, "cpu / alone": row["cpu_s"] / fmean(plain)} for row in rows]
        figures[name] = rows
        print(table(rows), flush=True)
    finish(figures, as_json=options.json, packages=("torch", "transformers"))


if __name__ == "__main__":
    main()
