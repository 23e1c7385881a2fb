"""A `Trainer` with LoRA on two unequal devices: a run by epochs against a lockstep; Linux only.

python benchmarks/lora.py --seeds 1 2 3        downloads all-MiniLM-L6-v2
python benchmarks/lora.py --dirichlet 0.3      skewed classes in place of disjoint ones

The task is that of pretrained.py. Each device is a real process on a core of its own, and the slow
one repeats each step on a spare model. The time runs from their common call of `Trainer.train`
until both have the sealed model, so it includes joining and leaving.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import socket
import sys
import time
from contextlib import ExitStack
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import torch
from _report import finish, progress, table
from peft import LoraConfig, get_peft_model
from pretrained import TEST_EVERY, Samples, digest, evaluate, labelled_sentences, minilm, shards
from transformers import (
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    default_data_collator,
)
from transformers.utils import logging

from p2pfl.integrations.transformers import SwarmCallback

MEMBERS = 2
RUNNERS = {"lockstep": {"members": MEMBERS}, "epochs": {"wait_for": MEMBERS}}
BATCH_SIZE = 8
FORK = multiprocessing.get_context("fork")


def adapted(seed: int) -> Any:
    torch.manual_seed(seed)
    lora = LoraConfig(task_type="SEQ_CLS", r=8, lora_alpha=16, target_modules=["query", "value"])
    return get_peft_model(minilm(), lora)


class Slow(TrainerCallback):
    """Repeats each step on a spare model; sleeping would leave the core to the node."""

    def __init__(self, slowness: int, rows: Samples) -> None:
        self._slowness = slowness
        self._model = adapted(0).train()
        self._optimizer = torch.optim.AdamW(p for p in self._model.parameters() if p.requires_grad)
        self._batch = default_data_collator(rows[:BATCH_SIZE])
        self._step()  # torch's first step is slow

    def _step(self) -> None:
        self._model(**self._batch).loss.backward()
        self._optimizer.step()
        self._optimizer.zero_grad()

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        for _repeat in range(self._slowness - 1):
            self._step()


def train(
    rank: int, joins: dict[str, Any], classes: list[Samples], start: Any, given: argparse.Namespace
) -> dict[str, Any]:
    """One process of a run; returns its figures."""
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[rank]])
    rows = shards(classes, given)[rank]
    slow = Slow(given.slowness if rank else 1, rows)
    arguments = TrainingArguments(
        f"{joins['state_dir']}-out",
        max_steps=given.steps,
        learning_rate=given.rate,
        per_device_train_batch_size=BATCH_SIZE,
        seed=MEMBERS * given.seed + rank,
        save_strategy="no",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    joined = SwarmCallback("lora", bind="127.0.0.1", mdns=False, quiet=True, **joins)
    trainer = Trainer(adapted(given.seed), arguments, train_dataset=rows, callbacks=[joined, slow])
    trainer.remove_callback(PrinterCallback)
    start.wait(300)
    began = time.perf_counter()
    steps = trainer.train().global_step
    seconds = time.perf_counter() - began
    test = [row for one in classes for row in one[::TEST_EVERY]]
    return {
        "rank": rank,
        "score": 100 * evaluate(trainer.model, test)["accuracy"],
        "seconds": seconds,
        "steps": steps,
        "bytes": joined.swarm.status()["bytes_out"],
        "digest": digest(trainer.model),
    }


def free_ports() -> list[int]:
    with ExitStack() as held:
        servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(MEMBERS)]
        return [held.enter_context(server).getsockname()[1] for server in servers]


def measure(runner: str, classes: list[Samples], given: argparse.Namespace) -> dict[str, Any]:
    progress(f"{runner}, seed {given.seed}")
    outcomes, start, ports = FORK.SimpleQueue(), FORK.Barrier(MEMBERS), free_ports()

    def device(rank: int) -> None:
        peers = [f"127.0.0.1:{port}" for port in ports if port != ports[rank]]
        node = {"name": f"n{rank}", "state_dir": f"{folder}/n{rank}", "wait_minutes": 2}
        joins = RUNNERS[runner] | node | {"port": ports[rank], "peers": peers}
        outcomes.put(train(rank, joins, classes, start, given))

    with TemporaryDirectory() as folder:
        processes = [FORK.Process(target=device, args=(rank,)) for rank in range(MEMBERS)]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
    if any(process.exitcode for process in processes):
        sys.exit(f"a process of the runner '{runner}' has failed")
    ends = sorted((outcomes.get() for _ in processes), key=lambda end: end["rank"])
    if len({end["digest"] for end in ends}) > 1:
        sys.exit(f"the runner '{runner}' has ended with different models")
    return {
        "seed": given.seed,
        "runner": runner,
        "score": ends[0]["score"],
        "seconds": max(end["seconds"] for end in ends),
        "MB": sum(end["bytes"] for end in ends) / 1e6,
        "steps": " + ".join(str(end["steps"]) for end in ends),
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--steps", type=int, default=100, help="of each trainer's plan")
    parser.add_argument("--rate", type=float, default=1e-3, help="the learning rate")
    parser.add_argument("--slowness", type=int, default=3, help="of the second device")
    parser.add_argument("--dirichlet", type=float, metavar="ALPHA", help="for disjoint classes")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    given = parser.parse_args(namespace=argparse.Namespace(members=MEMBERS))
    if len(os.sched_getaffinity(0)) < MEMBERS:
        parser.error(f"the devices need {MEMBERS} cores")
    torch.set_num_threads(1)
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    classes, rows = labelled_sentences(), []
    for seed in given.seeds:
        given.seed = seed
        rows += [measure(runner, classes, given) for runner in RUNNERS]
    pairs = list(zip(rows[::2], rows[1::2], strict=True))
    against = {
        "time over lockstep's": fmean(ours["seconds"] / ref["seconds"] for ref, ours in pairs),
        "points against it": fmean(ours["score"] - ref["score"] for ref, ours in pairs),
    }
    print(f"{table(rows)}\n\n{table([against])}")
    finish({"runs": rows} | against, as_json=given.json, packages=("torch", "transformers", "peft"))


if __name__ == "__main__":
    main()
