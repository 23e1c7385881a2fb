"""When a lower accuracy is a fall, and when the model has only learnt other sites' classes."""

import numpy as np
import pytest

from p2pfl.core.results.score import Score
from p2pfl.products.tables.model.scores import evaluate
from p2pfl.results.score_watch import FALL, ScoreWatch

TRUTH = np.arange(200) % 2


def answers(*, foreign=0, swapped=0):
    """So many rows get a third class first and their own second, and so many the wrong one."""
    predicted = np.full((len(TRUTH), 3), 0.1)
    given = np.r_[1 - TRUTH[:swapped], TRUTH[swapped:]]
    predicted[np.arange(len(TRUTH)), given] = 0.8
    predicted[len(TRUTH) - foreign :, 2] = 0.9
    return evaluate(TRUTH, predicted / predicted.sum(axis=1, keepdims=True))


@pytest.mark.parametrize(
    ("later", "words"),
    [
        ({"foreign": 40}, None),
        ({"swapped": 40}, "from 1.000 to 0.800"),
        ({"foreign": 40, "swapped": 40}, "from 1.000 to 0.600"),
        ({"foreign": 160}, "from 1.000 to 0.200"),
    ],
)
def test_answers_with_other_sites_classes_are_no_fall_unless_they_take_over(later, words):
    watch = ScoreWatch()
    for now in range(60):
        found = answers() if now < 20 else answers(**later)
        score = Score(found.accuracy, found.loss, found.samples)
        watch.record(score, None, now, [], now, found.narrow_accuracy)
    assert words in watch.warnings[FALL] if words else not watch.warnings


@pytest.mark.parametrize("factor", [1.0, 3.0])
def test_a_fall_and_guessing_name_the_key_only_while_the_momentum_acts(factor):
    watch = ScoreWatch()
    for now in range(60):
        score = Score(0.9 if now < 20 else 0.5, 1.0, 200)
        watch.record(score, 0.5, 1000, [], now, momentum=factor)
    assert len(watch.warnings) == 2
    for text in watch.warnings.values():
        assert ("up to 3 times" in text and "train.momentum = 0" in text) == (factor > 1)


def test_an_overloaded_member_is_named_in_place_of_the_momentum():
    watch = ScoreWatch()
    for now in range(60):
        score = Score(0.9 if now < 20 else 0.5, 1.0, 200)
        watch.record(score, 0.5, 1000, [], now, momentum=3.0, overloaded=["pi"])
    assert len(watch.warnings) == 2
    for text in watch.warnings.values():
        assert text.endswith("; 'pi' is overloaded")
        assert "momentum" not in text


@pytest.mark.parametrize(
    ("accuracy", "samples", "is_warned"),
    [(0.14, 3000, False), (0.09, 3000, True), (0.14, 50, True)],
)
def test_a_next_word_model_well_above_its_commonest_word_is_not_at_chance(
    accuracy, samples, is_warned
):
    watch = ScoreWatch()
    for now in range(60):
        watch.record(Score(accuracy, 4.5, samples), 0.07, 1000, [], now)
    assert bool(watch.warnings) == is_warned
