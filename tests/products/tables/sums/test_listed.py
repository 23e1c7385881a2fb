"""The questions of a study mean what their commands mean, or are refused before anybody joins."""

import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.tables.sums.arguments import Regress, Stats, Train
from p2pfl.products.tables.sums.listed import parse_listed
from tests.products.tables.sums.hospitals import spec_of


def test_a_line_is_its_command_without_the_state_directory():
    lines = ["stats --column age", "regress age --per age=10 pain --by-site", "train --steps 5"]
    stats, regress, train = parse_listed(lines, spec_of())
    assert stats.question == Stats(columns=("age",)).question()
    assert regress.question == Regress(columns=("age", "pain"), by_site=True).question()
    assert regress.title.startswith("odds ratios for state by age")
    assert regress.increases == {"age": 10}
    assert train.question == Train(steps=5).question()


def test_rows_of_names_a_place_in_the_list():
    _, smaller = parse_listed(["regress age pulse", "regress age --rows-of 1"], spec_of())
    assert smaller.question == Regress(columns=("age",), complete=("age", "pulse")).question()


def test_a_private_study_trains_with_its_epsilon():
    (train,) = parse_listed(["train"], spec_of(), 2.0)
    assert train.question == Train(steps=30, epsilon=2).question()


@pytest.mark.parametrize(
    ("lines", "epsilon", "sentence"),
    [
        ([""], None, "must begin with stats, regress or train"),
        (["regress"], None, "required"),
        (["regress agee"], None, "did you mean 'age'"),
        (["regress 'age"], None, "No closing quotation"),
        (["regress age --out x.html"], None, "unrecognized arguments"),
        (["regress age --per pain=2"], None, "no number among its columns"),
        (["regress pain --reference pain=dull"], None, "no level pain=dull"),
        (["stats", "regress age --rows-of 1"], None, "place of an earlier regress"),
        (["train --steps 0"], None, "steps"),
        (["stats"], 1.0, "answer only train"),
        (["train --epsilon 2"], 1.0, "more than the study's epsilon"),
        (["train", "train --steps 5"], 1.0, "more than the study's epsilon"),
        (["stats"] * 17, None, "at most 16"),
    ],
)
def test_a_question_that_cannot_be_answered_is_refused(lines, epsilon, sentence):
    with pytest.raises(ConfigError, match=sentence):
        parse_listed(lines, spec_of(), epsilon)
