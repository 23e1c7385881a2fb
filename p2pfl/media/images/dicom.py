"""Decodes a DICOM file as a viewer shows it: rescaled, windowed, and MONOCHROME1 inverted.

Of several frames the middle one is taken. The order of the steps is that of DICOM PS3.4, N.2.
"""

from __future__ import annotations

import io
import logging
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import pydicom
from numpy.typing import NDArray
from pydicom.filereader import read_dataset, read_preamble
from pydicom.multival import MultiValue
from pydicom.pixels.decoders.base import get_decoder
from pydicom.pixels.processing import apply_color_lut, apply_modality_lut, apply_voi
from pydicom.pixels.utils import pixel_array
from pydicom.uid import (
    DeflatedExplicitVRLittleEndian,
    ExplicitVRLittleEndian,
    ImplicitVRLittleEndian,
    JPEGExtended12Bit,
)

from p2pfl.media.images.content import FILE_BYTES_MAX, BrokenImageError, check_pixels
from p2pfl.media.images.levels import stretched, windowed
from p2pfl.support.text import printable
from p2pfl.support.units import size_text

_PIXEL_DATA = ("PixelData", "FloatPixelData", "DoubleFloatPixelData")


def decode_dicom(data: bytes) -> tuple[NDArray[np.uint8], str]:
    """Return (height, width) or (height, width, 3) values, and the PatientID or "".

    Raises:
        BrokenImageError: it has no image, too large a one, or needs another decoder.
        Exception: whatever pydicom raises for a damaged file.
    """
    with _without_log():
        _check_inflated_size(data)
        dataset = pydicom.dcmread(io.BytesIO(data), force=True)
        if not any(keyword in dataset for keyword in _PIXEL_DATA):
            raise BrokenImageError("is a DICOM file without an image")
        check_pixels(dataset.Columns, dataset.Rows)
        patient = printable(str(dataset.get("PatientID") or "")).strip()
        return _shown(_middle_frame(dataset), dataset), patient


def _check_inflated_size(data: bytes) -> None:
    """Refuse a deflated file that is too large; pydicom inflates it whole, without a bound."""
    file = io.BytesIO(data)
    read_preamble(file, force=True)
    meta = read_dataset(file, False, True, stop_when=lambda tag, *_: tag.group != 2)
    if meta.get("TransferSyntaxUID") != DeflatedExplicitVRLittleEndian:
        return
    inflater = zlib.decompressobj(-zlib.MAX_WBITS)
    size = 0
    while not inflater.eof and (block := file.read(2**12)):
        size += len(inflater.decompress(block))
        if size > FILE_BYTES_MAX:
            raise BrokenImageError(f"unpacks to more than {size_text(FILE_BYTES_MAX)}")


def _middle_frame(dataset: pydicom.FileDataset) -> NDArray[Any]:
    if "TransferSyntaxUID" not in dataset.file_meta:
        is_implicit = dataset.original_encoding[0]
        assumed = ImplicitVRLittleEndian if is_implicit else ExplicitVRLittleEndian
        dataset.file_meta.TransferSyntaxUID = assumed
    syntax = dataset.file_meta.TransferSyntaxUID
    try:
        is_decodable = get_decoder(syntax).is_available
    except NotImplementedError:
        raise BrokenImageError(f"is stored as {syntax.name:.80}, which cannot be read") from None
    if not is_decodable:
        raise BrokenImageError("is compressed in a way that needs: pip install python-gdcm")
    try:
        return pixel_array(dataset, index=int(dataset.get("NumberOfFrames") or 1) // 2)
    except RuntimeError:
        if syntax == JPEGExtended12Bit and dataset.BitsStored > 8:
            raise BrokenImageError("is a JPEG of 12 bits; export it uncompressed") from None
        raise


def _shown(values: NDArray[Any], dataset: pydicom.Dataset) -> NDArray[np.uint8]:
    if dataset.PhotometricInterpretation == "PALETTE COLOR":
        colours = apply_color_lut(values, dataset)[..., :3]
        return windowed(colours, 0, 65535 if colours.max() > 255 else 255)
    if values.ndim == 3:
        return windowed(values, 0, 2**dataset.BitsStored - 1)
    grey = _grey(apply_modality_lut(values, dataset), dataset)
    return ~grey if dataset.PhotometricInterpretation == "MONOCHROME1" else grey


def _grey(values: NDArray[Any], dataset: pydicom.Dataset) -> NDArray[np.uint8]:
    centre = _first(dataset.get("WindowCenter"))
    width = _first(dataset.get("WindowWidth"))
    if centre is not None and width is not None and width > 0:
        grey = windowed(values, centre - width / 2, centre + width / 2)
        if grey.min() < grey.max():  # else the window is left over from other values
            return grey
    if dataset.get("VOILUTSequence"):
        return stretched(apply_voi(np.rint(values).astype(np.int32), dataset))
    is_8_bits = values.dtype == np.uint8 and dataset.BitsStored == 8
    return values if is_8_bits else stretched(values)


def _first(value: Any) -> float | None:
    if isinstance(value, MultiValue):
        value = value[0]
    return None if value in (None, "") else float(value)


@contextmanager
def _without_log() -> Iterator[None]:
    """Silence pydicom, which logs each departure from the standard, with the patient's values."""
    logger = logging.getLogger("pydicom")
    level = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(level)
