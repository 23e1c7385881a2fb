import numpy as np
import pytest

from p2pfl.errors import SumError
from p2pfl.products.sums.rules.question import Noised, Question
from p2pfl.products.tables.sums.arguments import Regress, Stats, Train
from p2pfl.products.tables.sums.planner import check
from tests.products.tables.sums.hospitals import COST, ILL, answer, plans, sites, spec_of, tables

QUESTIONS = [
    Stats(),
    Regress(columns=("age", "pain")),
    Regress(columns=("age", "pain"), by_site=True),
    Train(steps=3),
    Train(steps=3, epsilon=3),
]


@pytest.mark.parametrize(
    ("program", "arguments", "sentence"),
    [
        ("median", {}, "there is no question 'median'"),
        ("regress", {}, "'columns' is missing"),
        ("regress", {"columns": []}, "columns"),
        ("regress", {"columns": "age"}, "columns"),
        ("regress", {"columns": ["age"], "where": "age > 90"}, "unknown key 'where'"),
        ("regress", {"columns": ["pluse"]}, "no column 'pluse'; did you mean 'pulse'?"),
        ("regress", {"columns": ["age"], "complete": ["zip"]}, "it has age, pulse, smoker, pain"),
        ("regress", {"columns": ["State"]}, "'State' is the spec's label"),
        ("stats", {"columns": ["age"] * 301}, "columns"),
        ("train", {"steps": 10**6}, "steps"),
        ("train", {"steps": 30, "epsilon": 1000}, "epsilon"),
        ("train", {"steps": 30, "epsilon": float("nan")}, "epsilon"),
        ("train", {"steps": 30, "epsilon": 1, "delta": 0.5}, "delta"),
    ],
)
def test_a_bad_question_gets_one_sentence(program, arguments, sentence):
    with pytest.raises(SumError) as refused:
        check(Question(program, arguments), spec_of())
    assert sentence in str(refused.value)
    assert "\n" not in str(refused.value)


def test_what_does_not_fit_in_a_sum_is_refused_with_the_limit():
    codes = [str(code) for code in range(250)]
    more = [{"kind": "category", "name": name, "levels": codes} for name in ("zip", "job")]
    with pytest.raises(SumError, match="498 terms, at most 300 fit"):
        check(Regress(columns=("zip", "job")).question(), spec_of(more=more))
    many = spec_of(ILL | {"classes": codes}, more)
    with pytest.raises(SumError, match="a sum holds 60,000"):
        check(Train(steps=1).question(), many)
    with pytest.raises(SumError, match="two classes, and 'state' has 250"):
        check(Regress(columns=("age",)).question(), many)


def test_the_words_say_what_is_asked_and_what_this_site_adds():
    question = Regress(columns=("AGE", "pain"), by_site=True, complete=("age", "pulse"))
    words = plans(question, sites(tables()))[0].words
    complete = sum(row["pulse"] != "" for row in tables()[0])
    assert words[0] == "odds ratios for state by age, pain, each site with its own intercept"
    assert words[1] == "Rows also need a value in pulse."
    assert words[-1] == f"This site adds {complete} of its 150 rows."


@pytest.mark.parametrize("question", QUESTIONS[:2] + QUESTIONS[3:], ids=repr)
def test_a_site_without_usable_rows_answers_like_any_other(question):
    rows = tables()
    rows[2] = [row | {"state": "cured"} for row in rows[2]]
    assert answer(question, sites(rows)).result.text


@pytest.mark.slow
@pytest.mark.parametrize("label", [ILL, COST], ids=["classes", "quantity"])
@pytest.mark.parametrize("question", QUESTIONS, ids=repr)
def test_a_false_total_gives_a_result_or_a_sentence(question, label):
    members = sites(tables(), spec_of(label))
    totals = answer(question, members).totals
    own = plans(question, members)[0]
    rng = np.random.default_rng(0)
    for first in range(len(totals)):
        for size in (0, 1, -1, 3e10):
            program = own.start()
            vector = next(program)
            try:
                for total in totals[:first]:
                    vector = program.send(total)
                for _ in range(30):
                    count = len(vector.vector if isinstance(vector, Noised) else vector)
                    vector = program.send(size * rng.random(count))
            except SumError, StopIteration:
                continue
            raise AssertionError("it does not end")
