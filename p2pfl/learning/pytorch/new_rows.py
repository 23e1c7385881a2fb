"""Tries a model on the rows that a reload brings, before any of them is trained on or scored.

It runs in eval mode, in which a task's code changes no state.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from p2pfl.errors import TaskError
from p2pfl.learning.data.loader import Loader, tensors_of
from p2pfl.learning.pytorch.device import Device, seeded
from p2pfl.learning.pytorch.local import TABLES
from p2pfl.learning.pytorch.loss import Forward


def filled_up(loader: Loader, is_new: NDArray[np.bool_], batch_size: int) -> Loader:
    """Return the new rows, and enough others for whole batches, which a loss may rely on."""
    size = min(loader.batch_size(batch_size), loader.samples)
    rows = np.resize(np.argsort(~is_new, kind="stable"), -(-is_new.sum() // size) * size)
    return loader.subset(rows).in_process()


def has_finite_loss(
    module: nn.Module, forward: Forward, device: Device, loader: Loader, batch_size: int
) -> bool:
    """Compute the loss of each batch, and leave the module in eval mode; what fails is raised."""

    def is_finite(pieces: Any) -> bool:
        results = (forward(piece, loader.where) for piece, _ in pieces)
        return all(one.loss.isfinite() or forward.is_unlabelled(one) for one in results)

    module.eval()
    with torch.no_grad(), seeded(0, device.device), device.autocast(), ExitStack() as hooks:
        for name, layer in module.named_modules():
            if type(layer) in TABLES:
                check = partial(_check_ids, loader.where, name or "the model")
                hooks.enter_context(layer.register_forward_pre_hook(check))
        return all(device.in_pieces(batch, is_finite) for batch in loader.epoch(batch_size))


def _check_ids(where: str, name: str, table: Any, arguments: Any) -> None:
    """Torch would not name the id, and on a GPU its own check ends all work on the device."""
    for ids in tensors_of(arguments)[:1]:
        if len(unknown := ids[(ids < 0) | (ids >= len(table.weight))]):
            raise TaskError(
                f"{where} has the id {unknown[0].item()}, but the embedding '{name}' has "
                f"{len(table.weight):,} rows; leave that id out, or give the table more rows"
            )
