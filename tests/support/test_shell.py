"""Printed commands are quoted for the shell of the system that prints them."""

import shlex

import pytest

from p2pfl.support import shell


@pytest.mark.parametrize(
    ("word", "on_windows"),
    [
        (r"C:\Users\Zoë\a.csv", r"C:\Users\Zoë\a.csv"),
        ("blood pressure", '"blood pressure"'),
        ("", '""'),
        ("a=<5&b", '"a=<5&b"'),
        ("it's", '"it\'s"'),
        ('24" screen', '"24"" screen"'),
        ("my data\\", '"my data\\\\"'),
        ("price ($)", '"price ($)"'),
        ("$(date)", '"`$(date)"'),
    ],
)
def test_a_word_stays_one_argument(word, on_windows):
    assert shell.quote(word, "win32") == on_windows
    assert shlex.split(shell.quote(word, "darwin")) == [word]
