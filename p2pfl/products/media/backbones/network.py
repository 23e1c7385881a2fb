"""Runs a backbone with transformers, in float32, on an accelerator if there is one.

An image's embedding is its class token, or else the mean of the last layer; a text's is the mean of
its tokens. Transformers is shown only the pinned files, without the settings that would make it
fetch or run anything else.
"""

from __future__ import annotations

import json
import logging
import shutil
import tempfile
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from numpy.typing import NDArray

from p2pfl.errors import ConfigError, P2pflError
from p2pfl.learning.quiet_transformers import quiet_transformers
from p2pfl.products.media.backbones.catalog import known_by_digest
from p2pfl.products.media.backbones.files import (
    CONFIG,
    PREPROCESSOR,
    PROCESSOR,
    TOKENIZER,
    ModelFiles,
)

log = logging.getLogger(__name__)

TOKENS_MAX = 256

_CHARACTERS_MAX = 20 * TOKENS_MAX
"""Of a text that is tokenized; the rest would be cut anyway."""
_PROBE_TEXT = "The Probe costs 12.50 €, Grüße aus Zürich; 联邦学习"
_PROBE_TOLERANCE = 0.005
"""Relative error; engines in float32 differ by 0.0003, and a copy in int8 by 0.19."""
_DEVICE_ERRORS = RuntimeError, TypeError
"""Only CUDA has a class for a lack of memory, and MPS refuses float64 with a `TypeError`."""
_PROBES = 3
_NOISE_MAX = 1e-4
"""Between two embeddings of one input; the order of a sum may change them by about 1e-6."""
_REDIRECTING = {"auto_map", "transformers_weights", "quantization_config", "custom_pipelines"}
"""Settings that name other code or other files, as do those that end in `_implementation`."""


