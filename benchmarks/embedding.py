"""Time and memory of embedding images and texts, against a plain batched transformers loop.

    python benchmarks/embedding.py [speed] [restart] [memory] [--json]

`speed` and `restart` download the two default backbones. `memory` uses hashed n-grams and random
backbones of one layer, since the real ones would take an hour. The inputs are made up. Times are
CPU seconds on one thread; each case of `restart` and `memory` runs in a process of its own.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import string
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np
from _report import run_parts
from PIL import Image

from p2pfl.media import Embedder, Places, known, named, scan_folder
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


def apart(function: Callable[..., Any], *arguments: Any) -> Any:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(function, *arguments).result()


def start(kind: str, name: str | None, items: list[Any], cache: Path) -> dict[str, Any]:
    places = Places(cache=cache, quiet=True)
    seconds, found = timed(lambda: embed(named(kind, name, places), items))
    return {"embedded": found.fresh, "s": seconds, "torch loaded": "torch" in sys.modules}


def restart() -> list[dict[str, Any]]:
    rows = []
    for kind, count in ROUND_ITEMS.items():
        with tempfile.TemporaryDirectory() as folder:
            items = made_up(kind, count, Path(folder))
            for turn in ("first", "second"):
                figures = apart(start, kind, None, items, Path(folder))
                rows.append({"kind": kind, "items": count, "start": turn, **figures})
    return rows


def save_small_backbones(folder: Path) -> None:
    """They are as wide as the defaults, but take 32 pixels or 4 tokens, and have one layer."""
    import tokenizers
    import transformers

    transformers.utils.logging.disable_progress_bar()
    small = {"hidden_size": 384, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.Dinov2Config(image_size=32, patch_size=32, mlp_ratio=1, **small)
    transformers.Dinov2Model(config).save_pretrained(folder / "image")
    (folder / "image/preprocessor_config.json").write_text(json.dumps({"size": 32}))
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", *string.ascii_lowercase]
    config = transformers.BertConfig(
        vocab_size=len(words), intermediate_size=8, max_position_embeddings=6, **small
    )
    transformers.BertModel(config).save_pretrained(folder / "text")
    tokenizer = tokenizers.BertWordPieceTokenizer({word: at for at, word in enumerate(words)})
    tokenizer.save(str(folder / "text/tokenizer.json"))


def status_mb(field: str) -> float:
    return int(Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0]) * 1024 / 1e6


def growth(kind: str, name: str, count: int) -> dict[str, Any]:
    """What the peak of memory is above that of a process with its inputs and a used backbone."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        embedder = named(kind, name, Places(cache=folder / ".cache", quiet=True))
        embed(embedder, made_up(kind, 64, folder, seed=1))
        (folder / "class").mkdir()
        items = made_up(kind, count, folder / "class")
        before_mb = status_mb("VmRSS")
        if kind == "image":
            items = [file.path for file in scan_folder(folder / "class").files]
        seconds, found = timed(embed, embedder, items)
        figures = {
            "embeddings MB": found.vectors.nbytes / 1e6,
            "growth MB": status_mb("VmHWM") - before_mb,
            "s": seconds,
        }
        del found
        return figures | {"s again": timed(embed, embedder, items)[0]}


def memory() -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as folder:
        apart(save_small_backbones, Path(folder))
        cases = [
            ("text", "hashed", 100_000),
            ("text", f"{folder}/text", 100_000),
            ("image", f"{folder}/image", 10_000),
        ]
        return [
            {"backbone": name if name == "hashed" else f"small, {kind}", "items": items}
            | apart(growth, kind, name, items)
            for kind, name, count in cases
            for items in (count // 10, count)
        ]


if __name__ == "__main__":
    run_parts(__doc__, [speed, restart, memory], ["torch", "transformers", "pillow"])
