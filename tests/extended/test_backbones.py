"""Pretrained backbones from the Hugging Face Hub; about 1 GB is downloaded."""

import numpy as np
import pytest

from p2pfl.learning.datasets import digits
from p2pfl.products.media import Places, known, named, pinned
from p2pfl.products.media.samples import sample_images
from tests.cli.commands import output

pytest.importorskip("transformers", reason="needs the extra: pip install '.[media]'")


def nearest(vectors):
    return (vectors @ vectors.T - 2 * np.eye(len(vectors))).argmax(axis=1).tolist()


@pytest.mark.parametrize("name", [None, "microsoft/resnet-50"])
def test_images_of_one_digit_are_nearest(name):
    files = sample_images(*digits().train)
    zeros, fours = (
        [data for path, data in files.items() if f"/{digit}/" in path] for digit in "04"
    )
    found = named("image", name).images([*zeros[:3], *fours[:3]])
    assert [row // 3 for row in nearest(found.vectors)] == [0, 0, 0, 1, 1, 1]


def test_translations_are_nearest():
    texts = ["I lost my card", "我的卡丢了", "The parcel is late", "Das Paket kommt zu spät"]
    assert nearest(named("text").texts(texts).vectors) == [1, 0, 3, 2]


@pytest.mark.parametrize("name", ["all-MiniLM-L6-v2", "google-t5/t5-small"])
def test_paraphrases_are_nearest(name):
    texts = ["I lost my card", "My card is gone", "The parcel is late", "The package is delayed"]
    assert nearest(named("text", name).texts(texts).vectors) == [1, 0, 3, 2]


def test_a_copy_for_a_site_without_internet_is_the_pinned_backbone(tmp_path):
    output("backbones", "--out", tmp_path, "--image-model", "dinov2-small")
    pinned(known("image"), None, Places(backbones=tmp_path)).load()
    assert named("image", str(tmp_path / "facebook--dinov2-small")).backbone == known("image")
