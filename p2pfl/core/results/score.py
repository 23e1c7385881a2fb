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
    """

    accuracy: float | None
    loss: float | None
    samples: int = 0
    is_exact: bool = True
    has_all_classes: bool = False
    is_private: bool = False
    age: int | None = None
    test_set: float = 0.0

    def __str__(self) -> str:
        text = f"loss {self.loss:.3g}" if self.accuracy is None else f"accuracy {self.accuracy:.3f}"
        if self.is_exact:
            return text
        when = "an earlier age" if self.age is None else f"age {steps_of(self.age):,}"
        return f"{text} at {when}"

    def is_comparable(self, other: Score) -> bool:
        """Whether both are the same figure on, as far as is known, the same test data."""
        if self.test_set and other.test_set and self.test_set != other.test_set:
            return False
        return self.samples == other.samples and (self.accuracy is None) == (other.accuracy is None)

    def beats(self, other: Score) -> bool:
        """Whether this is better than a comparable score: by accuracy, then by loss."""
        if self.accuracy is not None and other.accuracy not in (None, self.accuracy):
            return self.accuracy > (other.accuracy or 0.0)
        return self.loss is not None and other.loss is not None and self.loss < other.loss
