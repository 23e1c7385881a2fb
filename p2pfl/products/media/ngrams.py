"""Embeds texts by hashed n-grams, which needs neither a download nor torch.

Each word gives itself and its 3- to 5-grams of characters; scripts without spaces give single
characters and pairs. Each distinct n-gram adds 1 or -1 at a place chosen by its CRC-32 (Weinberger
et al., "Feature hashing for large scale multitask learning", 2009).

Every site must get the same numbers, so characters are classed by the ranges below and normalised
by Unicode 3.2, not by the tables of the Python at hand.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Sequence
from functools import lru_cache
from unicodedata import ucd_3_2_0

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.media.backbones.pin import Backbone, digest_of

HASHED = Backbone("text", "hashed", digest_of("text", {}), 2048)

CHARACTERS_MAX = 20_000

_SPACES = r"\x00-\x20\x7f-\xa0\u1680\u2000-\u200b\u2028\u2029\u3000\ufeff"
_SIGNS = (
    r"!-/:-@\[-^`{-~\xa1-\xbf\xd7\xf7\u060c\u061b\u061f\u0964\u0965\u2010-\u2bff\u3001-\u3004"
    r"\u3008-\u303f\U0001f000-\U0001faff"
)
"""Punctuation, symbols and emoji; each is a word."""
_UNSPACED = r"\u0e00-\u109f\u1780-\u17ff\u3005-\u3007\u3040-\ud7ff\U00020000-\U0003ffff"
"""Thai, Lao, Tibetan, Burmese, Khmer, Japanese, Chinese, and the syllables of Korean."""
_WORD = re.compile(f"([{_UNSPACED}]+)|([{_SIGNS}]|[^{_SPACES}{_SIGNS}{_UNSPACED}]+)")
_REMEMBERED_LENGTH = 24


def hashed_ngrams(texts: Sequence[str]) -> tuple[NDArray[np.float32], list[bool]]:
    """Embed n texts as (n, 2048) of unit length, and say of each whether it was cut."""
    vectors = np.zeros((len(texts), HASHED.width), np.float32)
    for vector, text in zip(vectors, texts, strict=True):
        codes = np.fromiter(_codes(text[:CHARACTERS_MAX]), np.int64)
        sums = np.bincount(codes % HASHED.width, 1 - 2 * (codes >> 31), HASHED.width)
        vector[:] = sums / max(np.sqrt(np.square(sums).sum()), 1)
    return vectors, [len(text) > CHARACTERS_MAX for text in texts]


def _codes(text: str) -> set[int]:
    codes: set[int] = set()
    for run, word in set(_WORD.findall(ucd_3_2_0.normalize("NFKC", text).casefold())):
        if run:
            codes.update(_hashes(run, (1, 2)))
        elif len(word) <= _REMEMBERED_LENGTH:
            codes.update(_word_codes(word))
        else:
            codes.update(_word_codes.__wrapped__(word))
    return codes


@lru_cache(maxsize=20_000)
def _word_codes(word: str) -> list[int]:
    padded = f" {word} "
    return _hashes(padded, (3, 4, 5, len(padded)))


def _hashes(text: str, sizes: Sequence[int]) -> list[int]:
    grams = (text[at : at + size] for size in sizes for at in range(len(text) - size + 1))
    return [zlib.crc32(gram.encode()) for gram in grams]
