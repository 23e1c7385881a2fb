"""What real models cost and reach, each against its reference in the same run.

python benchmarks/models.py                  all parts; a quarter of an hour on two cores
python benchmarks/models.py loop memory      some of them

loop        steps per second of a training loop of 10M weights, joined and not
memory      peak memory with 100M weights and AdamW: a node against a plain loop
lora        a small GPT with LoRA on 5 nodes against all data in one place
norms       a ResNet with BatchNorm on 5 nodes against the same with GroupNorm
weighting   the rules of `train.weighting`, three seeds
export      the accuracy that a node shows, that of its export, and that after a restart
"""

from __future__ import annotations

import asyncio
import copy
import multiprocessing
import sysconfig
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path
from statistics import fmean, median
from typing import Any

import numpy as np
import psutil
import torch
from _report import progress, run_parts
from safetensors.torch import load_file
from simulator import peak_mb
from torch import nn

import p2pfl
from p2pfl.config import NodeConfig
from p2pfl.lan.storage.checkpoint_file import newest
from p2pfl.lan.storage.export import export as export_model
from p2pfl.learning.datasets import digits
from p2pfl.learning.partition import Shard, parse_partition, shards
from p2pfl.learning.task import BUILT_IN, Task, build_learner, find_task
from p2pfl.ports import Evaluation, Learner
from p2pfl.scenario.engine.observe import Recorder
from p2pfl.sim.world import World

Rows = list[dict[str, Any]]
EXAMPLES = Path(__file__).parents[1] / "examples"
LOCAL = {"bind": "127.0.0.1", "mdns": False}
SPAWN = multiprocessing.get_context("spawn")
SEEDS = (0, 1, 2)


def example(name: str) -> Task:
    return find_task(str(EXAMPLES / f"{name}.py"), allow_code=True)


def gossip(
    learners: Sequence[Learner],
    steps: int,
    seed: int,
    step_s: float = 0.02,
    how: Any = None,
    **train: Any,
) -> list[Evaluation]:
    """Simulate whole nodes for about so many local steps each, and evaluate their models."""
    for learner in learners:
        learner.evaluation_steps = None
    world = World(
        seed=seed,
        names=[f"n{at}" for at in range(len(learners))],
        config=NodeConfig(
            train=train, gossip=how or {"codec": "float32"}, status={"enabled": False}
        ),
        learner=lambda at, _: learners[at],
        step_s=np.full(len(learners), step_s),
        jitter=0.2,
        recorder=Recorder(len(learners), lambda: world.loop.now_ns),
    )
    models, sent = [], {}

    async def script() -> None:
        for host in world.hosts:
            world.start(host)
        while fmean(host.node.state.own_steps for host in world.hosts) < steps:
            await asyncio.sleep(0.03)
        await asyncio.gather(*(host.node.initiator.mix_whole() for host in world.hosts))
        sent["bytes"] = fmean(host.node.transport.traffic.bytes_out for host in world.hosts)
        models.extend(host.node.state.x.copy() for host in world.hosts)

    world.play(script)
    return [replace(one.evaluate(x), metrics=sent) for one, x in zip(learners, models, strict=True)]


def with_data(task: Task, data: Any, seed: int, at: int) -> Learner:
    return build_learner(replace(task, train_data=lambda: data), swarm=str(seed), seed=at)


# --- what is learnt -----------------------------------------------------------------------------


def weighting() -> Rows:
    x, y = digits().train

    def noisy(large: int, small: int, seed: int) -> list[Any]:
        """Nodes with 700 samples, and nodes with 8 of which half have a random label."""
        rng = np.random.default_rng(seed)
        parts = np.split(rng.permutation(len(y)), np.cumsum([700] * large + [8] * small))[:-1]
        data = [(x[rows], y[rows]) for rows in parts]
        for _, labels in data[large:]:
            labels[:4] = rng.integers(10, size=4)
        return data

    def split(rule: str, seed: int) -> list[Any]:
        return [(x[rows], y[rows]) for rows in shards(y, 10, parse_partition(rule), seed)]

    cases: dict[str, Callable[[int], list[Any]]] = {
        "2 x 700": lambda seed: noisy(2, 0, seed),
        "2 x 700, 4 x 8 noisy": lambda seed: noisy(2, 4, seed),
        "1 x 700, 1 x 8 noisy": lambda seed: noisy(1, 1, seed),
        "10 equal": lambda seed: split("iid", seed),
        "10 Dirichlet 0.1": lambda seed: split("dirichlet:0.1", seed),
    }

    def accuracy(case: str, steps: int, rule: str, seed: int) -> float:
        parts = enumerate(cases[case](seed))
        learners = [with_data(BUILT_IN["digits-numpy"], part, seed, at) for at, part in parts]
        return fmean(one.accuracy for one in gossip(learners, steps, seed, 0.005, weighting=rule))

    return [
        {"nodes": case, "steps": steps}
        | {
            rule: fmean(accuracy(case, steps, rule, seed) for seed in SEEDS)
            for rule in ("equal", "linear", "sqrt")
        }
        for case in cases
        for steps in (300, 2000)
    ]


