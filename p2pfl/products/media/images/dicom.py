"""Decodes a DICOM file as a viewer shows it: rescaled, windowed, and MONOCHROME1 inverted.

Of several frames the middle one is taken. The order of the steps is that of DICOM PS3.4, N.2.
"""

from __future__ import annotations

import io
import zlib
from typing import Any

import numpy as np
import pydicom
from numpy.typing import NDArray
from pydicom.filereader import read_dataset, read_preamble
from pydicom.multival import MultiValue
from pydicom.pixels.decoders.base import get_decoder
from pydicom.pixels.processing import (
    apply_color_lut,
    apply_modality_lut,
    apply_voi,
    apply_windowing,
)
from pydicom.pixels.utils import pixel_array
from pydicom.uid import (
    HTJ2K,
    DeflatedExplicitVRLittleEndian,
    ExplicitVRLittleEndian,
    HTJ2KLossless,
    HTJ2KLosslessRPCL,
    ImplicitVRLittleEndian,
    JPEGExtended12Bit,
)

from p2pfl.products.media.images.content import (
    FILE_BYTES_MAX,
    NO_IMAGE,
    BrokenImageError,
    check_pixels,
)
from p2pfl.products.media.images.levels import stretched, used_bits, windowed
from p2pfl.support.quiet_log import quiet_log
from p2pfl.support.text import printable
from p2pfl.support.units import size_text

_PIXEL_DATA = ("PixelData", "FloatPixelData", "DoubleFloatPixelData")


def decode_dicom(data: bytes, *, is_as_0_4: bool = False) -> tuple[NDArray[np.uint8], str]:
    """Return (height, width) or (height, width, 3) values, and the PatientID or "".

    Raises:
        BrokenImageError: it has no image, too large a one, or needs another decoder.
        Exception: whatever pydicom raises for a damaged file.
    """
    # pydicom logs each departure from the standard, with the patient's values
    with quiet_log("pydicom"):
        _check_inflated_size(data)
        dataset = pydicom.dcmread(io.BytesIO(data), force=True)
        if not any(keyword in dataset for keyword in _PIXEL_DATA):
            raise BrokenImageError(NO_IMAGE if _is_no_image(dataset) else "is cut off or damaged")
        check_pixels(dataset.Columns, dataset.Rows)
        patient = printable(str(dataset.get("PatientID") or "")).strip()
        values = _middle_frame(dataset)
        if is_as_0_4:
            for keyword in ("VOILUTFunction", "PresentationLUTShape"):
                dataset.pop(keyword, None)
        else:
            _apply_functional_groups(dataset)
            if values.ndim == 3 and dataset.BitsStored == 16:
                dataset.BitsStored = used_bits(int(values.max()))
        return _shown(values, dataset), patient


def _is_no_image(dataset: pydicom.Dataset) -> bool:
    """Whether a file without pixels is meant to have none, as a report is."""
    kind = dataset.get("SOPClassUID")
    if kind is None or kind.name == kind:  # a maker's own
        return kind is not None and "Rows" not in dataset
    return "Image" not in kind.name


def _apply_functional_groups(dataset: pydicom.Dataset) -> None:
    """Move the rescaling and the window of an enhanced file to where a classic one has them."""
    shared = dataset.get("SharedFunctionalGroupsSequence") or []
    frames = dataset.get("PerFrameFunctionalGroupsSequence") or []
    middle = _middle(dataset)
    for group in (*shared[:1], *frames[middle : middle + 1]):
        for keyword in ("PixelValueTransformationSequence", "FrameVOILUTSequence"):
            for item in (group.get(keyword) or [])[:1]:
                dataset.update(item)


def _middle(dataset: pydicom.Dataset) -> int:
    return int(dataset.get("NumberOfFrames") or 1) // 2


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
        is_high_throughput = syntax in (HTJ2K, HTJ2KLossless, HTJ2KLosslessRPCL)
        packages = "pylibjpeg pylibjpeg-openjpeg" if is_high_throughput else "python-gdcm"
        raise BrokenImageError(f"is compressed in a way that needs: pip install {packages}")
    try:
        return pixel_array(dataset, index=_middle(dataset))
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
    is_inverse = dataset.get("PresentationLUTShape") == "INVERSE"
    return ~grey if is_inverse or dataset.PhotometricInterpretation == "MONOCHROME1" else grey


def _grey(values: NDArray[Any], dataset: pydicom.Dataset) -> NDArray[np.uint8]:
    centre = _first(dataset.get("WindowCenter"))
    width = _first(dataset.get("WindowWidth"))
    if centre is not None and width is not None and width > 0:
        if dataset.get("VOILUTFunction") == "SIGMOID":
            grey = _sigmoid(values, centre, width)
        else:  # pydicom's linear window differs by up to a level, which would change embeddings
            grey = windowed(values, centre - width / 2, centre + width / 2)
        if grey.min() < grey.max():  # else the window is left over from other values
            return grey
    if dataset.get("VOILUTSequence"):
        return stretched(apply_voi(np.rint(values).astype(np.int32), dataset))
    is_8_bits = values.dtype == np.uint8 and dataset.BitsStored == 8
    return values if is_8_bits else stretched(values)


def _sigmoid(values: NDArray[Any], centre: float, width: float) -> NDArray[np.uint8]:
    window = pydicom.Dataset()
    window.PhotometricInterpretation, window.VOILUTFunction = "MONOCHROME2", "SIGMOID"
    window.WindowCenter, window.WindowWidth = centre, width
    window.BitsStored, window.PixelRepresentation = 8, 0  # these give the range of the result
    return windowed(apply_windowing(values, window), 0, 255)


def _first(value: Any) -> float | None:
    if isinstance(value, MultiValue):
        value = value[0]
    return None if value in (None, "") else float(value)
