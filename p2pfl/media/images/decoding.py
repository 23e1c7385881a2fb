"""Decodes an image file as a viewer shows it: upright, in 8 bits, and on white if transparent.

The content decides the format, not the ending. The size is checked before anything is decoded.
"""

from __future__ import annotations

import io
import warnings
from contextlib import suppress
from functools import cache
from importlib import import_module

import numpy as np
from PIL import Image, ImageOps, UnidentifiedImageError

from p2pfl.media.extra import INSTALL
from p2pfl.media.images.content import PIXELS_MAX, BrokenImageError, check_pixels, is_dicom
from p2pfl.media.images.levels import stretched

_FORMATS = ("JPEG", "PNG", "TIFF", "BMP", "GIF", "WEBP", "AVIF", "HEIF", "PPM", "JPEG2000")
"""Not all that Pillow opens: for EPS it would start Ghostscript."""
_HEIF_BRANDS = (b"ftypheic", b"ftypheix", b"ftypmif1", b"ftypmsf1")


def decode_image(data: bytes, side: int) -> tuple[Image.Image, str]:
    """Return the image in RGB, and the PatientID of a DICOM file or "".

    Args:
        data: the file.
        side: pixels that are needed each way; a JPEG may be decoded at as little as twice that.

    Raises:
        BrokenImageError: it cannot be decoded, or is too large.
    """
    if not data:
        raise BrokenImageError("is empty")
    try:
        with warnings.catch_warnings(action="ignore"):
            return _dicom(data) if is_dicom(data) else (_picture(data, side), "")
    except BrokenImageError:
        raise
    except Image.DecompressionBombError:
        raise BrokenImageError(f"has more than {PIXELS_MAX // 10**6} megapixels") from None
    except UnidentifiedImageError:
        if data[4:12] in _HEIF_BRANDS and "HEIF" not in _formats():
            raise BrokenImageError("is HEIC, which needs: pip install pillow-heif") from None
        raise BrokenImageError("is no image of a known format") from None
    except Exception as error:  # decoders raise anything for a damaged file
        raise BrokenImageError("is cut off or damaged") from error


def _dicom(data: bytes) -> tuple[Image.Image, str]:
    try:
        from p2pfl.media.images.dicom import decode_dicom
    except ImportError:
        raise BrokenImageError(f"is DICOM, which needs: {INSTALL}") from None
    values, patient = decode_dicom(data)
    return Image.fromarray(values).convert("RGB"), patient


def _picture(data: bytes, side: int) -> Image.Image:
    image: Image.Image = Image.open(io.BytesIO(data), formats=_formats())
    check_pixels(*image.size)
    image.draft(None, (2 * side, 2 * side))
    image.load()
    with suppress(Exception):  # damaged EXIF data do not spoil the pixels
        ImageOps.exif_transpose(image, in_place=True)
    if image.mode[0] in "IF":
        image = Image.fromarray(stretched(np.asarray(image)))
    elif image.has_transparency_data:
        white = Image.new("RGBA", image.size, "white")
        image = Image.alpha_composite(white, image.convert("RGBA"))
    return image.convert("RGB")


@cache
def _formats() -> list[str]:
    with suppress(ImportError):  # its wheels are under the GPL, so no extra brings it
        import_module("pillow_heif").register_heif_opener()
    Image.init()
    return [name for name in _FORMATS if name in Image.OPEN]
