from __future__ import annotations

import zlib

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.products.media import HASHED, named


def embed(*texts):
    return named("text", "hashed").texts(texts)


@pytest.mark.parametrize(
    ("text", "grams"),
    [
        (
            "Card!",
            [" ca", "car", "ard", "rd ", " car", "card", "ard ", " card", "card ", " card ", " ! "],
        ),
        ("联邦学。AI", ["联", "邦", "学", "联邦", "邦学", " 。 ", " ai", "ai ", " ai "]),
        ("कि", [" कि", "कि ", " कि "]),
    ],
)
def test_the_numbers_are_those_of_the_recipe_which_stored_models_rely_on(text, grams):
    expected = np.zeros(2048)
    for code in (zlib.crc32(gram.encode()) for gram in grams):
        expected[code % 2048] += -1 if code >= 2**31 else 1
    np.testing.assert_allclose(embed(text).vectors[0], expected / np.linalg.norm(expected), 1e-6)


def test_the_pin_and_the_digests_of_contents_never_change():
    assert HASHED.digest == "78b716ce28d013bb4510c508ea1f716a"
    assert embed("card").digests[0] == 11066445389617417660


def test_case_width_and_composition_do_not_matter():
    first, second = embed("GRÜSSE ＡＢＣ", "gru\u0308ße\tabc").vectors
    assert (first == second).all()


@given(st.text(st.characters(codec=None)))
def test_any_text_gives_unit_length_or_nothing(text):
    assert round(float(np.linalg.norm(embed(text).vectors[0])), 5) in (0, 1)


def test_an_endless_text_is_cut_and_counted():
    found = embed("a " * 10_000 + "zebra", "a")
    assert found.cut == 1
    assert (found.vectors[0] == found.vectors[1]).all()
