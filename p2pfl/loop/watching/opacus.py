"""Follows a script that Opacus makes private, so that the node adds no leak of its own.

Opacus does the accounting, and is never imported here. The node gives its accountant the steps of
earlier starts, keeps its noise secret, withholds losses and scores, holds the script to its plan,
and counts only steps with noise: the number of pieces into which a `BatchMemoryManager` cuts a
batch would tell how many records were drawn.

If a script bypasses the noise itself, as a GAN's generator does on purpose, the node warns and
claims no guarantee.
"""

from __future__ import annotations

import logging
import math
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from types import SimpleNamespace
from typing import Any

import torch

from p2pfl.config import DeviceConfig, PrivacyConfig
from p2pfl.core.privacy.gaussian import RandomBytes
from p2pfl.errors import ConfigError
from p2pfl.learning.pytorch.optimizer import unwrapped
from p2pfl.loop.watching.accountant import Accountant, NotingLearner
from p2pfl.loop.watching.secret_draws import scramble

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
        values = dict(config)
        values["privacy"] = PrivacyConfig().model_copy(update=privacy)
        return cls.model_construct(config.model_fields_set, **values)


class OpacusWatch:
    """A `StepListener` that tells the learner when something bypasses the noise.

    Attributes:
        has_stepped: set by each step that changes the weights; the caller clears it.
        steps_left: of the member's plan, if it has one.
        earlier_steps: those that the node is known to have taken before this start.
        on_bypass: is called before anything is sent that the noise does not cover.
    """

    def __init__(
        self,
        optimizer: Any,
        module: torch.nn.Module,
        learner: NotingLearner,
        config: DeviceConfig,
        random_bytes: RandomBytes,
    ) -> None:
        self.has_stepped = self._has_noise = False
        self.steps_left = math.inf
        self.earlier_steps = 0
        self.on_bypass: Callable[[], None] = lambda: None
        self._learner = learner
        self._bypasses: set[str] = set()
        self._optimizer = optimizer
        self._accountant = Accountant(optimizer, learner)
        self._starts = 0
        self._random_bytes = random_bytes
        self._loaders_generator: Any = None
        self._is_first_step = True
        # without the generator that `PrivacyEngine` adds, this mode still draws from a seed
        has_csprng = optimizer.generator is not None and "torchcsprng" in sys.modules
        self._is_secure = optimizer.secure_mode and has_csprng
        self._add_noise = optimizer.add_noise
        has_max_norm = any(getattr(one, "max_norm", None) for one in module.modules())
        if has_max_norm or learner.layout.size > learner.layout.trained_size:
            self._withdraw_guarantee(
                "the noise of Opacus covers neither running statistics nor max_norm",
                "use GroupNorm or LayerNorm, and no max_norm",
            )
        if config.hides_test_results and config.stop.target_accuracy:
            self._withdraw_guarantee(
                "stopping at target_accuracy reveals a score without noise",
                'leave it out, or score public records and give privacy={"test": "public"}',
            )

    def _withdraw_guarantee(self, why: str, fix: str) -> None:
        if why not in self._bypasses:
            self._learner.has_plain_steps = True
            self.on_bypass()
            self._bypasses.add(why)
            log.warning("%s, so this member claims no privacy guarantee; %s", why, fix)

    def begin(self, starts: int, steps: int) -> None:
        """Start watching, in a node with so many starts, and so many steps in its checkpoint."""
        optimizer, self._starts, self.earlier_steps = self._optimizer, starts, steps
        self._add_noise, optimizer.add_noise = optimizer.add_noise, self._noise
        self._accountant.charge(steps)
        if not self._is_secure and optimizer.generator is not None:
            log.warning(
                "the node puts secret states into the noise_generator of Opacus, since whoever "
                "finds its seed could take the noise out; so this run cannot be repeated exactly"
            )
        self._hide_draws()

    def on_earlier_steps(self, steps: int) -> None:
        """Take a count of the steps before this start, which may exceed that of the checkpoint."""
        self.earlier_steps = max(self.earlier_steps, steps)
        self._accountant.charge(self.earlier_steps)

    def _check_accountant(self) -> None:
        """Charge it again, since a script may restore an older one at any time before its first."""
        known = self._accountant.charge(self.earlier_steps)
        if known < self.earlier_steps:
            log.warning(
                "this member has taken about %d steps before this start, but the node cannot add "
                "them to this accountant, so it reports less epsilon than is spent; save and "
                "restore its state in your script",
                self.earlier_steps,
            )
        elif self._starts > 1 and self.steps_left == math.inf:  # only a quota survives any crash
            log.warning(
                "this member was started before, and Opacus's accountant knows of %d earlier "
                "steps; if a crash has lost others, it reports less epsilon than is spent",
                known,
            )

    def skip_next_step(self) -> None:
        """Keep the optimizer's next step from changing the model, and from spending epsilon."""
        self._optimizer._step_skip_queue.insert(0, True)

    def _hide_draws(self) -> None:
        """Make the next noise and batch secret; a script may set or restore a seed at any time."""
        if not self._is_secure:
            scramble([self._optimizer.generator, self._loaders_generator], self._random_bytes)

    def reseed_loader(self, loader: Any) -> None:
        """Keep its batches secret, which the accounting assumes."""
        self._loaders_generator = getattr(_without_progress_bar(loader), "generator", None)
        self._hide_draws()

    def check_whole_batch(self) -> None:
        """Call when the node counts a step, which may have been only a piece of a batch."""
        if getattr(self._optimizer, "_is_last_step_skipped", False):
            self._withdraw_guarantee(
                "a step took only a piece of a batch, and their count reveals the batch's size",
                "give the BatchMemoryManager's loader to swarm.epochs",
            )

    def close(self) -> None:
        """Leave the optimizer alone again."""
        self._optimizer.add_noise = self._add_noise

    def _noise(self) -> None:
        if self._is_first_step:
            self._is_first_step = False
            self._check_accountant()
        self._hide_draws()
        self._add_noise()
        self._has_noise = self._optimizer.noise_multiplier > 0
        self.steps_left -= 1
        if self.steps_left == -1:
            log.warning(
                "Opacus has taken more steps than this run has batches, which may spend more "
                "epsilon than planned; call optimizer.step() once a batch"
            )

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        has_noise, self._has_noise = self._has_noise, False
        if not (has_noise and optimizer is unwrapped(self._optimizer.original_optimizer)):
            self._withdraw_guarantee(
                f"a step of {type(optimizer).__name__} lacks the noise of Opacus",
                "train the model only with the optimizer that make_private has returned",
            )

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        self.has_stepped = True
        self._accountant.note()


def _without_progress_bar(loader: Any) -> Any:
    return getattr(loader, "iterable", loader)  # as tqdm names it


def whole_batches(loader: Any) -> Any:
    """Return what gives one item of a script's loader for each step with noise."""
    inner = _without_progress_bar(loader)
    is_split = hasattr(getattr(inner, "batch_sampler", None), "optimizer")
    return WholeBatches(inner) if is_split else loader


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
