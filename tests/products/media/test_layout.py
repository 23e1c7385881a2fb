"""Which level of folders is taken for the classes and which for the patients, and what is asked."""

from __future__ import annotations

import re

import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.media.layout import Hints, read_layout

SURNAMES = [
    *("Meier", "Okafor", "Tanaka", "Silva", "Novak", "Haddad"),
    *("Larsen", "Rossi", "Kim", "Dubois", "Singh", "Walsh"),
]


def files(pattern, each=12, patients=12):
    """The files of some patients, each of whom has one finding."""
    return [
        pattern.format(
            n=n,
            name=SURNAMES[n % 12],
            given=SURNAMES[-n % 12][::-1].title(),
            finding=["benign", "malignant"][n % 2],
            subtype=["ductal", "lobular", "mucinous", "tubular"][n % 4],
            split=["train", "test"][n // 9],
            at=at,
            side=["left", "right"][at % 2],
            zoom=[40, 100, 200][at % 3],
            year=2000 + at,
        ).split("/")
        for n in range(patients)
        for at in range(each)
    ]


def read(paths, **hints):
    return read_layout(paths, Hints(**hints))


@pytest.mark.parametrize(
    ("pattern", "levels"),
    [
        ("{finding}/{name}/{at}.png", "class/patient"),
        ("{finding}/{n}/{side}/{at}.png", "class/patient"),
        ("{finding}/{subtype}/patient-{n}/{at}.png", "class/other/patient"),
        ("{finding}/SOB/{subtype}/{name}/{zoom}X/{at}.png", "class/other/other/patient"),
        ("{split}/{finding}/{subtype}/Case {n}/{at}.png", "split/class/other/patient"),
        ("{finding}/{split}/{name}/{at}.png", "class/split/patient"),
        ("{finding}/{year}/{name}/{at}.png", "class/other/patient"),
        ("{finding}/person{n}_{at}.png", "class"),
    ],
)
def test_a_patient_is_one_group_at_any_depth(pattern, levels):
    layout, places = read(files(pattern))
    assert (layout.levels, layout.doubt) == (levels, "")
    assert {place.label for place in places} == {"benign", "malignant"}
    groups = [{place.group for place in places[at : at + 12]} for at in range(0, 144, 12)]
    assert [len(group) for group in groups] == [1] * 12
    assert len(set.union(*groups)) == 12


def test_patients_that_are_guessed_by_their_number_get_a_warning_and_stay_for_the_run():
    paths = files("{finding}/{subtype}/{name}/{at}.png")
    assert "--layout class/other/patient or --layout class/patient" in read(paths)[0].caution
    assert read(paths, earlier="class/patient")[1][0].group == "ductal"
    assert read(paths, takes_first_folder=True)[1][0].group == "ductal"


@pytest.mark.parametrize(
    ("pattern", "option"),
    [
        ("{name}/{finding}/{at}.png", "patient/class"),
        ("1025{n}/{finding}/{at}.png", "patient/class"),
        ("{split}/{name}/{finding}/{at}.png", "split/patient/class"),
        ("{name}/2024-01-1{at}/{finding}/{at}.png", "patient/other/class"),
        ("export/{finding}/{n}-{at}.png", "other/class"),
        ("chest/{split}/{finding}/{n}-{at}.png", "other/split/class"),
        ("{side}/{finding}/patient-{n}/{at}.png", "other/class"),
        ("hospital {n}/{finding}/{at}.png", "other/class"),
    ],
)
def test_classes_at_a_deeper_level_are_offered_and_never_guessed(pattern, option):
    paths = files(pattern)
    doubt = read(paths)[0].doubt
    assert f"--layout {option} if the classes are 'benign', 'malignant'" in doubt
    for offered in re.findall(r"--layout (\S+)", doubt):
        assert not read(paths, given=offered)[0].doubt
    for hints in ({"given": option}, {"is_class": {"benign", "malignant"}.__contains__}):
        layout, places = read(paths, **hints)
        assert not layout.doubt
        assert {place.label for place in places} == {"benign", "malignant"}


@pytest.mark.parametrize(
    "paths",
    [
        files("{given} {name}/{at}.png"),
        files("{name}^{given}/{at}.png"),
        files("{name}_1954/{at}.png"),
        files("P{n}/{at}.png"),
        files("{n}/{at}.png"),
        files("{name}/{at}.png", each=4),
        files("{name}/{at}.png"),
        files("{split}/{name}/{n}-{at}.png"),
        [[name.upper(), file] for name, file in files("{name}/{at}.png", patients=5)],
        [[name.lower(), file] for name, file in files("{name}/{at}.png", each=4)],
        files("{finding}/{n}-{at}.png") + files("O'Neill/{at}.png"),
        files("{finding}/{n}-{at}.png") + files("Jane Doe/{at}.png"),
        files("{name}/study{at}/1.png"),
        files("{split}/{name}, {given}/{at}.png"),
        files("{split}/{n}-{at}.png"),
        files("{split}_images/{n}-{at}.png"),
        files("images/{at}.png") + files("masks/{at}.png"),
        files("train/{finding}/{at}.png") + files("spare/a/{at}.png"),
        [*files("{finding}/{n}-{at}.png"), ["Anna Meier", "1.png"]],
        files("{finding}/{n}-{at}.png") + files("patient 7/{at}.png"),
    ],
    ids=lambda paths: "/".join(paths[-1]),
)
def test_top_folders_that_may_be_no_classes_are_in_doubt(paths):
    assert read(paths)[0].doubt


@pytest.mark.parametrize(
    "classes",
    [
        "0 1 2 3 4 5 6 7 8 9",
        "grade_1 grade_2 grade_3",
        "NORMAL PNEUMONIA COVID-19",
        "MildDemented NonDemented VeryMildDemented",
        "cardboard glass metal paper plastic trash",
        "Tomato_healthy Tomato_leaf_mold",
        "benign",
        "Cat Dog",
        "A B C D E F",
        "COVID normal pneumonia",
    ],
)
def test_usual_classes_are_taken_without_a_question(classes):
    layout, _ = read([[name, f"{at}.png"] for name in classes.split() for at in range(20)])
    assert (layout.levels, layout.doubt) == ("class", "")


def test_a_given_layout_sends_no_patient_who_lies_at_another_depth():
    paths = files("{name}/{finding}/{at}.png") + files("new/Doe^Jane/benign/{at}.png")
    assert "'Doe^Jane' would be sent" in read(paths, given="patient/class")[0].doubt


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ("patient", "class once"),
        ("class/class", "class once"),
        ("ward/class", "one word for each level"),
        ("patient/class", "give --layout split/patient/class"),
        ("other/split/class", "none is named like train"),
    ],
)
def test_a_layout_that_cannot_be_meant_is_refused(given, words):
    with pytest.raises(ConfigError, match=words):
        read(files("{split}/{name}/{finding}/{at}.png"), given=given)


def test_classes_that_are_written_like_surnames_need_the_option_or_a_spec():
    flowers = ["Daisy", "Iris", "Lily", "Rose", "Tulip"]
    paths = [[name, f"{at}.png"] for name in flowers for at in range(20)]
    assert "--layout class if the classes are 'Daisy'" in read(paths)[0].doubt
    assert not read(paths, given="class")[0].doubt
    assert read(paths, is_class=flowers.__contains__)[0].is_known
