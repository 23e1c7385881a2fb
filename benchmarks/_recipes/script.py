"""An ordinary training script, as each device of recipes.py has it before it joins anything."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from _recipes.cases import Case
from _recipes.work import RECIPES
from _shared.results import Figures
from torch import Tensor, nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset


class Rows(TensorDataset):
    """Gives a loader a whole batch at once, since single rows would cost as much as the step."""

    def __getitems__(self, rows: list[int]) -> Any:
        return self[torch.tensor(rows)]


def shards(case: Case, seed: int) -> list[np.ndarray]:
    """Return the training rows of each device."""
    groups, rng = RECIPES[case.recipe].data().groups.numpy(), np.random.default_rng(seed)
    if case.sizes:
        ends = np.cumsum([case.batches(rank) * case.batch_size for rank in range(case.devices)])
        return np.split(rng.permutation(len(groups)), ends)[:-1]
    homes = rng.permutation(groups.max() + 1) % case.devices
    anywhere = rng.integers(case.devices, size=len(groups))
    owners = np.where(rng.random(len(groups)) < case.skew, homes[groups], anywhere)
    return [np.flatnonzero(owners == rank) for rank in range(case.devices)]


def row_losses(outputs: Tensor, y: Tensor) -> Tensor:
    each = nn.functional.cross_entropy(outputs.flatten(0, -2), y.flatten().long(), reduction="none")
    return each.view(len(y), -1).mean(1)


class Script:
    """The same first weights on every device, and its own rows in its own order."""

    def __init__(self, case: Case, seed: int, rank: int, batch_size: int | None = None) -> None:
        self.case, self.recipe = case, RECIPES[case.recipe]
        batch_size = batch_size or case.batch_size
        own = shards(case, seed)[rank]
        rows = Rows(*(column[own] for column in self.recipe.data().train))
        order = torch.Generator().manual_seed(100 * seed + rank)
        sampler = RandomSampler(rows, num_samples=case.batches(rank) * batch_size, generator=order)
        self.loader = DataLoader(rows, batch_size, sampler=sampler, collate_fn=tuple)
        self.steps = case.epochs * len(self.loader)
        torch.manual_seed(seed)
        self.model = self.recipe.model()
        torch.manual_seed(order.initial_seed())  # for a dropout of its own
        self.optimizer = self.recipe.optimizer(self.model.parameters(), case.rate)
        self.scheduler = self.recipe.scheduler(self.optimizer, self.steps)

    @property
    def model_bytes(self) -> int:
        return sum(one.nbytes for one in self.model.parameters())

    def batches(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield those of all epochs, and step the scheduler after each."""
        for _ in range(self.case.epochs):
            for x, y in self.loader:
                yield x, y
                self.scheduler.step()

    def step(self, x: Tensor, y: Tensor, row_weights: Tensor | float = 1.0) -> Tensor:
        self.optimizer.zero_grad()
        loss = (row_weights * row_losses(self.model(x), y)).mean()
        loss.backward()
        if self.recipe.clips:
            nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        return loss

    def train(self) -> None:
        for x, y in self.batches():
            self.step(x, y)

    def values(self) -> list[Tensor]:
        """Return the model's weights and running statistics, which may be written to."""
        return [one for one in self.model.state_dict().values() if one.is_floating_point()]

    @torch.no_grad()
    def score(self) -> Figures:
        """Return the loss or the accuracy in percent, on the test rows of all classes."""
        x, y = self.recipe.data().test
        self.model.eval()
        outputs = torch.cat([self.model(part) for part in x.split(250)])
        if self.recipe.score == "loss":
            return {"loss": row_losses(outputs, y).mean().item()}
        return {"accuracy": 100 * (outputs.argmax(1) == y).double().mean().item()}
