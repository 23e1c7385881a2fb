"""A word names exactly one member, or is refused."""

import pytest

from p2pfl.core.membership.naming import find_member
from p2pfl.errors import ConfigError

NAMES = {"ab12cd34" * 4: "zoë", "0" * 32: "twin", "1" * 32: "twin", "2" * 32: "00000000"}


@pytest.mark.parametrize("word", ["zoë", "zoe\u0308", "ab12cd34", "AB12 CD34-ab", "ab12cd34" * 4])
def test_a_name_or_the_beginning_of_an_id_will_do(word):
    assert find_member(word, NAMES) == "ab12cd34" * 4


@pytest.mark.parametrize(
    ("word", "message"),
    [
        ("twin", r"fits twin \(00000000\), twin \(11111111\); give the id"),
        ("00000000", r"fits 00000000 \(22222222\), twin"),
        ("ab12", "knows no member 'ab12', only 00000000"),
        ("", "knows no member ''"),
    ],
)
def test_a_word_that_fits_none_or_several_is_refused(word, message):
    with pytest.raises(ConfigError, match=message):
        find_member(word, NAMES)
