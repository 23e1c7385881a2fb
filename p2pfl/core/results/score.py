"""The score of a model, and how two scores compare."""

from __future__ import annotations

from dataclasses import dataclass

from p2pfl.core.generations import steps_of


@dataclass(frozen=True, slots=True)
class Score:
    """The quality of a model on its node's test data.

    Attributes:
        accuracy, loss: None where not known.
        samples: of the test data; 0 if not known.
        is_exact: measured on these very weights; else on those of the evaluation before them.
        has_all_classes: the test data hold every class in a fair share, so they show forgetting.
        is_private: it must not leave the device, nor decide anything that does.
        age: of the weights that were measured, unless `is_exact`; p2pfl 0.6 did not store it.
        test_set: tells the versions of the node's test data apart; 0 if not known, as in a loop.
        monitor: the name of the task's deciding metric, "max" or "min", and its value.
        error: the measured standard error of that metric, or else of the loss; 0 if not known.
    """

    accuracy: float | None
    loss: float | None
    samples: int = 0
    is_exact: bool = True
    has_all_classes: bool = False
    is_private: bool = False
    age: int | None = None
    test_set: float = 0.0
    monitor: tuple[str, str, float] | None = None
    error: float = 0.0

    @property
    def shown(self) -> tuple[str, str, float]:
        """The figure that users see, in the form of `monitor`."""
        if self.monitor is not None:
            return self.monitor
        if self.accuracy is None:
            return "loss", "min", self.loss or 0.0
        return "accuracy", "max", self.accuracy

    def __str__(self) -> str:
        name, _, value = self.shown
        text = f"{name} {value:{'.3f' if name == 'accuracy' else '.3g'}}"
        if self.is_exact:
            return text
        when = "an earlier age" if self.age is None else f"age {steps_of(self.age):,}"
        return f"{text} at {when}"

    def is_comparable(self, other: Score) -> bool:
        """Whether both are the same figure on, as far as is known, the same test data."""
        if self.test_set and other.test_set and self.test_set != other.test_set:
            return False
        return self.samples == other.samples and self.shown[:2] == other.shown[:2]

    def beats(self, other: Score) -> bool:
        """Whether this is better than a comparable score, by its `monitor` or else by the loss."""
        if self.monitor is None and self.loss is not None and other.loss is not None:
            return self.loss < other.loss
        return (figure_of(self), -(self.loss or 0)) > (figure_of(other), -(other.loss or 0))


def figure_of(score: Score) -> float:
    """Return the figure that users see, with the sign by which more is better."""
    _, mode, value = score.shown
    return value if mode == "max" else -value
