"""The data of the board's real models: Python's own library, English text, and Fashion-MNIST.

Each data set is prepared once, and kept in `runs/board-data`. Delete that folder to start anew.
"""

from __future__ import annotations

import gzip
import re
import sysconfig
from collections import Counter
from collections.abc import Callable, Iterable
from functools import cache, wraps
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from _shared.commit import ROOT
from numpy.typing import NDArray

from p2pfl.support.atomic_write import atomic_write

type Arrays = dict[str, NDArray[Any]]
type Rows = tuple[NDArray[Any], NDArray[Any]]
"""Inputs and targets."""

VOCABULARY, CONTEXT, USERS = 1024, 32, 1500
_KEPT_IN = ROOT / "runs/board-data"
_FASHION = Path("/usr/share/datasets/fashion-mnist")
_FORTUNES = Path("/usr/share/games/fortunes")
_IMAGES, _HOME_SHARE = 12_000, 0.9
_ITEMS_OF_USER, _COMMON_TOKENS = 40, 48
_LEFT_OUT = {"test", "idle_test", "site-packages", "encodings"}


class Split(NamedTuple):
    """The training rows of each member, and test rows that stand for all of them."""

    members: list[Rows]
    test: Rows


def kept(prepare: Callable[[], Arrays]) -> Callable[[], Arrays]:
    """Run a preparation once, and read its arrays from a file from then on."""

    @cache
    @wraps(prepare)
    def read() -> Arrays:
        path = _KEPT_IN / f"{prepare.__name__.strip('_')}.npz"
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            prepared = prepare()
            with atomic_write(path) as file:
                np.savez_compressed(file, allow_pickle=False, **prepared)
        with np.load(path) as arrays:
            return dict(arrays)

    return read


def words_of(path: Path) -> list[str]:
    """Cut a file into words and signs."""
    return re.findall(r"[a-z]+|\d|\n|[^\s_]", path.read_text("latin-1").lower())


def tokens_of(words: list[str], vocabulary: Iterable[str]) -> NDArray[np.uint16]:
    """Number the words of the vocabulary from 1; any other is 0."""
    numbers = {word: number for number, word in enumerate(vocabulary, 1)}
    return np.array([numbers.get(word, 0) for word in words], np.uint16)


@kept
def _text() -> Arrays:
    """Cut every second file of the library into words and signs."""
    library = Path(sysconfig.get_path("stdlib"))
    files = [
        path
        for path in sorted(library.rglob("*.py"))
        if not _LEFT_OUT.intersection(path.relative_to(library).parts)
    ]
    words = [word for path in files[::2] for word in words_of(path)]
    vocabulary = [word for word, _ in Counter(words).most_common(VOCABULARY - 1)]
    return {"members": tokens_of(words, vocabulary), "vocabulary": np.array(vocabulary)}


def windows(tokens: NDArray[Any], context: int = CONTEXT) -> Rows:
    """Return stretches of so many tokens, and for each token the next one."""
    rows = tokens[: tokens.size - tokens.size % (context + 1)].reshape(-1, context + 1)
    return rows[:, :-1].astype(np.int64), rows[:, 1:].astype(np.int64)


def _in_order(rows: Rows, members: int, test_rows: int) -> Split:
    """Hold some rows out, and give each member one stretch of the others."""
    inputs, targets = rows
    held_out = np.random.default_rng(0).choice(len(targets), test_rows, replace=False)
    own = np.array_split(np.setdiff1d(np.arange(len(targets)), held_out), members)
    return Split([(inputs[at], targets[at]) for at in own], (inputs[held_out], targets[held_out]))


def text(members: int) -> Split:
    """Return windows of tokens with their next ones; each member reads other modules."""
    return _in_order(windows(_text()["members"]), members, 300)


def english() -> Rows:
    """Return windows of Debian's fortunes, in the library's vocabulary."""
    files = sorted(path for path in _FORTUNES.iterdir() if not path.suffix)
    words = [word for path in files for word in words_of(path)]
    return windows(tokens_of(words, _text()["vocabulary"].tolist()))


def choices(members: int) -> Split:
    """Return pairs of a user and an item; all pairs of a user are at one member.

    A user is a passage of the library, and its items are the names in it. Like purchases, those
    have a long tail and come in related groups.
    """
    tokens = _text()["members"]
    passages = np.array_split(tokens[tokens >= _COMMON_TOKENS], USERS)
    items = np.concatenate([passage[:_ITEMS_OF_USER] for passage in passages]).astype(np.int64)
    return _in_order((np.arange(USERS).repeat(_ITEMS_OF_USER), items), members, 4000)


@kept
def _fashion() -> Arrays:
    def read(name: str, header: int) -> NDArray[np.uint8]:
        return np.frombuffer(gzip.decompress((_FASHION / name).read_bytes()), np.uint8)[header:]

    images = read("train-images-idx3-ubyte.gz", 16).reshape(-1, 1, 28, 28)
    return {"images": images[:_IMAGES], "labels": read("train-labels-idx1-ubyte.gz", 8)[:_IMAGES]}


def images(members: int) -> Split:
    """Return images with their classes; nine tenths of a member's are of one to four classes."""
    pixels, labels = _fashion()["images"] / np.float32(255), _fashion()["labels"].astype(np.int64)
    rng = np.random.default_rng(0)
    is_at_home = rng.random(len(labels)) < _HOME_SHARE
    order = np.argsort(
        np.where(is_at_home, labels, rng.integers(10, size=len(labels))), stable=True
    )
    return _in_order((pixels[order], labels[order]), members, 2000)
