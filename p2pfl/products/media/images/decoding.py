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
from PIL import Image, ImageOps, TiffImagePlugin, UnidentifiedImageError

from p2pfl.products.media.extra import INSTALL
from p2pfl.products.media.images.content import PIXELS_MAX, BrokenImageError, check_pixels, is_dicom
from p2pfl.products.media.images.deep_colour import with_lower_bits
from p2pfl.products.media.images.levels import stretched

_FORMATS = ("JPEG", "PNG", "TIFF", "BMP", "GIF", "WEBP", "AVIF", "HEIF", "PPM", "JPEG2000")
"""Not all that Pillow opens: for EPS it would start Ghostscript."""
_HEIF_BRANDS = (b"ftypheic", b"ftypheix", b"ftypmif1", b"ftypmsf1")
_LIGHT = 224
"""What is no darker than this anywhere can hardly be seen on white."""
_PHOTOMETRIC = 262
"""The tag of a TIFF file that is 0 if its least value is white."""


def decode_image(data: bytes, side: int, *, is_as_0_4: bool = False) -> tuple[Image.Image, str]:
    """Return the image in RGB, and the PatientID of a DICOM file or "".

    Args:
        data: the file.
        side: pixels that are needed each way; a JPEG may be decoded at as little as twice that.
        is_as_0_4: keep the faults of that release, for a model that has learnt from them.

    Raises:
        BrokenImageError: it cannot be decoded, or is too large.
    """
    if not data:
        raise BrokenImageError("is empty")
    try:
        with warnings.catch_warnings(action="ignore"):
            if is_dicom(data):
                return _dicom(data, is_as_0_4)
            return _picture(data, side, is_as_0_4), ""
    except BrokenImageError:
        raise
    except Image.DecompressionBombError:
        raise BrokenImageError(f"has more than {PIXELS_MAX // 10**6} megapixels") from None
    except UnidentifiedImageError:
        if data[4:12] in _HEIF_BRANDS and "HEIF" not in _formats():
            raise BrokenImageError("is HEIC, which needs: pip install pillow-heif") from None
        if _is_tiff_with_directory(data):
            raise BrokenImageError(
                "is a TIFF whose bands or numbers cannot be shown; export it as grey or RGB"
            ) from None
        raise BrokenImageError("is no image of a known format") from None
    except MemoryError:
        raise BrokenImageError("needs more memory than there is; scale it down") from None
    except Exception as error:  # decoders raise anything for a damaged file
        raise BrokenImageError("is cut off or damaged") from error


def _dicom(data: bytes, is_as_0_4: bool) -> tuple[Image.Image, str]:
    try:
        from p2pfl.products.media.images.dicom import decode_dicom
    except ImportError:
        raise BrokenImageError(f"is DICOM, which needs: {INSTALL}") from None
    values, patient = decode_dicom(data, is_as_0_4=is_as_0_4)
    return Image.fromarray(values).convert("RGB"), patient


def _picture(data: bytes, side: int, is_as_0_4: bool) -> Image.Image:
    def opened() -> Image.Image:
        return Image.open(io.BytesIO(data), formats=_formats())

    image = opened()
    check_pixels(*image.size)
    image.draft(None, (2 * side, 2 * side))
    image.load()
    is_negative = getattr(image, "tag_v2", {}).get(_PHOTOMETRIC) == 0 and not is_as_0_4
    if not is_as_0_4:
        image = with_lower_bits(image, data, opened) or image
    with suppress(Exception):  # damaged EXIF data do not spoil the pixels
        ImageOps.exif_transpose(image, in_place=True)
    if image.mode[0] in "IF":
        grey = stretched(np.asarray(image))
        image = Image.fromarray(~grey if is_negative else grey)  # Pillow inverts only 8 bits
    elif image.has_transparency_data:
        image = image.convert("RGBA")
        shown = _laid_on("white", image)
        is_blank = np.asarray(shown.convert("L")).min() >= _LIGHT and _has_shape(image)
        image = _laid_on("black", image) if is_blank and not is_as_0_4 else shown
    return image.convert("RGB")


def _laid_on(colour: str, image: Image.Image) -> Image.Image:
    return Image.alpha_composite(Image.new("RGBA", image.size, colour), image)


def _has_shape(image: Image.Image) -> bool:
    return len(set(image.getchannel("A").getextrema())) > 1


def _is_tiff_with_directory(data: bytes) -> bool:
    """Whether a TIFF file has its list of tags, which one that is cut off mostly lacks."""
    with suppress(Exception), warnings.catch_warnings(action="ignore"):
        tags = TiffImagePlugin.ImageFileDirectory_v2(data[:16] if data[2] == 43 else data[:8])
        file = io.BytesIO(data)
        file.seek(tags.next)
        tags.load(file)
        return _PHOTOMETRIC in tags
    return False


@cache
def _formats() -> list[str]:
    with suppress(ImportError):  # its wheels are under the GPL, so no extra brings it
        import_module("pillow_heif").register_heif_opener()
    Image.init()
    return [name for name in _FORMATS if name in Image.OPEN]
