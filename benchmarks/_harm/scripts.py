"""A drawn script with its data, in the form that the runners of skew.py train."""

from __future__ import annotations

from functools import partial

import numpy as np
import torch
from _harm.draws import Draw
from _harm.models import COLUMNS, model_of
from _skew.runners import Script
from _skew.work import Data, dealt, fashion
from torch import Tensor, nn
from torch.optim import lr_scheduler

_TRAIN_ROWS, _TEST_ROWS = 12_000, 4000


def _table(rows: int, *, is_regression: bool) -> tuple[Tensor, Tensor, Tensor]:
    """Return standardised columns, targets, and the ten groups by which rows are dealt."""
    x = torch.randn(rows, COLUMNS)
    hidden = (x @ torch.randn(COLUMNS, 16)).relu()
    outputs = hidden @ torch.randn(16, 10)
    outputs = (outputs - outputs.mean(0)) / outputs.std(0) + torch.randn(rows, 10) / 10
    if is_regression:
        return x, outputs[:, 0], x[:, 0].argsort().argsort() * 10 // rows
    return x, outputs.argmax(1), outputs.argmax(1)


def _with_site_columns(x: Tensor, sites: Tensor, *, is_raw: bool) -> Tensor:
    """Add each site's year, and a second reading of the first column, which site 0 lacks."""
    return torch.column_stack([x, sites + 2019.0 * is_raw, x[:, 0] * (sites > 0)])


def data_of(draw: Draw, seed: int) -> Data:
    torch.manual_seed(seed)
    rows = _TRAIN_ROWS + _TEST_ROWS
    if draw.data == "table":
        x, y, groups = _table(rows, is_regression=draw.is_regression)
        # from a ratio near 1 to a year near 2,000
        deviation, mean = 40 ** torch.rand(COLUMNS), 2000 ** torch.rand(COLUMNS)
    else:
        x, y = (column[:rows] for column in fashion("train", is_small=True))
        groups, deviation, mean = y, torch.tensor(1 / 3), torch.tensor(0.286)  # pixels in [0, 1]
    train, test = slice(_TRAIN_ROWS), slice(_TRAIN_ROWS, None)
    data = dealt((x[train], groups[train]), (x[test], y[test]), draw.split, draw.devices, seed)
    train_x, test_x = (one * deviation + mean if draw.is_raw else one for one, _ in data[:2])
    if draw.has_site_columns:
        sites = torch.empty(_TRAIN_ROWS)
        for rank, shard in enumerate(data.shards):
            sites[shard] = rank
        # a test row is of its scanner's site, or else of the site of a training row of its group
        test_sites = torch.arange(float(_TEST_ROWS)) % draw.devices
        for group in groups.unique() if draw.split != "scanners" else ():
            among, is_in = sites[groups[train] == group], groups[test] == group
            test_sites[is_in] = among[torch.randint(len(among), (int(is_in.sum()),))]
        train_x = _with_site_columns(train_x, sites, is_raw=draw.is_raw)
        test_x = _with_site_columns(test_x, test_sites, is_raw=draw.is_raw)
    return Data((train_x, y[train]), (test_x, y[test]), data.shards)


class DrawnScript(Script):
    """Its score is an accuracy, or 100 times R² but at least 0."""

    case: Draw

    def new_model(self) -> nn.Module:
        return model_of(self.case)

    def new_scheduler(self) -> lr_scheduler.LRScheduler:
        steps, rate = self.case.steps, self.case.rate
        return {
            "cosine": partial(lr_scheduler.CosineAnnealingLR, T_max=steps),
            "one-cycle": partial(lr_scheduler.OneCycleLR, max_lr=rate, total_steps=steps),
            "steps": partial(lr_scheduler.MultiStepLR, milestones=[steps // 2, 3 * steps // 4]),
            "constant": partial(lr_scheduler.ConstantLR, factor=1),
        }[self.case.schedule](self.optimizer)

    def losses(self, x: Tensor, y: Tensor) -> Tensor:
        return (self.model(x)[:, 0] - y) ** 2 if self.case.is_regression else super().losses(x, y)

    @torch.no_grad()
    def accuracy(self) -> float:
        if not self.case.is_regression:
            return super().accuracy()
        x, y = self._data.test
        self.model.eval()
        return float(np.fmax(100 * (1 - self.losses(x, y).mean() / y.var()).item(), 0))


def scripts_of(draw: Draw, seed: int) -> list[Script]:
    torch.set_num_threads(1)
    data = data_of(draw, seed)
    return [DrawnScript(draw, data, seed, rank) for rank in range(draw.devices)]
