"""Tells a member whether its own latest steps were wild, as after a batch that was not scaled.

The author decides, since receivers that judged for themselves would hold different bits. A size is
wild if it is ten times the *usual* one, which is the largest that any member has found sound.

A rare class or a new one also gives gradients far above the usual, and must be learnt. So a step
must also be gross beside the weights, or come from inputs far above the usual. And what lasts or
comes back becomes usual if most members have dropped it, or if it is a moment: Adam's steps stay
short, however large those are.
"""

from __future__ import annotations

from statistics import median_high, median_low

from p2pfl.core.exchange.byzantine import CORRUPT_FACTOR
from p2pfl.updates.rules.notes import Health, Sizes

_FACTORS = Sizes(gradients=10, steps=10, moments=10, statistics=3, weights=3, inputs=5)
"""One batch of ten times the size triples the running statistics."""
_LASTING = 10
"""In updates that were dropped in a row."""
_HARMLESS, _GROSS = 0.01, 0.25
"""The length of a step, as a share of the weights."""
_WEIGHTS_MIN = 0.01
"""Weights that begin at 0 are no measure of anything."""
_RELAPSE = 2
"""The factor on gradients after a drop. Their cause may last, and without its momentum a step shows
less of it."""
_CREEP = 1.05
"""The usual sizes grow so much in a step, or a divergence would make itself usual."""
_FADING = 0.9
"""Running statistics begin at 1, and forget that at this pace."""


class UsualSizes:
    """What one member knows of sound training.

    Attributes:
        is_compared: its own sizes have once been found to be like the others'.
        drops: how many updates in a row it has dropped.
        sound: the largest sizes that were sound.
    """

    def __init__(self) -> None:
        self.is_compared = False
        self.drops = 0
        self.sound = Sizes()
        self._steps = 0
        self._reported: dict[str, Sizes] = {}
        self._dropped_by: dict[str, Sizes] = {}
        self._dropped = self._dropped_earlier = Sizes()

    def on_report(self, author: str, health: Health) -> None:
        """Take another member's latest sizes."""
        sizes, is_sound, has_dropped = health
        dropped = self._dropped_by.setdefault(author, Sizes())
        if has_dropped and not is_sound:
            self._dropped_by[author] = dropped.or_larger(sizes)
        else:
            self._reported[author] = sizes
        if is_sound:
            self.allow(sizes)

    def allow(self, sizes: Sizes) -> None:
        """Take sizes that are known to be sound."""
        self.sound = self.sound.or_larger(sizes)

    def needs_others(self, sizes: Sizes) -> bool:
        """Whether these are first steps, and so long that only a comparison can clear them."""
        return not (self._steps or self._dropped_by) and self._share(sizes) > _GROSS

    def excess(self, sizes: Sizes, steps: int, *, is_new: bool) -> tuple[str, float] | None:
        """Return which size of so many steps is wild, and how many times the usual one it is.

        Args:
            is_new: see `Steps`; the gradients so far then say nothing.
        """
        others, share = self._of_others().or_larger(self._recurring()), self._share(sizes)
        usual, growth = self.sound.or_larger(others), self._growth(steps)
        usual_inputs = usual.inputs if self.is_compared else others.inputs
        is_unscaled = sizes.inputs > _FACTORS.inputs * usual_inputs > 0
        is_harmless = share < (_HARMLESS if is_unscaled else _GROSS)
        is_excused = {
            "gradients": is_harmless or (is_new and self.is_compared),
            "steps": share < _GROSS,
            "moments": not is_unscaled or (is_new and self.is_compared),
            "inputs": True,
            "weights": sizes.weights < _FACTORS.weights * _WEIGHTS_MIN,
        }
        for at, (name, size) in enumerate(zip(Sizes._fields, sizes, strict=True)):
            if is_excused.get(name):
                continue
            if self.drops and name == "gradients" and size > _RELAPSE * usual[at] > 0:
                return name, size / usual[at]
            is_first = not self.is_compared and name != "weights"
            if is_first and size > CORRUPT_FACTOR * others[at] > 0:
                return name, size / others[at]
            if self._steps and size > _FACTORS[at] * growth * usual[at] > 0:
                return name, size / usual[at]
        return None

    def accept(self, sizes: Sizes, steps: int, *, is_new: bool) -> None:
        """Take the own sizes of so many steps, in which `excess` has found nothing."""
        usual = self.sound.or_larger(self._of_others()).or_larger(self._recurring())
        if self._steps and not is_new:
            most = self._growth(steps) * _CREEP ** min(steps, 100)
            pairs = zip(sizes, usual, strict=True)
            sizes = Sizes._make(min(size, most * known) or size for size, known in pairs)
        faded = self.sound._replace(statistics=self.sound.statistics * _FADING**steps)
        self.sound = faded.or_larger(sizes)
        self._steps += steps
        self.drops, self._dropped_earlier = 0, self._dropped
        self.is_compared |= bool(self._reported)

    def drop(self, sizes: Sizes) -> None:
        """Take note that the steps were dropped."""
        self.drops += 1
        self._dropped = self._dropped.or_larger(sizes)
        if self._reported and not self.is_compared:  # its first steps have passed unchecked
            self.sound, self._steps = Sizes(weights=self.sound.weights), 0

    def _growth(self, steps: int) -> float:
        """In a warm-up, weights that begin at 0 grow with the square of the steps."""
        return (1 + steps / max(self._steps, 1)) ** 2

    def _share(self, sizes: Sizes) -> float:
        return sizes.steps / max(self.sound.weights, _WEIGHTS_MIN)

    def _recurring(self) -> Sizes:
        """The sizes that were dropped at first, and are not dropped again."""
        own = self._dropped if self.drops >= _LASTING else self._dropped_earlier
        if not any(own):
            return own
        of_most = Sizes(*map(median_high, zip(*self._dropped_by.values(), strict=True)))
        statistics = self._dropped_earlier.statistics  # of outliers; lasting ones spoil the model
        return of_most.or_larger(Sizes(moments=own.moments, statistics=statistics))

    def _of_others(self) -> Sizes:
        return Sizes(*map(median_low, zip(*self._reported.values(), strict=True)))
