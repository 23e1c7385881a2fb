"""Reads colour of which a file's 16 bits hold only 8 to 14, as the cameras of microscopes write.

Pillow keeps the upper byte of each value, so such an image would be nearly black.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from p2pfl.products.media.images.levels import used_bits

_FULL = 64
"""An upper byte above this shows that more than 14 bits are used."""
_OTHER_ORDER = {"B": "L", "L": "B", "N": "B" if np.little_endian else "L"}


def with_lower_bits(
    image: Image.Image, data: bytes, reopen: Callable[[], Any]
) -> Image.Image | None:
    """The image in 8 bits, or None if its upper bytes are that already.

    Args:
        image: as Pillow has loaded it.
        data: its file.
        reopen: opens that again, without loading it.
    """
    if image.mode not in ("RGB", "RGBA") or image.format not in ("PNG", "TIFF", "PPM", "JPEG2000"):
        return None
    extremes: Any = image.getextrema()
    if max(high for _, high in extremes[:3]) > _FULL:
        return None
    bands = _whole_values(image, reopen(), data)
    if not bands:
        return None
    bits = used_bits(max(int(band.max()) for band in bands[:3]))
    shifts = [8 if int(band.max()) >> bits else bits - 8 for band in bands]  # opacity may be full
    shown = [(band >> shift).astype(np.uint8) for band, shift in zip(bands, shifts, strict=True)]
    found = Image.merge(image.mode, [*map(Image.fromarray, shown)])
    found.info = {key: value for key, value in image.info.items() if key != "transparency"}
    return found


def _whole_values(image: Image.Image, unloaded: Any, data: bytes) -> list[NDArray[np.uint16]]:
    """For each band its (height, width) values; none if the file has only 8 bits."""
    codec, _, offset, arguments = unloaded.tile[0]
    if image.format == "PPM":
        if codec != "ppm" or arguments[-1] != 2**16 - 1:
            return []
        values = np.frombuffer(data, ">u2", 3 * image.height * image.width, offset)
        return [values[at::3].reshape(image.height, image.width) for at in range(3)]
    if image.format == "JPEG2000":  # its decoder cannot be asked for the lower bytes
        depth = data[data.index(b"\xff\x4f\xff\x51") + 42] % 128 + 1
        return [_as_upper(band) for band in image.split()] if depth == 16 else []
    mode = arguments if isinstance(arguments, str) else arguments[0]
    if ";16" not in mode:
        return []
    # told the other byte order, the decoder keeps the other byte
    is_grey = mode == "LA;16B"
    other = "RGBA" if is_grey else mode[:-1] + _OTHER_ORDER[mode[-1]]
    unloaded.tile = [_with_mode(tile, other) for tile in unloaded.tile]
    lower = (1, 1, 1, 3) if is_grey else range(len(image.getbands()))
    return [
        _as_upper(image.getchannel(at)) | np.asarray(unloaded.getchannel(other_at))
        for at, other_at in enumerate(lower)
    ]


def _as_upper(band: Image.Image) -> NDArray[np.uint16]:
    return np.asarray(band, np.uint16) << np.uint16(8)


def _with_mode(tile: Any, mode: str) -> Any:
    arguments = mode if isinstance(tile[3], str) else (mode, *tile[3][1:])
    return tile._replace(args=arguments) if hasattr(tile, "_replace") else (*tile[:3], arguments)
