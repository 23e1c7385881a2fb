from __future__ import annotations

import os
import sqlite3
import sys
from contextlib import closing

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.media import near_copies, sift
from p2pfl.products.media.cache import FILE_NAME
from p2pfl.products.media.progress import Progress
from tests.products.media.tiny import StandIn, noise_png

TEXTS = [f"ticket {number} " + "z" * (number % 150) for number in range(300)]


@pytest.fixture
def model():
    return StandIn()


@pytest.fixture
def files(tmp_path):
    paths = [tmp_path / f"{seed}.png" for seed in range(20)]
    for seed, path in enumerate(paths):
        path.write_bytes(noise_png(seed))
        os.utime(path, (1e9, 1e9))
    return paths


def test_texts_come_back_in_their_order_and_equal_ones_are_embedded_once(model):
    found = model.embedder("text").texts([None, " \n", "a\ud800", *TEXTS, f" {TEXTS[7]} "])
    assert (found.fresh, model.embedded) == (301, 301)
    np.testing.assert_allclose(
        found.vectors[3:-1], model.texts([one.strip() for one in TEXTS])[0], atol=1e-6
    )
    assert found.present.tolist() == [False, False] + [True] * 302
    assert not found.vectors[:2].any()
    assert found.digests[-1] == found.digests[10] != found.digests[11]
    assert found.cut == sum(len(text) > 100 for text in TEXTS)


def test_a_second_start_loads_no_backbone_and_reads_no_file(files, tmp_path, monkeypatch):
    first = StandIn().embedder(cache=tmp_path / "cache").images(files)
    monkeypatch.setattr("p2pfl.products.media.embedder.read_image_file", None)
    model = StandIn()
    second = model.embedder(cache=tmp_path / "cache").images(files)
    assert (first.fresh, second.fresh, model.loads) == (20, 0, 0)
    assert (first.vectors == second.vectors).all()
    assert (first.digests == second.digests).all()


def test_only_new_contents_are_embedded_whatever_their_names(model, files, tmp_path):
    embedder = model.embedder(cache=tmp_path / "cache")
    before = embedder.images(files)
    files[0] = files[0].rename(tmp_path / "renamed.png")
    files[1].write_bytes(noise_png(100))
    after = embedder.images([*files, noise_png(2), noise_png(101), None])
    assert after.fresh == 2
    assert (after.vectors[[0, 20]] == before.vectors[[0, 2]]).all()
    assert (after.vectors[1] != before.vectors[1]).any()


def test_backbones_do_not_share_embeddings(model, tmp_path):
    model.embedder("text", tmp_path).texts(TEXTS)
    assert model.embedder("text", tmp_path, digest="1" * 32).texts(TEXTS).fresh == 300


def test_bad_files_are_named_at_every_start_without_loading_the_backbone(files, tmp_path):
    files[0].write_bytes(b"")
    files[1].write_bytes(b"")
    files[2].unlink()
    files[3] = tmp_path
    files[4] = tmp_path / "nul\0.png"
    for loads in (1, 0):
        model = StandIn()
        found = model.embedder(cache=tmp_path / "cache").images(files)
        reasons = ["is empty", "is empty", "does not exist", "is no file", "does not exist"]
        assert found.broken == dict(enumerate(reasons))
        assert (found.present.sum(), model.loads) == (15, loads)


def test_a_huge_file_is_not_read(model, files, monkeypatch):
    monkeypatch.setattr("p2pfl.products.media.images.content.FILE_BYTES_MAX", 100)
    assert model.embedder().images(files[:1]).broken[0].endswith("at most 100 B")


def before_each_batch(model, action):
    embed = model.images
    model.images = lambda images: (action(), embed(images))[1]


def test_a_file_that_changes_meanwhile_is_not_cached_as_the_old_one(model, files):
    before_each_batch(model, lambda: files[19].write_bytes(noise_png(99)))
    assert model.embedder().images(files).broken == {19: "was changed while it was read"}


def test_what_was_done_before_ctrl_c_is_kept(model, files, tmp_path):
    def press():
        if model.embedded:
            raise KeyboardInterrupt

    before_each_batch(model, press)
    with pytest.raises(KeyboardInterrupt):
        model.embedder(cache=tmp_path / "cache").images(files)
    assert StandIn().embedder(cache=tmp_path / "cache").images(files).fresh == 12


