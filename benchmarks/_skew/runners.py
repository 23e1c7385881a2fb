"""Trains a case of skew.py in a swarm, on one machine, or by FedAvg, always on the same batches."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from statistics import fmean
from typing import Any

import numpy as np
import torch
from _shared.results import Figures
from _shared.rounding import in_one_byte
from _skew.cases import Case
from _skew.work import MODELS, Data, data_of
from torch import Tensor, nn
from torch.optim.lr_scheduler import ConstantLR, CosineAnnealingLR, LRScheduler

import p2pfl
from p2pfl import testing

_OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, momentum=0.9, weight_decay=1e-5),
    "adam": torch.optim.Adam,
    "adamw": torch.optim.AdamW,
}


class Script:
    """One device's model, optimizer and batches; all devices have the same first weights."""

    def __init__(self, case: Case, data: Data, seed: int, rank: int) -> None:
        torch.manual_seed(seed)
        self.case = case
        self.model = self.new_model()
        self.optimizer = _OPTIMIZERS[case.optimizer](self.model.parameters(), case.rate, fused=True)
        self.scheduler = self.new_scheduler()
        self.rows = data.shards[rank]
        self.batches = self._batches(case.batch_size, np.random.default_rng([seed, rank]))
        self._data = data

    def new_model(self) -> nn.Module:
        return MODELS[self.case.model]()

    def new_scheduler(self) -> LRScheduler:
        if self.case.has_cosine:
            return CosineAnnealingLR(self.optimizer, self.case.steps)
        return ConstantLR(self.optimizer, 1)

    def losses(self, x: Tensor, y: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.model(x), y, reduction="none")

    def _batches(self, size: int, rng: np.random.Generator) -> Iterator[np.ndarray]:
        while True:
            yield from np.resize(rng.permutation(self.rows), (max(len(self.rows) // size, 1), size))

    def step(self, rows: np.ndarray, row_weights: Tensor | float = 1.0) -> None:
        x, y = (column[rows] for column in self._data.train)
        self.optimizer.zero_grad()
        (row_weights * self.losses(x, y)).mean().backward()
        self.optimizer.step()

    def values(self) -> list[Tensor]:
        """Return the model's weights and running statistics, which may be written to."""
        return [one for one in self.model.state_dict().values() if one.is_floating_point()]

    @torch.no_grad()
    def accuracy(self) -> float:
        """Return the percentage of correct test rows, of all classes and scanners."""
        x, y = self._data.test
        self.model.eval()
        predicted = torch.cat([self.model(part).argmax(1) for part in x.split(250)])
        return 100 * (predicted == y).double().mean().item()


ScriptsOf = Callable[[Any, int], list[Script]]


def _scripts(case: Case, seed: int) -> list[Script]:
    torch.set_num_threads(1)
    data = data_of(case, seed)
    return [Script(case, data, seed, rank) for rank in range(case.devices)]


def _shares(scripts: list[Script]) -> Tensor:
    rows = torch.tensor([len(script.rows) for script in scripts])
    return rows / rows.sum()


def pooled(case: Case, seed: int, scripts_of: ScriptsOf = _scripts) -> Figures:
    """One machine takes a batch of every device in each step, weighted by that device's rows."""
    first, *_ = scripts = scripts_of(case, seed)
    row_weights = case.devices * _shares(scripts).repeat_interleave(case.batch_size)
    for _ in range(case.steps):
        first.step(np.concatenate([next(script.batches) for script in scripts]), row_weights)
        first.scheduler.step()
    return {"accuracy": first.accuracy()}


def round_megabytes(case: Case, is_rounded: bool = False) -> float:
    """Return the traffic of a round of FedAvg, in which each device sends and gets a model."""
    arrays = MODELS[case.model]().state_dict().values()
    model_bytes = sum(one.numel() if is_rounded else one.nbytes for one in arrays)
    return 2 * case.devices * model_bytes / 1e6


def fedavg(case: Case, seed: int, rounds: int, is_rounded: bool = False) -> Figures:
    """A server averages the models by their rows, and each device keeps its optimizer's state.

    Args:
        is_rounded: the devices and the server send their changes, at one byte a weight.
    """
    scripts = _scripts(case, seed)

    def sent(new: Tensor, old: Tensor) -> Tensor:
        return old + torch.from_numpy(in_one_byte((new - old).numpy())) if is_rounded else new

    for steps in np.array_split(range(case.steps), rounds):
        before = [one.clone() for one in scripts[0].values()]
        for script in scripts:
            for _ in steps:
                script.step(next(script.batches))
                script.scheduler.step()
        for old, *copies in zip(before, *(script.values() for script in scripts), strict=True):
            mean = sent(torch.stack([sent(one, old) for one in copies], -1) @ _shares(scripts), old)
            for copy in copies:
                copy.copy_(mean)
    return {"accuracy": scripts[0].accuracy(), "MB": rounds * round_megabytes(case, is_rounded)}


def in_swarm(
    case: Case, seed: int, mode: str, options: Mapping[str, Any], scripts_of: ScriptsOf = _scripts
) -> Figures:
    """Simulate "epochs", "gossip" or "rounds"; gossip scores the mean of its devices' results."""
    scripts = scripts_of(case, seed)
    if mode == "rounds":
        options = {"members": case.devices, "steps": case.steps, **options}

    def program(rank: int, world_size: int) -> None:
        script = scripts[rank]
        join = partial(p2pfl.join, "skew", samples=len(script.rows), quiet=True, **options)
        with join(script.model, script.optimizer) as swarm:
            epochs = [steps := range(case.steps)]
            if mode == "epochs":
                epochs = swarm.epochs(1, steps, each_step=script.scheduler, wait_for=world_size)
            for epoch in epochs:
                for _ in epoch:
                    script.step(next(script.batches))
                    swarm.step()
                    if mode != "epochs":
                        script.scheduler.step()

    network = {"shared_bytes_per_s": case.mbit * 125e3, "latency_s": case.latency_s}
    nodes = testing.Swarm(
        program,
        nodes=case.devices,
        seed=seed,
        compute={"step_s": case.step_s, "distribution": "factors", "factors": case.slowness},
        network={key: value for key, value in network.items() if value},
    )
    nodes.run()
    if len(nodes.ended_s) < case.devices:
        raise RuntimeError(f"only {len(nodes.ended_s)} of {case.devices} programs have ended")
    return {
        "accuracy": fmean(one.accuracy() for one in (scripts if mode == "gossip" else scripts[:1])),
        "seconds": max(nodes.ended_s.values()),
        "MB": sum(nodes.sent_bytes.values()) / 1e6,
    }