class Network:
    """A loaded backbone.

    Attributes:
        width: numbers in an embedding.

    Raises:
        ConfigError: a file has not its hash, or the model cannot be loaded or run.
    """

    def __init__(self, files: ModelFiles, name: str) -> None:
        files.check()
        self._kind = files.kind
        self._device = torch.device("cpu")
        with _loading(name), _staged(files) as folder:
            self._model = _load_model(folder, files.kind, name)
            if files.kind == "image":
                self._pixels = files.pixels()
                self._processor = _load_processor(folder) if files.needs_processor else None
                parameters = " ".join(dict(self._model.named_parameters()))
                self._has_class_token = "cls_token" in parameters or "class_embedding" in parameters
            else:
                self._tokenizer = _load_tokenizer(folder, self._model.config)
            probe, *again = (self._probe() for _ in range(_PROBES))
        if not np.isfinite(probe).all():
            raise ConfigError(f"{name} gives numbers that are not finite; give another model")
        if any(np.linalg.norm(other - probe) > _NOISE_MAX for other in again):
            raise ConfigError(
                f"{name} gives one input another embedding each time, as a masked autoencoder "
                "does; give a backbone that draws no random numbers"
            )
        known = known_by_digest(files.digest)
        if known and not _is_close(probe[: len(known.probe)], known.probe):
            raise ConfigError(
                f"{name} gives other embeddings than at other sites, with torch "
                f"{torch.__version__} and transformers {transformers.__version__}; upgrade both"
            )
        self.width = len(probe)
        if accelerator := _accelerator():
            self._accelerate(accelerator, probe)

    def images(self, images: Sequence[NDArray[np.uint8]]) -> NDArray[np.float32]:
        """Embed n images of (side, side, 3) as (n, width)."""
        hidden = self._last_layer({"pixel_values": self._pixel_values(images)})
        if hidden.ndim == 4:
            return _unit(hidden.mean((2, 3)))
        return _unit(hidden[:, 0] if self._has_class_token else hidden.mean(1))

    def texts(self, texts: Sequence[str]) -> tuple[NDArray[np.float32], list[bool]]:
        """Embed n texts as (n, width), and say of each whether it was cut."""
        encodings = [self._tokenizer.encode(text[:_CHARACTERS_MAX]) for text in texts]
        tokens = torch.tensor([encoding.ids for encoding in _padded(encodings, self._model.config)])
        mask = torch.tensor([encoding.attention_mask for encoding in encodings])
        hidden = self._last_layer({"input_ids": tokens, "attention_mask": mask})
        is_cut = [
            bool(encoding.overflowing) or len(text) > _CHARACTERS_MAX
            for encoding, text in zip(encodings, texts, strict=True)
        ]
        return _unit((hidden * mask[:, :, None]).sum(1)), is_cut

    def _pixel_values(self, images: Sequence[NDArray[np.uint8]]) -> torch.Tensor:
        """(n, 3, side, side); the images are squeezed already, so that no edge is cropped."""
        if self._processor is not None:
            prepared = self._processor(
                list(images), input_data_format="channels_last", return_tensors="pt"
            )
            return torch.as_tensor(prepared["pixel_values"]).float()
        values = torch.from_numpy(np.stack(images)).float() / 255
        values = (values - torch.tensor(self._pixels.mean)) / torch.tensor(self._pixels.deviation)
        return values.permute(0, 3, 1, 2)

    def _last_layer(self, inputs: Mapping[str, torch.Tensor]) -> torch.Tensor:
        try:
            with torch.inference_mode():
                outputs = self._model(**{key: one.to(self._device) for key, one in inputs.items()})
                hidden: torch.Tensor = outputs.last_hidden_state.cpu()
        except _DEVICE_ERRORS as error:
            if self._device.type == "cpu":
                raise
            self._fall_back(f"fails ({_first_line(error)})")
            return self._last_layer(inputs)
        return hidden

    def _probe(self) -> NDArray[np.float32]:
        """(width,) the embedding of a fixed input."""
        if self._kind == "text":
            return np.asarray(self.texts([_PROBE_TEXT])[0][0])
        rows, columns, colours = np.indices((self._pixels.side, self._pixels.side, 3))
        pattern = (rows * (colours + 1) + columns * columns // 64) % 256
        return np.asarray(self.images([pattern.astype(np.uint8)])[0])

    def _accelerate(self, device: torch.device, expected: NDArray[np.float32]) -> None:
        self._device = device
        try:
            self._model.to(device)
            if not _is_close(self._probe(), expected):
                self._fall_back("gives other numbers than the CPU")
        except _DEVICE_ERRORS as error:
            self._fall_back(f"fails ({_first_line(error)})")

    def _fall_back(self, reason: str) -> None:
        log.warning("the accelerator %s %s; embedding on the CPU", self._device, reason)
        self._device = torch.device("cpu")
        self._model.to(self._device)


def _accelerator() -> torch.device | None:
    return torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None


def _load_model(folder: Path, kind: str, name: str) -> Any:
    model, report = _model_class(folder).from_pretrained(
        folder,
        local_files_only=True,
        trust_remote_code=False,
        use_safetensors=True,
        output_loading_info=True,
    )
    # transformers fills these with random numbers, other ones at each site; no pooler is used
    if missing := sorted(key for key in report["missing_keys"] if "pooler" not in key):
        raise ConfigError(f"{name} lacks weights, such as {missing[0]}; give a complete model")
    tower = getattr(model, "vision_model" if kind == "image" else "text_model", None)
    if tower is None:
        tower = model.get_encoder() if getattr(model.config, "is_encoder_decoder", False) else model
    return tower.float().eval()


def _model_class(folder: Path) -> Any:
    """`AutoModel` would add a decoder to an encoder that was saved alone, such as sentence-t5."""
    names = json.loads((folder / CONFIG).read_text(encoding="utf-8")).get("architectures") or [""]
    is_encoder = names[0].endswith("T5EncoderModel")
    return getattr(transformers, names[0]) if is_encoder else transformers.AutoModel


def _load_processor(folder: Path) -> Any:
    return transformers.AutoImageProcessor.from_pretrained(  # nosec B615
        folder,
        local_files_only=True,
        trust_remote_code=False,
        do_resize=False,
        do_center_crop=False,
    )


def _load_tokenizer(folder: Path, config: Any) -> Any:
    if (folder / TOKENIZER).exists():
        # as it is stored: the classes of transformers rebuild it, each release in its own way
        loaded = transformers.PreTrainedTokenizerFast(tokenizer_file=str(folder / TOKENIZER))
    else:
        loaded = transformers.AutoTokenizer.from_pretrained(  # nosec B615
            folder, local_files_only=True, trust_remote_code=False
        )
    tokenizer = loaded.backend_tokenizer
    tokenizer.no_padding()
    positions = getattr(config, "max_position_embeddings", None) or 2 * TOKENS_MAX
    tokenizer.enable_truncation(min(TOKENS_MAX, positions - 2))  # RoBERTa counts from 2
    return tokenizer


def _padded(encodings: Sequence[Any], config: Any) -> Sequence[Any]:
    length = max(1, *map(len, encodings))
    for encoding in encodings:
        encoding.pad(length, pad_id=getattr(config, "pad_token_id", None) or 0)
    return encodings


@contextmanager
def _staged(files: ModelFiles) -> Iterator[Path]:
    """A folder with the pinned files and nothing else."""
    with tempfile.TemporaryDirectory(prefix="p2pfl-", ignore_cleanup_errors=True) as temporary:
        folder = Path(temporary)
        for name in files.hashes:
            if name in (CONFIG, "tokenizer_config.json"):
                settings = _without_redirections(files.json(name))
                (folder / name).write_text(json.dumps(settings), encoding="utf-8")
                continue
            if name in (PREPROCESSOR, PROCESSOR):
                settings = _without_redirections(files.pixel_settings())
                (folder / PREPROCESSOR).write_text(json.dumps(settings), encoding="utf-8")
                continue
            _link(folder / name, (files.folder / name).resolve())
        yield folder


def _link(path: Path, target: Path) -> None:
    """Windows allows symbolic links only to some users, and hard ones only within a drive."""
    for link in (path.symlink_to, path.hardlink_to):
        with suppress(OSError):
            link(target)
            return
    shutil.copyfile(target, path)


def _without_redirections(settings: dict[str, Any]) -> dict[str, Any]:
    return {
        key: _without_redirections(value) if isinstance(value, dict) else value
        for key, value in settings.items()
        if key not in _REDIRECTING and "_implementation" not in key and not key.endswith("_file")
    }


@contextmanager
def _loading(name: str) -> Iterator[None]:
    """Keep transformers quiet, and turn what it raises into one sentence."""
    try:
        with warnings.catch_warnings(action="ignore"), quiet_transformers():
            yield
    except P2pflError:
        raise
    except Exception as error:  # foreign code on foreign files may raise anything
        raise ConfigError(
            f"transformers cannot run {name} ({_first_line(error)}); give an encoder that it "
            "supports without remote code"
        ) from error


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0][:200] or type(error).__name__


def _unit(vectors: torch.Tensor) -> NDArray[np.float32]:
    return torch.nn.functional.normalize(vectors, dim=1).numpy()


def _is_close(found: NDArray[np.float32], expected: NDArray[np.float32] | Sequence[float]) -> bool:
    error = np.linalg.norm(found - np.asarray(expected))
    return bool(error <= _PROBE_TOLERANCE * np.linalg.norm(expected))
