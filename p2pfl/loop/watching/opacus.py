"""Follows a script that Opacus makes private, so that the node sends nothing without its noise.

Opacus does the accounting, and is never imported here. The node withholds losses and scores, holds
the script to its plan, and counts only steps with noise: the number of pieces into which a
`BatchMemoryManager` cuts a batch would tell how many records were drawn.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from types import SimpleNamespace
from typing import Any

import torch

from p2pfl.config import DeviceConfig, PrivacyConfig
from p2pfl.core.parameters import Layout
from p2pfl.errors import ConfigError, TaskError
from p2pfl.learning.pytorch.optimizer import unwrapped

log = logging.getLogger(__name__)


def private_optimizers(optimizers: Iterable[Any]) -> list[Any]:
    """Return those of Opacus that add noise."""
    found = (one for one in map(unwrapped, optimizers) if hasattr(one, "original_optimizer"))
    return [one for one in found if getattr(one, "noise_multiplier", 0)]


class OpacusConfig(DeviceConfig):
    """The settings of such a script's node."""

    @property
    def is_private(self) -> bool:
        """See `NodeConfig`."""
        return True

    @classmethod
    def of(cls, config: DeviceConfig, privacy: Any) -> OpacusConfig:
        """Add `join`'s argument `privacy` to its other settings, or raise a `ConfigError`."""
        if config.privacy.is_on or privacy not in ({}, {"test": "own"}, {"test": "public"}):
            raise ConfigError(
                "join: Opacus adds the noise and does the accounting, so privacy takes only "
                '"test": "public"; leave out the rest, or Opacus'
            )
        values = dict(config) | {"privacy": PrivacyConfig().model_copy(update=privacy)}
        made = cls.model_construct(config.model_fields_set, **values)
        if made.hides_test_results and made.stop.target_accuracy:
            raise ConfigError('join: target_accuracy reveals it; give privacy={"test": "public"}')
        return made


class OpacusWatch:
    """A `StepListener` that lets only steps with noise change the shared weights.

    Attributes:
        has_stepped: set by each such step; the caller clears it.
        on_noise: is called before each, and may refuse it.

    Raises:
        TaskError: records would change the model without noise.
    """

    def __init__(self, optimizer: Any, module: torch.nn.Module, layout: Layout) -> None:
        has_max_norm = any(getattr(one, "max_norm", None) for one in module.modules())
        if has_max_norm or layout.size > layout.trained_size:
            raise TaskError(
                "the noise of Opacus covers neither running statistics nor max_norm; "
                "use GroupNorm or LayerNorm, and no max_norm"
            )
        self.has_stepped = self._has_noise = False
        self.on_noise: Callable[[], None] = lambda: None
        self._optimizer = optimizer
        self._starts = 0
        self._seed: int | None = None
        self._has_warned = False
        self._add_noise = optimizer.add_noise

    def begin(self, starts: int) -> None:
        """Start watching, in a node that has been started so many times."""
        optimizer, self._starts = self._optimizer, starts
        self._add_noise, optimizer.add_noise = optimizer.add_noise, self._noise
        self._follow_seed()

    def _follow_seed(self) -> None:
        """Check each new seed, since a script may also set or restore one after `join`."""
        optimizer, source = self._optimizer, self._optimizer.generator or torch
        if optimizer.secure_mode or source.initial_seed() == self._seed:
            return
        if source.initial_seed() < 2**32 and not self._has_warned:
            self._has_warned = True
            log.warning(
                "Opacus draws its noise from a seed that others can guess, and with it they can "
                "take the noise out; outside experiments, seed with torch.seed() only"
            )
        self._reseed(torch, optimizer.generator)
        self._seed = source.initial_seed()

    def batches_of(self, loader: Any) -> Any:
        """Return what gives one item of a script's loader for each step with noise."""
        inner = getattr(loader, "iterable", loader)  # inside a progress bar of tqdm
        self._reseed(getattr(inner, "generator", None))
        is_split = hasattr(getattr(inner, "batch_sampler", None), "optimizer")
        return WholeBatches(inner) if is_split else loader

    def check_whole_batch(self) -> None:
        """Raise a `ConfigError` if a turn of `Swarm.steps` has ended amid a batch's pieces."""
        if getattr(self._optimizer, "_is_last_step_skipped", False):
            raise ConfigError(
                "swarm.steps: this step took only a piece of a batch, and counting pieces would "
                "reveal the batch's size; give the BatchMemoryManager's loader to swarm.epochs"
            )

    def _reseed(self, *generators: Any) -> None:
        """Keep a restart from repeating its draws: equal noise in two steps would cancel."""
        if self._starts > 1 and not self._optimizer.secure_mode:
            for one in filter(None, generators):
                one.manual_seed(hash((one.initial_seed(), self._starts)))

    def close(self) -> None:
        """Leave the optimizer alone again."""
        self._optimizer.add_noise = self._add_noise

    def _noise(self) -> None:
        self.on_noise()
        self._follow_seed()
        self._add_noise()
        self._has_noise = self._optimizer.noise_multiplier > 0

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        has_noise, self._has_noise = self._has_noise, False
        if not (has_noise and optimizer is unwrapped(self._optimizer.original_optimizer)):
            raise TaskError(
                f"this step of {type(optimizer).__name__} lacks the noise of Opacus; train the "
                "model only with the optimizer that make_private has returned"
            )

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        self.has_stepped = True


class WholeBatches:
    """The loader of a `BatchMemoryManager`, with one item for each step: an iterator of pieces.

    The optimizer hears of a piece only when the script gets it, since a restart skips some.
    """

    def __init__(self, loader: Any) -> None:
        self._loader, self.dataset = loader, loader.dataset

    def __len__(self) -> int:
        return len(self._loader.batch_sampler.sampler)

    def __iter__(self) -> Iterator[Iterator[Any]]:
        loader, sampler, skips = copy(self._loader), copy(self._loader.batch_sampler), deque[bool]()
        sampler.optimizer = SimpleNamespace(signal_skip_step=lambda do_skip: skips.append(do_skip))
        vars(loader).update(batch_sampler=sampler, _iterator=None)
        pieces = ((piece, skips.popleft()) for piece in loader)

        def batch(piece: Any, has_more: bool) -> Iterator[tuple[Any, bool]]:
            yield piece, has_more
            while has_more:
                piece, has_more = next(pieces)
                yield piece, has_more

        for first in pieces:
            yield map(self._announce, rest := batch(*first))
            deque(rest, 0)

    def _announce(self, piece: tuple[Any, bool]) -> Any:
        self._loader.batch_sampler.optimizer.signal_skip_step(do_skip=piece[1])
        return piece[0]
