"""Tells a member whether its own latest steps were wild, as after a batch that was not scaled.

The author decides, since receivers that judged for themselves would hold different bits.

Steps are wild if one of their `Sizes` is above its limit, a multiple of the *usual* size: the
largest that any member has found sound. Gradients are judged, and not only the movement, since no
schedule changes them, and since Adam's steps stay short while its moments are spoilt.

The last layer's gradient is its error times its inputs. Nothing sound makes the inputs jump, so
their limit is tight. The error jumps with unscaled targets, but also with a rare or a new class, so
its limit is wide. What keeps coming back at most members is their data, and becomes usual.
"""

from __future__ import annotations

import math
from operator import le
from statistics import median_high, median_low

from p2pfl.updates.rules.notes import Health, Sizes

_FACTORS = Sizes(gradients=5, errors=20, steps=10, statistics=3, weights=3)
"""One batch of ten times the size triples the running statistics."""
_PLAIN = 1.5
"""No smaller gradient or error is wild: that of a plain cross-entropy is at most the root of 2."""
_FITTED, _WEIGHTED = 0.02, 100.0
"""A model whose errors were all below the first has not been wrong yet, as when its bias begins at
a rare class's prior. That class may then bring the second: 3 rows in 32, of weight 1,000."""
_NEW_CLASS = 30.0
"""About the gradient of a batch of a new class. Without a bias, nothing tells that from inputs."""
_GROSS = 0.25
"""Of the weights. A shorter step is never wild, since a schedule may raise the rate at will."""
_WEIGHTS_MIN = 0.01
"""Weights that begin at 0 are no measure of anything."""
_LASTING, _RETURNS = 10, 3
"""Wild steps keep coming back after so many updates in a row, or so many separate stretches."""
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
        self._steps = self._stretches = 0
        self._inputs = 0.0
        self._reported: dict[str, Sizes] = {}
        self._dropped_by: dict[str, Sizes] = {}

    def on_report(self, author: str, health: Health) -> None:
        """Take another member's latest sizes."""
        dropped = self._dropped_by.setdefault(author, Sizes())
        if health.has_dropped and not health.is_sound:
            self._dropped_by[author] = dropped.or_larger(health.sizes)
        else:
            self._reported[author] = health.sizes
        if health.is_sound:
            self.allow(health.sizes)

    def allow(self, sizes: Sizes) -> None:
        """Take sizes that are known to be sound."""
        self.sound = self.sound.or_larger(sizes)

    def needs_others(self, sizes: Sizes) -> bool:
        """Whether these are first steps, and so long that only a comparison can clear them."""
        return not (self._steps or self._dropped_by) and sizes.steps > self._gross

    def excess(self, sizes: Sizes, steps: int) -> tuple[str, float] | None:
        """Return which size of so many steps is wild, and how many times the usual one it is."""
        usual = self._usual()
        if all(map(le, sizes, usual)):
            return None
        limits = self._limits(usual, self._slack(steps), sizes.errors)
        for name, size, known, limit in zip(Sizes._fields, sizes, usual, limits, strict=True):
            if known and size > limit:
                return name, size / known
        return None

    def accept(self, sizes: Sizes, steps: int) -> None:
        """Take the own sizes of so many steps, which are kept."""
        usual = self._usual()
        most = self._slack(steps) * _CREEP ** min(steps, 100)
        pairs = zip(sizes, self._at_error(usual, sizes.errors), strict=True)
        if sizes.errors:
            inputs = sizes.gradients / sizes.errors
            self._inputs = min(inputs, most * self._inputs) or inputs
        sizes = Sizes._make(min(size, most * known) or size for size, known in pairs)
        faded = self.sound._replace(statistics=self.sound.statistics * _FADING**steps)
        self.sound = faded.or_larger(sizes)
        self._steps += steps
        self._stretches += self.drops > 0
        self.drops = 0
        self.is_compared |= bool(self._reported)

    def drop(self) -> None:
        """Take note that the steps were dropped."""
        self.drops += 1
        if self._is_comparing:  # its earlier steps have passed unchecked
            self.sound, self._inputs = Sizes(weights=self.sound.weights), 0.0

    def _usual(self) -> Sizes:
        usual = self.sound
        if self._is_comparing:
            others = Sizes(*map(median_low, zip(*self._reported.values(), strict=True)))
            usual = others.or_larger(Sizes(weights=usual.weights))
        if self.drops >= _LASTING or self._stretches >= _RETURNS:
            of_most = Sizes(*map(median_high, zip(*self._dropped_by.values(), strict=True)))
            usual = usual.or_larger(of_most)
        return usual

    def _limits(self, usual: Sizes, slack: float, errors: float) -> Sizes:
        most = Sizes._make(slack * a * b for a, b in zip(_FACTORS, usual, strict=True))
        gradients = _FACTORS.gradients * slack * self._at_error(usual, errors).gradients
        # a weighted rare class may be at this member alone
        returning = 10 if self._stretches >= _RETURNS else 1
        return most._replace(
            gradients=max(gradients, _PLAIN) if usual.errors else max(2 * gradients, _NEW_CLASS),
            errors=returning * max(most.errors, _WEIGHTED if usual.errors < _FITTED else _PLAIN),
            steps=max(most.steps, self._gross),
            weights=max(most.weights, _FACTORS.weights * _WEIGHTS_MIN) if self._steps else math.inf,
        )

    def _at_error(self, usual: Sizes, error: float) -> Sizes:
        """The usual sizes, or what the usual inputs give with this error.

        Inputs grow as a model learns, while its errors fall. The largest sizes do not show that.
        """
        if not usual.errors:
            return usual
        inputs = max(usual.gradients / usual.errors, 0 if self._is_comparing else self._inputs)
        return usual.or_larger(Sizes(gradients=inputs * error, errors=error))

    def _slack(self, steps: int) -> float:
        """Few steps say little: in a warm-up, weights that begin at 0 grow with their square."""
        known = min(self._steps, steps) if self._is_comparing else self._steps
        return (1 + steps / (known or steps or 1)) ** 2

    @property
    def _is_comparing(self) -> bool:
        """A member may be wild from its start, so it once goes by the others' sizes alone."""
        return bool(self._reported) and not self.is_compared

    @property
    def _gross(self) -> float:
        return _GROSS * max(self.sound.weights, _WEIGHTS_MIN)
