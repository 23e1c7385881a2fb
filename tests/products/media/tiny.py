"""Backbones that need no download: stand-ins without torch, and tiny random ones in a folder."""

from __future__ import annotations

import io
import json
import string

import numpy as np
import pytest

from p2pfl.products.media import Backbone, Embedder

WIDTH = 16


class StandIn:
    """Embeds by a fixed random projection, and counts its loads and what it embeds."""

    def __init__(self):
        self.loads = 0
        self.embedded = 0

    def embedder(self, kind="image", cache=None, digest="0" * 32):
        return Embedder(Backbone(kind, "stand-in", digest, WIDTH), self._load, side=8, cache=cache)

    def _load(self):
        self.loads += 1
        return self

    def images(self, images):
        return self._projected(np.stack(images).reshape(len(images), -1) - 127.5)

    def texts(self, texts):
        counts = [np.bincount(list(text.encode()), minlength=256) for text in texts]
        return self._projected(np.array(counts)), [len(text) > 100 for text in texts]

    def _projected(self, values):
        self.embedded += len(values)
        vectors = values @ np.random.default_rng(0).normal(size=(values.shape[1], WIDTH))
        return (vectors / np.linalg.norm(vectors, axis=1, keepdims=True)).astype(np.float32)


def saved(image, kind="PNG", **options):
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def noise_png(seed):
    pillow = pytest.importorskip("PIL.Image")
    return saved(
        pillow.fromarray(np.random.default_rng(seed).integers(256, size=(8, 8, 3), dtype=np.uint8))
    )


def tiny_image_model(folder, seed=0):
    transformers = pytest.importorskip("transformers")
    config = transformers.Dinov2Config(image_size=28, patch_size=14, **_SMALL)
    _save(transformers.Dinov2Model, config, folder, seed)
    settings = {
        "size": {"height": 28, "width": 28},
        "image_mean": [0.5] * 3,
        "image_std": [0.25] * 3,
    }
    (folder / "preprocessor_config.json").write_text(json.dumps(settings))
    return folder


def tiny_text_model(folder, seed=0):
    transformers = pytest.importorskip("transformers")
    tokenizers = pytest.importorskip("tokenizers")
    letters = string.ascii_lowercase + string.digits
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", *letters, *(f"##{one}" for one in letters)]
    config = transformers.BertConfig(vocab_size=len(words), intermediate_size=32, **_SMALL)
    _save(transformers.BertModel, config, folder, seed)
    vocabulary = {word: at for at, word in enumerate(words)}
    tokenizers.BertWordPieceTokenizer(vocabulary).save(str(folder / "tokenizer.json"))
    return folder


_SMALL = {"hidden_size": WIDTH, "num_hidden_layers": 1, "num_attention_heads": 2}


def _save(architecture, config, folder, seed):
    import torch

    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        architecture(config).save_pretrained(folder)
