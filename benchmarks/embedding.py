"""CPU time of embedding images and texts, against a plain batched transformers loop.

    python benchmarks/embedding.py [--json]

It downloads the two default backbones. The inputs are made up, and times are CPU seconds on one
thread.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np
from _report import run_parts
from PIL import Image

from p2pfl.media import Embedder, Places, known, named
from p2pfl.media.samples import sample_tickets

ROUNDS = 4
ROUND_ITEMS = {"image": 16, "text": 128}
PLAIN_BATCH = {"image": 16, "text": 32}
WORDS = sample_tickets()["north.csv"].decode().split()


def made_up(kind: str, count: int, folder: Path, seed: int = 0) -> list[Any]:
    """JPEG files of 320 x 240 pixels, or texts of 5 to 40 words."""
    rng = np.random.default_rng(seed)
    if kind == "text":
        places = (rng.integers(len(WORDS), size=size) for size in rng.integers(5, 41, count))
        return [" ".join(WORDS[at] for at in some) for some in places]
    paths = [folder / f"{seed}-{number}.jpg" for number in range(count)]
    for path in paths:
        coarse = Image.fromarray(rng.integers(256, size=(12, 16, 3), dtype=np.uint8))
        coarse.resize((320, 240), Image.Resampling.NEAREST).save(path)
    return paths


def embed(embedder: Embedder, items: list[Any]) -> Any:
    return embedder.images(items) if embedder.backbone.kind == "image" else embedder.texts(items)


def plain_loop(kind: str) -> Callable[[list[Any]], np.ndarray]:
    """As one would write it by hand; texts are sorted by length, as sentence-transformers does."""
    import torch
    import transformers

    name = known(kind).name
    model = transformers.AutoModel.from_pretrained(name).eval()
    tokenizer = transformers.AutoTokenizer.from_pretrained(name) if kind == "text" else None

    def images(paths: list[Path]) -> torch.Tensor:
        pixels = np.stack([Image.open(path).convert("RGB").resize((224, 224)) for path in paths])
        values = np.float32((pixels / 255 - (0.485, 0.456, 0.406)) / (0.229, 0.224, 0.225))
        return model(torch.tensor(values).permute(0, 3, 1, 2)).pooler_output

    def texts(texts: list[str]) -> torch.Tensor:
        tokens = tokenizer(texts, padding=True, truncation=True, return_tensors="pt")
        return (model(**tokens).last_hidden_state * tokens["attention_mask"][:, :, None]).sum(1)

    def run(items: list[Any]) -> np.ndarray:
        order = np.argsort([len(str(item)) for item in items])
        forward = images if kind == "image" else texts
        batches = np.split(order, len(items) // PLAIN_BATCH[kind])
        with torch.inference_mode():
            vectors = torch.cat([forward([items[at] for at in batch]) for batch in batches])
        return torch.nn.functional.normalize(vectors).numpy()[np.argsort(order)]

    return run


def timed(function: Callable[..., Any], *arguments: Any) -> tuple[float, Any]:
    began = time.process_time()
    result = function(*arguments)
    return time.process_time() - began, result


def speed() -> list[dict[str, Any]]:
    """Both take turns on the same inputs, with loaded models; ours also writes its cache."""
    rows = []
    for kind, count in ROUND_ITEMS.items():
        with tempfile.TemporaryDirectory() as folder:
            embedder = named(kind, None, Places(cache=Path(folder), quiet=True))
            embedder.load()
            plain = plain_loop(kind)
            ours_s = plain_s = difference = 0.0
            for seed in range(ROUNDS):
                items = made_up(kind, count, Path(folder), seed)
                seconds, found = timed(embed, embedder, items)
                ours_s += seconds
                seconds, expected = timed(plain, items)
                plain_s += seconds
                difference = max(difference, float(np.abs(found.vectors - expected).max()))
        rows.append(
            {
                "backbone": embedder.backbone.name,
                "items": count * ROUNDS,
                "ms each": 1000 * ours_s / (count * ROUNDS),
                "plain loop": 1000 * plain_s / (count * ROUNDS),
                "ratio": ours_s / plain_s,
                "largest difference": difference,
            }
        )
    return rows


if __name__ == "__main__":
    run_parts(__doc__, [speed], ["torch", "transformers", "pillow"])