def norms() -> Rows:
    task, partition = example("resnet"), parse_partition("dirichlet:0.3")

    def with_group_norm() -> nn.Module:
        module = task.model()
        for name, layer in list(module.named_modules()):
            if isinstance(layer, nn.BatchNorm2d):
                module.set_submodule(name, nn.GroupNorm(4, layer.num_features))
        return module

    def accuracy(task: Task, seed: int) -> float:
        parts = [Shard(at, 5, partition, seed) for at in range(5)]
        learners = [build_learner(task, swarm=str(seed), seed=p.index, shard=p) for p in parts]
        return fmean(one.accuracy for one in gossip(learners, 500, seed))

    rows = []
    for name, one in {
        "GroupNorm": replace(task, model=with_group_norm),
        "BatchNorm": task,
        "BatchNorm, local statistics": replace(task, buffers="local"),
    }.items():
        progress(name)
        found = {f"seed {seed}": accuracy(one, seed) for seed in SEEDS}
        rows.append({"norm": name, **found, "mean": fmean(found.values())})
    return rows


def source_code() -> tuple[Task, list[np.ndarray]]:
    """A GPT that has learnt English, and the source of one standard package for each of 5 nodes."""
    english = replace(example("keyboard_gpt"), reload_every_s=None)
    torch.manual_seed(0)
    base = english.model()
    learner = build_learner(replace(english, model=lambda: base), swarm="base", seed=0)
    learner.step(learner.initial(), 1000, None)

    def lines(package: str) -> np.ndarray:
        files = sorted(Path(sysconfig.get_path("stdlib"), package).glob("*.py"))
        codes = np.frombuffer(b"".join(map(Path.read_bytes, files)), np.uint8) % 128
        return np.random.default_rng(0).permutation(codes[: 2000 * 64].reshape(-1, 64).astype(int))

    texts = [lines(name) for name in ("email", "asyncio", "logging", "unittest", "multiprocessing")]
    test, train = batch(*(text[:60] for text in texts)), [text[60:] for text in texts]
    return replace(english, model=lambda: copy.deepcopy(base), test_data=lambda: test), train


def batch(*parts: np.ndarray) -> dict[str, np.ndarray]:
    return dict.fromkeys(("input_ids", "labels"), np.concatenate(parts))


def lora() -> Rows:
    from peft import LoraConfig, get_peft_model

    def adapted() -> nn.Module:
        adapters = LoraConfig(r=4, target_modules="all-linear", fan_in_fan_out=True)
        return get_peft_model(whole.model(), adapters)

    (whole, train), steps = source_code(), 300
    task = replace(whole, model=adapted, learning_rate=0.01)

    def alone(parts: list[np.ndarray], steps: int, seed: int = 0) -> float:
        one = with_data(replace(task, batch_size=8 * len(parts)), batch(*parts), seed, seed)
        start = one.initial()
        return one.evaluate(start + one.step(start, steps, None).delta if steps else start).loss

    def nodes(seed: int) -> list[Learner]:
        return [with_data(task, batch(part), seed, 5 * seed + at) for at, part in enumerate(train)]

    losses = {
        "one place, batches of 5 x 8": fmean(alone(train, steps, seed) for seed in SEEDS),
        "5 nodes": fmean(one.loss for seed in SEEDS for one in gossip(nodes(seed), steps, seed)),
        "one node alone": alone(train[:1], steps),
        "the base": alone(train, 0),
    }
    central, sent = next(iter(losses.values())), nodes(0)[0].summary.partition(" values")[0]
    return [
        {"trained": name, "loss": loss, "% above": 100 * (loss / central - 1), "shared": sent}
        for name, loss in losses.items()
    ]


def export() -> Rows:
    async def shown(task: Task, folder: Path) -> float:
        options = {"task": str(task.path), "state_dir": folder, "cycles": 20, **LOCAL}
        async with p2pfl.start_node("export", **options) as node:
            await node.stopped()
            return node.status()["accuracy"]

    rows = []
    for task in map(example, ("resnet", "tumours", "keyboard_gpt", "fraud_table")):
        with tempfile.TemporaryDirectory() as name:
            folder, module = Path(name), task.model()
            row = {"task": task.name, "shown": asyncio.run(shown(task, folder))}
            export_model(folder, folder / "model.safetensors")
            module.load_state_dict(load_file(folder / "model.safetensors"))
            saved = newest(folder).saved
        loaded = build_learner(replace(task, model=lambda m=module: m), swarm="other", seed=0)
        again = build_learner(task, swarm="export", seed=0)
        again.restore(saved.learner)
        row["exported"] = loaded.evaluate(loaded.initial()).accuracy
        rows.append(row | {"restored": again.evaluate(saved.weights).accuracy})
    return rows