def test_a_kill_loses_one_slow_batch_at_most(model, files, tmp_path, monkeypatch):
    """What another process finds in the middle of the work is what a kill would leave."""
    saved = []

    def look():
        with closing(sqlite3.connect(tmp_path / FILE_NAME)) as db:
            saved.extend(db.execute("SELECT count(*) FROM embeddings").fetchone())

    monkeypatch.setattr("p2pfl.products.media.cache.monotonic", lambda: model.embedded)
    before_each_batch(model, look)
    model.embedder(cache=tmp_path).images(files)
    assert saved == [0, 8, 16]


@pytest.mark.skipif(sys.platform == "win32", reason="needs mode bits")
def test_only_the_owner_can_read_the_cache(model, tmp_path):
    model.embedder("text", tmp_path / "state/cache").texts(TEXTS)
    modes = [path.stat().st_mode & 0o777 for path in sorted(tmp_path.rglob("*"))]
    assert modes == [0o700, 0o700, 0o600]


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: b"no database" * 100,
        lambda data: data[: len(data) // 2],
        lambda data: data[:16384] + b"\xff" * (len(data) - 16384),
        lambda data: data.replace(b"checksum", b"chXcksum"),
    ],
)
def test_a_damaged_cache_costs_only_time(model, tmp_path, damage):
    expected = model.embedder("text", tmp_path).texts(TEXTS).vectors
    (tmp_path / FILE_NAME).write_bytes(damage((tmp_path / FILE_NAME).read_bytes()))
    assert (model.embedder("text", tmp_path).texts(TEXTS).vectors == expected).all()
    assert model.embedder("text", tmp_path).texts(TEXTS).fresh == 0


def test_a_changed_embedding_in_the_cache_is_noticed(model, tmp_path):
    model.embedder("text", tmp_path).texts(TEXTS)
    with closing(sqlite3.connect(tmp_path / FILE_NAME)) as db, db:
        db.execute("UPDATE embeddings SET vector = zeroblob(64) WHERE rowid = 5")
    assert model.embedder("text", tmp_path).texts(TEXTS).fresh == 1


def test_a_cache_that_cannot_be_written_is_one_warning(model, files, caplog):
    assert model.embedder("text", files[0]).texts(TEXTS).present.all()
    (warning,) = caplog.messages
    assert warning.startswith("cannot use the cache")


def test_sifting_keeps_one_of_equal_files_and_none_with_two_labels(model):
    contents = [*map(noise_png, [0, 0, 1, 1, 1, 2]), b"", None, None]
    sifted = sift("abcdefghi", "xxxxyxxxx", model.embedder().images(contents))
    assert np.flatnonzero(sifted.keep).tolist() == [0, 5, 7, 8]
    assert (sifted.broken, sifted.duplicates) == ({"g": "is empty"}, 4)
    assert sifted.notices == (
        "left out 1 broken file: g is empty",
        "left out 1 duplicate: b = a",
        "left out 1 image with two labels: c = e",
    )


def test_more_than_a_tenth_of_broken_files_is_refused(model):
    embedded = model.embedder().images([*map(noise_png, range(8)), b"", b"?"])
    with pytest.raises(ConfigError, match=r"2 of 10 images cannot be used.*i is empty"):
        sift("abcdefghij", [0] * 10, embedded)


def test_near_copies_are_noticed_unless_they_are_in_one_group():
    vectors = np.eye(2, dtype=np.float32)[[0, 0, 1, 1]]
    (notice,) = near_copies("abcd", np.array([7, 7, 0, 0], np.uint64), vectors)
    assert "found 1 pair of nearly equal images, such as c and d" in notice


def test_images_that_are_all_alike_are_no_near_copies():
    vectors = np.float32(np.eye(9)[0] * 0.995 + np.eye(9)[1:] * 0.1)
    assert not list(near_copies("abcdefgh", np.zeros(8, np.uint64), vectors))


def shown_progress(capsys, **options):
    now = 0
    with Progress("embedding", 100, clock=lambda: now, **options) as progress:
        for now in range(1, 101):  # noqa: B007
            progress.advance()
    return capsys.readouterr().err


def test_a_log_gets_a_line_of_progress_every_half_minute(capsys):
    assert shown_progress(capsys).splitlines() == [
        "embedding: 2 of 100, 98 s left",
        "embedding: 32 of 100, 68 s left",
        "embedding: 62 of 100, 38 s left",
        "embedding: 92 of 100, 8 s left",
        "embedding: 100 of 100 in 0:01:40",
    ]
    assert shown_progress(capsys, quiet=True) == ""


def test_a_terminal_gets_one_line_of_progress(capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    shown = shown_progress(capsys)
    assert (shown.count("\n"), shown.count("\r")) == (1, 99)
