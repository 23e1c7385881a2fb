from __future__ import annotations

import os
import sys

import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.media import file_beside, folder_stamp, has_media, scan_folder, unused_notices

posix = pytest.mark.skipif(
    sys.platform != "linux", reason="needs links, pipes and any byte in names"
)


def tree(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(b"x")
    return root


def places(root):
    return {file.name: (file.split, file.label, file.group) for file in scan_folder(root).files}


def test_class_and_group_come_from_the_folders_and_litter_is_skipped(tmp_path):
    litter = [".DS_Store", "cat/._1.png", ".cache/x/1.png", "__MACOSX/cat/1.png", "cat/Thumbs.db"]
    tree(tmp_path, "cat/1.JPG", "cat/tom/june/2.png", "logo.png", "cat/notes.txt", *litter)
    assert places(tmp_path) == {
        "cat/1.JPG": (None, "cat", None),
        "cat/tom/june/2.png": (None, "cat", "tom"),
        "logo.png": (None, None, None),
    }
    other, loose = unused_notices(scan_folder(tmp_path))
    assert other.endswith(": cat/notes.txt")
    assert loose.endswith(": logo.png")


def test_top_folders_are_splits(tmp_path):
    tree(tmp_path, "Train/cat/1.png", "val/cat/p/2.png", "test/3.png", "spare/cat/4.png")
    assert places(tmp_path) == {
        "Train/cat/1.png": ("train", "cat", None),
        "val/cat/p/2.png": ("held_out", "cat", "p"),
        "test/3.png": ("held_out", None, None),
        "spare/cat/4.png": (None, None, None),
    }


@pytest.mark.parametrize(
    ("train", "other", "expected"),
    [
        ("training_set", "test_set/cat", ("held_out", "cat")),
        ("TrainData", "ValData/cat", ("held_out", "cat")),
        ("seg_train/seg_train", "seg_test/seg_test/cat", ("held_out", "cat")),
        ("train", "new", (None, None)),
    ],
)
def test_splits_are_known_as_data_sets_name_them(tmp_path, train, other, expected):
    found = places(tree(tmp_path, f"{train}/cat/1.png", f"{train}/dog/2.png", f"{other}/3.png"))
    assert found[f"{train}/dog/2.png"] == ("train", "dog", None)
    assert found[f"{other}/3.png"][:2] == expected


@pytest.mark.parametrize(
    "names",
    [
        ("train/trip/1.png", "bus/2.png"),
        ("valid/1.png",),
        ("valid/a/1.png", "valid/b/2.png", "invalid/3.png"),
        ("valid/a/1.png", "invalid/a/2.png"),
        ("training_shoes/a/1.png", "test_tubes/a/2.png"),
    ],
)
def test_a_class_may_be_named_like_a_split(tmp_path, names):
    found = places(tree(tmp_path, *names))
    assert [found[name][:2] for name in names] == [(None, name.split("/")[0]) for name in names]


def test_dicom_files_need_no_ending(tmp_path):
    tree(tmp_path, "ct/README")
    assert not has_media(tmp_path)
    for name in ("ct/IM0001", "DICOMDIR"):
        (tmp_path / name).write_bytes(bytes(128) + b"DICM")
    assert list(places(tmp_path)) == ["ct/IM0001"]
    assert has_media(tmp_path)


@posix
def test_links_are_followed_once_and_never_upwards(tmp_path):
    root = tree(tmp_path, "scans/cat/1.png", "disk/dog/2.png", "private/3.png") / "scans"
    (root / "dog").symlink_to(tmp_path / "disk/dog")
    (root / "alias").symlink_to(root / "cat")
    (root / "cat/loop").symlink_to(root)
    (root / "cat/up").symlink_to(tmp_path)
    (root / "cat/self").symlink_to(root / "cat/self")
    os.mkfifo(root / "cat/pipe")
    assert list(places(root)) == ["cat/1.png", "dog/2.png"]


@posix
def test_odd_names_are_printable_and_equal_across_systems(tmp_path):
    latin = [os.fsdecode(name) for name in (b"gr\xfcn/1.png", b"gr\xf6n/1.png")]
    tree(tmp_path, "gru\u0308n/a\n\x1b[31m.png", *latin)
    files = scan_folder(tmp_path).files
    assert {file.label for file in files} == {"grün", "gr\\xfcn", "gr\\xf6n"}
    assert all(file.name.isprintable() and file.path.exists() for file in files)


def test_a_class_that_cannot_be_read_is_an_error(tmp_path, monkeypatch):
    def scandir(path, real=os.scandir):
        if path.name in ("dog", "lost+found"):
            raise PermissionError(13, "Permission denied")
        return real(path)

    tree(tmp_path, "cat/1.png", "lost+found/1.png")
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scandir)
        assert list(places(tmp_path)) == ["cat/1.png"]
        with pytest.raises(ConfigError, match=r"cannot read the folder .*dog: Permission denied"):
            scan_folder(tree(tmp_path, "dog/2.png"))


def test_the_stamp_follows_the_images_and_nothing_else(tmp_path):
    stamps = [folder_stamp(tree(tmp_path, "a/1.png"))]
    assert folder_stamp(tree(tmp_path, "a/log.txt")) == stamps[0]
    stamps.append(folder_stamp(tree(tmp_path, "a/2.png")))
    (tmp_path / "a/2.png").write_bytes(b"longer")
    stamps.append(folder_stamp(tmp_path))
    (tmp_path / "a").rename(tmp_path / "b")
    assert len({*stamps, folder_stamp(tmp_path)}) == 4


def test_a_cell_names_a_file_within_the_tables_folder(tmp_path):
    for cell in ("img/1.png", " img\\1.png", "x/../img/1.png", str(tmp_path / "img/1.png")):
        assert file_beside(tmp_path, cell) == tmp_path / "img/1.png"
    for cell in ("../1.png", "..\\1.png", str(tmp_path) + "-other/1.png"):
        with pytest.raises(ConfigError, match="is outside the table's folder"):
            file_beside(tmp_path, cell)