# --- what it costs ------------------------------------------------------------------------------


def wide(width: int) -> nn.Module:
    """About 10 x width^2 weights."""
    layers = [part for _ in range(10) for part in (nn.Linear(width, width), nn.Tanh())]
    return nn.Sequential(nn.Linear(64, width), *layers, nn.Linear(width, 10))


def plain_loop(width: int) -> tuple[nn.Module, torch.optim.Optimizer, Callable[[], None]]:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    module, (x, y) = wide(width), map(torch.tensor, digits().train)
    optimizer = torch.optim.AdamW(module.parameters(), lr=1e-5)

    def step() -> None:
        rows = torch.randint(len(y), (32,))
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(x[rows]), y[rows]).backward()
        optimizer.step()

    return module, optimizer, step


def peer(pipe: Any, folder: str) -> None:
    """Stands in for another device: it exchanges every second, and leaves the processor alone."""
    swarm = p2pfl.join("loop", plain_loop(1000)[0], state_dir=folder, quiet=True, **LOCAL)
    pipe.send(swarm.address)
    while pipe.recv():
        while not pipe.poll(1.0):
            swarm.step()
        pipe.recv()


def loop() -> Rows:
    """Blocks of 4 s with and without `swarm.step()` take turns, since a machine's speed drifts."""

    def block(step: Callable[[], None], after: Callable[[], None]) -> tuple[float, float]:
        began, steps, inside = time.perf_counter(), 0, 0.0
        while (seconds := time.perf_counter() - began) < 4:
            step()
            before = time.perf_counter()
            after()
            steps, inside = steps + 1, inside + time.perf_counter() - before
        return steps / seconds, inside / seconds

    rows = []
    with tempfile.TemporaryDirectory() as folder:
        pipe, theirs = SPAWN.Pipe()
        other = SPAWN.Process(target=peer, args=(theirs, f"{folder}/peer"), daemon=True)
        other.start()
        for peers in ([], [pipe.recv()]):
            module, optimizer, step = plain_loop(1000)
            options = {"state_dir": f"{folder}/{len(peers)}", "peers": peers, **LOCAL}
            with p2pfl.join("loop", module, optimizer, quiet=True, **options) as swarm:
                pairs = []
                for _ in range(11):
                    plain, _ = block(step, lambda: None)
                    pipe.send(True)
                    pairs.append((plain, *block(step, swarm.step)))
                    pipe.send(False)
                plain, joined, inside = np.array(pairs[1:]).T
                flows = sum(end.get("flow", 0) for end in swarm.status()["exchanges"].values())
            ratio = {"ratio": median(joined / plain), "sd of blocks": np.std(joined / plain)}
            cost = {"% in swarm.step()": 100 * inside.mean(), "exchanges": flows}
            rows.append({"peers": len(peers), "plain steps/s": plain.mean(), **ratio, **cost})
        pipe.send(False)
        other.join()
    return rows


def peak_models(options: dict[str, Any] | None) -> tuple[float, int]:
    """Peak memory above that of the imports, in models of 100M weights; and the exchanges."""
    plain_loop(8)[2]()
    start_node, width, mixes = p2pfl.start_node, 3160, 0
    before_mb = psutil.Process().memory_info().rss / 2**20
    BUILT_IN["large"] = replace(
        BUILT_IN["digits"], model=lambda: wide(width), optimizer="adamw", learning_rate=1e-5
    )

    async def run(folder: str) -> int:
        async with start_node(task="large", state_dir=folder, **LOCAL, **options) as node:
            await node.stopped()
            return node.node.state.mixes

    if options is None:
        step = plain_loop(width)[2]
        for _ in range(4):
            step()
    else:
        with tempfile.TemporaryDirectory() as folder:
            mixes = asyncio.run(run(folder))
    return (peak_mb() - before_mb) * 2**20 / (4 * 10 * width**2), mixes


def memory() -> Rows:
    from p2pfl.scenario.process_engine.faulty_transport import free_ports

    (port,) = free_ports(1)
    pair = [{"cycles": 10, "port": port}, {"cycles": 10, "peers": [f"127.0.0.1:{port}"]}]
    rows: Rows = []
    for name, each in {
        "plain loop": [None],
        "node alone": [{"cycles": 8}],
        "two nodes": pair,
    }.items():
        with ProcessPoolExecutor(len(each), SPAWN) as pool:
            models, mixes = max(pool.map(peak_models, each))
        ratio = models / rows[0]["models"] if rows else 1.0
        rows.append({"what": name, "models": models, "ratio": ratio, "exchanges": mixes})
    return rows


if __name__ == "__main__":
    parts = loop, memory, lora, norms, weighting, export
    run_parts(__doc__, parts, packages=("numpy", "torch", "transformers", "peft"))
