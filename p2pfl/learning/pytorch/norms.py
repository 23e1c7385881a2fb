"""Batch normalisation: frozen layers keep their statistics, and a batch needs two samples."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from p2pfl.errors import TaskError
from p2pfl.learning.data.loader import rows_of

STATISTICS = ("running_mean", "running_var")
_IS_HELD = "_p2pfl_is_held"


def is_frozen(layer: nn.Module) -> bool:
    """Whether a layer has parameters of its own, and none of them is trained."""
    own = [parameter.requires_grad for parameter in layer.parameters(recurse=False)]
    return bool(own) and not any(own)


def can_be_held(layer: nn.Module) -> bool:
    """Whether `hold_in_eval_mode` works on a layer; TorchScript takes no hooks."""
    has_statistics = all(getattr(layer, name, None) is not None for name in STATISTICS)
    return has_statistics and is_frozen(layer) and not isinstance(layer, torch.jit.ScriptModule)


def hold_in_eval_mode(layer: nn.Module) -> ExitStack:
    """Run a layer in eval mode while it is frozen, until the result is closed.

    Trainers call `model.train()` before every step. A frozen layer would then normalise by each
    node's own batches, and the backbone would compute other features on every node.
    """
    hooks = ExitStack()  # plain functions, so that the model can still be pickled
    hooks.enter_context(layer.register_forward_pre_hook(_enter_eval_mode))
    hooks.enter_context(layer.register_forward_hook(_leave_eval_mode, always_call=True))
    return hooks


def _enter_eval_mode(layer: nn.Module, _: Any) -> None:
    if layer.training and is_frozen(layer):
        vars(layer)[_IS_HELD] = True
        layer.training = False


def _leave_eval_mode(layer: nn.Module, *_: Any) -> None:
    if vars(layer).pop(_IS_HELD, False):
        layer.training = True


@contextmanager
def channel_sizes(module: nn.Module) -> Iterator[dict[str, int]]:
    """Note how many values per channel each BatchNorm layer that is in training mode gets."""
    sizes: dict[str, int] = {}

    def note(name: str, _: nn.Module, inputs: tuple[Any, ...]) -> None:
        if inputs and inputs[0].ndim > 1 and inputs[0].numel():
            sizes[name] = inputs[0].numel() // inputs[0].shape[1]

    with ExitStack() as hooks:
        for name, layer in module.named_modules():
            if isinstance(layer, _BatchNorm) and layer.training:
                hooks.enter_context(layer.register_forward_pre_hook(partial(note, name)))
        yield sizes


def needs_two_samples(sizes: dict[str, int], rows: int, where: str) -> bool:
    """Whether a model cannot train on one sample, given the `channel_sizes` of its first batch.

    Raises:
        TaskError: it cannot train on that batch either.
    """
    for name, size in sizes.items():
        if size == 1:
            raise TaskError(
                f"{where} gives batches of {rows} sample, but layer '{name}' is BatchNorm and "
                "needs at least 2; give more samples and a larger batch_size, or use LayerNorm"
            )
    return rows in sizes.values()


def without_leftovers(batches: Iterable[Any]) -> Iterator[Any]:
    """Skip a batch of one sample that follows a larger one, as the last of an epoch may."""
    previous = 0
    for batch in batches:
        rows = rows_of(batch)
        if rows > 1 or previous <= 1:
            yield batch
        previous = rows
