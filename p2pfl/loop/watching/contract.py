"""Checks that what trains is what was joined, and finds the rate at which it trains.

These are the first two assumptions of docs/training-loop.md, "What the node assumes", for gossip
and rounds alike. What can be followed is followed, what may be meant gets one warning, and the
rest is refused. A usual step costs a look at each shared tensor, and reads none of their values.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor

from p2pfl.core.parameters import Vector
from p2pfl.core.update.schedule import SharedSchedule
from p2pfl.errors import TaskError
from p2pfl.learning.pytorch.copies import MasterWeights, holds_copy, is_schedule_free
from p2pfl.learning.pytorch.edits import EditWatch
from p2pfl.learning.pytorch.optimizer import group_rates, mean_rate, parameters_of, unwrapped
from p2pfl.learning.pytorch.optimizer_kinds import headroom_of
from p2pfl.learning.pytorch.steps import StepWatch
from p2pfl.learning.pytorch.weights import ModuleWeights
from p2pfl.loop.protocol import IDLE_STEPS_MAX
from p2pfl.loop.watching.games import GameWatch

log = logging.getLogger(__name__)

_UNSEEN_STEPS = 8
"""After so many steps of the loop without one of an optimizer, the weights are watched."""


class Contract:
    """`Swarm` puts every call that may touch the model between `before_call` and `after_call`.

    Args:
        optimizers: those that were given to `join`.
        schedule: is told when rates are no longer comparable with the earlier ones.
        is_alone: returns whether there are no peers; what only mixing spoils is then allowed.

    Attributes:
        steps: watches the optimizers, between `begin` and `close`.
        games: is told of their steps.

    Raises:
        TaskError: an optimizer cannot train in a swarm.
    """

    def __init__(
        self,
        weights: ModuleWeights,
        optimizers: Sequence[Any],
        schedule: SharedSchedule,
        is_alone: Callable[[], bool],
    ) -> None:
        self.steps = StepWatch(self._is_ours)
        self.games = GameWatch()
        self._has_seen_step = False
        self._weights = weights
        self._given = optimizers
        self._schedule = schedule
        self._is_alone = is_alone
        self._shared = weights.parameters()
        self._shapes = [one.shape for one in self._shared]
        self._masters = MasterWeights(optimizers, self._shared, weights.parameter_ids())
        self.has_masters = bool(self._masters.places)
        self._places = self._find_places()
        self._joined = weights.parameter_ids()  # an earlier optimizer may still hold them
        self._rate = self._stated_rate()
        self._stepped: list[tuple[float, int]] = []
        self._stepped_optimizers: WeakSet[Any] = WeakSet()
        self._kinds: set[tuple[str, int]] = set()
        self._sizes: set[tuple[str, int]] = set()
        self._steps_since_news = self._unseen_steps = 0
        self._moves: EditWatch | None = None
        self._warn_once = cache(partial(log.warning, "%s"))
        self._refuse_schedule_free()

    def begin(self) -> None:
        """Start watching, once the model has its first weights."""
        self.steps.listeners.append(self)
        self.steps.begin()
        self.after_call()

    def close(self) -> None:
        """Leave the program's optimizers alone again."""
        self.steps.close()
        self.games.close()

    @property
    def has_seen_steps(self) -> bool:
        """False for steps that are all compiled or written by hand, and once a graph has one."""
        return self._has_seen_step and not self.steps.has_captured

    def optimizers(self) -> list[Any]:
        """Those that were given, and then those that have stepped; any thread may call it."""
        stepped = self.steps.optimizers()
        return [one for one in self._given if one not in stepped] + stepped

    def parameters(self) -> list[Tensor]:
        """The shared parameters, as of the latest call."""
        return self._shared

    def sample_weights(self, count: int) -> Vector:
        """About so many values of each shared parameter, (n,) float32."""
        return _sample(self._shared, count)

    def sample_gradients(self, count: int) -> Vector:
        """The same of their dense gradients."""
        plain = (one.grad for one in self._shared if type(one.grad) is Tensor)
        return _sample([one for one in plain if not one.is_sparse], count)

    def places(self, optimizer: Any) -> list[int]:
        """Which of the shared parameters an optimizer trains."""
        return [
            self._places[key] for key in map(id, parameters_of(optimizer)) if key in self._places
        ]

    # --- the program's calls ---------------------------------------------------------------------

    def before_call(self, *, is_step: bool = False) -> None:
        """Look at what the program has done since its previous call.

        Raises:
            TaskError: the node cannot go on with this model or optimizer.
        """
        self._follow_parameters()
        self._refuse_schedule_free()
        self._masters.copy_in(self._shared)
        if self._moves is not None:
            self._moves.look()
        if is_step:
            self._refuse_unwatched_opacus()
            self._find_rate()
            self._steps_since_news += 1
            if self._steps_since_news.bit_count() == 1:  # an optimizer builds its state lazily
                self._check_optimizers()

    def after_call(self) -> None:
        """Take note of what the node has written.

        Raises:
            TaskError: a hand-over has found other layers; the node has got its steps all the same.
        """
        self._masters.follow(self._shared)
        if self._moves is not None:
            self._moves.mark()
        self._weights.check_layers(is_alone=self._is_alone())

    # --- what trains -----------------------------------------------------------------------------

    def _has_opacus(self) -> bool:
        """Whether an optimizer of Opacus has marked the parameters, and may add noise."""
        is_marked = any(hasattr(one, "summed_grad") for one in self._shared)
        noise = (getattr(one, "noise_multiplier", None) for one in self.optimizers())
        return is_marked and 0 not in noise

    def _refuse_unwatched_opacus(self) -> None:
        is_watched = any(getattr(unwrapped(one), "noise_multiplier", 0) for one in self._given)
        if not is_watched and self._has_opacus():
            raise TaskError(
                "Opacus trains this model, but the node would send its scores without noise, and "
                "could not limit its steps; call make_private first, and give p2pfl.join the "
                "optimizer that it returns"
            )

    def _is_ours(self, optimizer: Any) -> bool:
        return optimizer in map(unwrapped, self._given) or bool(self.places(optimizer))

    def _find_places(self) -> dict[int, int]:
        return {id(one): at for at, one in enumerate(self._shared)} | self._masters.places

    def _follow_parameters(self) -> None:
        before, self._shared = self._shared, self._weights.parameters()
        for at, (now, shape) in enumerate(zip(self._shared, self._shapes, strict=True)):
            if now.shape != shape:
                raise TaskError(
                    f"'{self._weights.layout.entries[at].name}' has shape {tuple(now.shape)}, but "
                    f"was joined with {tuple(shape)}; resize it before join"
                )
        if any(now is not old for now, old in zip(self._shared, before, strict=True)):
            self._places = self._find_places()
            if len(set(map(id, self._shared))) < len(self._shared):
                raise TaskError(
                    "parameters were tied after join, so what peers teach them would count twice; "
                    "tie them before"
                )

    def _refuse_schedule_free(self) -> None:
        for optimizer in map(unwrapped, self.optimizers()):
            if is_schedule_free(optimizer) and not self._is_alone() and self.places(optimizer):
                raise TaskError(
                    f"the optimizer {type(optimizer).__name__} keeps a second copy of the weights, "
                    "which cannot be mixed with the peers'; use AdamW or SGD with a schedule"
                )

    def _check_optimizers(self) -> None:
        known = self._weights.parameter_ids() | self._places.keys() | self._joined
        for optimizer in self.optimizers():
            name = type(unwrapped(optimizer)).__name__
            outside = [
                p for p in parameters_of(optimizer) if p.requires_grad and id(p) not in known
            ]
            if outside:
                self._warn_once(
                    f"the optimizer {name} trains parameters outside the joined model, such as one "
                    f"of shape {tuple(outside[0].shape)}, which are not shared or saved; join with "
                    "a module that holds them all, such as nn.ModuleList([model, head])"
                )
            trained = (self._shared[at] for at in self.places(optimizer))
            largest = max((p for p in trained if p.requires_grad), key=Tensor.numel, default=None)
            if largest is not None and holds_copy(optimizer, largest):
                self._warn_once(
                    f"the optimizer {type(optimizer).__name__} keeps its own copy of the weights, "
                    "and steps that go on from it undo what peers have taught the model; use one "
                    "of torch.optim"
                )

    # --- at which rate ---------------------------------------------------------------------------

    def learning_rate(self) -> float:
        """That of the latest step, over the shared values that it has trained; see `mean_rate`."""
        return self._rate if self.has_seen_steps else self._stated_rate()

    def headroom(self) -> float:
        """Return the `Learner.headroom` of the optimizers that have stepped since the last call.

        Where no step was seen, as in compiled code, those that were given count.
        """
        stepped, self._stepped_optimizers = self._stepped_optimizers, WeakSet()
        found = (headroom_of(one, self._places) for one in stepped or self._given)
        return min(found, default=math.inf)

    def planned_peak(self) -> float:
        """The highest rate as torch's schedulers note it; the present one without a scheduler."""
        peak = self._stated_rate("max_lr", "initial_lr")
        # a `LambdaLR` that computes the rate itself starts from 1
        return peak if peak < 1 else self._stated_rate()

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        if self._masters.places:
            self._masters.mark(self._shared, self.places(optimizer))

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        self.games.on_step(optimizer, self.places(optimizer), self._shared)
        name, rates = type(optimizer).__name__, group_rates(optimizer, self._places)
        size = name, sum(len(group["params"]) for group in optimizer.param_groups)
        if size not in self._sizes:
            self._sizes.add(size)
            self._steps_since_news = 0
        kind = name, sum(values for _, values in rates)
        if rates and kind not in self._kinds and self._given:
            self._kinds.add(kind)
            self._schedule.begin_anew(f"{name} {kind[1]}")
        self._stepped += rates
        self._stepped_optimizers.add(optimizer)

    def _stated_rate(self, *keys: str) -> float:
        rates = [rate for one in self._given for rate in group_rates(one, self._places, keys)]
        return mean_rate(rates) if rates else 1.0

    def _find_rate(self) -> None:
        if self._stepped:
            self._rate, self._stepped = mean_rate(self._stepped), []
            self._has_seen_step, self._unseen_steps, self._moves = True, 0, None
            return
        self._unseen_steps += 1
        if self._unseen_steps == _UNSEEN_STEPS:
            self._moves = EditWatch(self.parameters)
        elif self._moves is not None and not self._unseen_steps % _UNSEEN_STEPS:
            if self._moves.found():  # at a rate that nobody states, which counts as the highest
                self._rate, self._moves = self._schedule.peak, None
            elif self._unseen_steps >= IDLE_STEPS_MAX:
                self._rate = 0.0
                self._warn_once(
                    f"the shared weights have not moved in {IDLE_STEPS_MAX} steps; if the "
                    "program now trains a copy of the model, load that into the joined one and "
                    "train there"
                )


def _sample(tensors: Sequence[Tensor], count: int) -> Vector:
    """It crosses a device's bus in one transfer. An odd stride does not keep to one column."""
    parts = [one.detach().flatten()[:: one.numel() // count | 1].float() for one in tensors]
    return torch.cat([one.to(parts[0].device) for one in parts] or [torch.empty(0)]).cpu().numpy()
