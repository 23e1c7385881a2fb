"""Each file is made from one picture, and must decode to what a viewer shows of it."""

from __future__ import annotations

import io
import struct
import zlib
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

from p2pfl.products.media import is_image
from p2pfl.products.media.images.content import BrokenImageError
from tests.products.media.tiny import StandIn, saved

Image = pytest.importorskip("PIL.Image")
pydicom = pytest.importorskip("pydicom")

from p2pfl.products.media.images.decoding import decode_image  # noqa: E402

ROWS, COLUMNS = np.indices((48, 64))
GREY = np.clip(COLUMNS * 4 + ROWS * 2 - 40, 0, 255).astype(np.uint8)
COLOUR = np.stack([GREY, ROWS * 5, 255 - COLUMNS * 3], axis=-1).astype(np.uint8)
DEEP = GREY.astype(np.uint16) * 16
PHOTO = Image.fromarray(COLOUR)


def error(data, expected):
    found = np.asarray(decode_image(data, 64)[0], float)
    return np.abs(found - (expected if expected.ndim == 3 else expected[..., None])).mean()


def dicom(values, interpretation="MONOCHROME2", syntax=None, **tags):
    dataset = pydicom.Dataset()
    dataset.SOPClassUID = pydicom.uid.SecondaryCaptureImageStorage
    dataset.SOPInstanceUID = "1.2.3"
    bits = 8 if values.itemsize == 1 else 12
    dataset.set_pixel_data(values, interpretation, tags.get("BitsStored", bits))
    dataset.update(tags)
    if syntax == pydicom.uid.RLELossless:
        dataset.compress(syntax)
    elif syntax:
        dataset.file_meta.TransferSyntaxUID = syntax
    file = io.BytesIO()
    dataset.save_as(file, enforce_file_format=True)
    return file.getvalue()


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "TIFF", "BMP", "GIF", "WEBP", "JPEG2000"])
def test_usual_formats_are_read_and_known_by_their_content(kind):
    data = saved(PHOTO, kind)
    assert error(data, COLOUR) < 5
    assert is_image(data[:132])


def test_texts_are_not_taken_for_images():
    assert not any(map(is_image, [b"BMI,age\n21,30\n", b"P5,P6\n1,2\n", b'{"a": 1}', b""]))


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "TIFF", "WEBP"])
def test_a_photograph_is_turned_upright(kind):
    exif = Image.Exif()
    exif[274] = 6
    assert error(saved(PHOTO.rotate(90, expand=True), kind, exif=exif), COLOUR) < 3


def test_damaged_exif_data_do_not_spoil_a_photograph():
    assert error(saved(PHOTO, "PNG", exif=b"Exif\0\0no tiff header"), COLOUR) == 0


def test_cmyk_becomes_rgb():
    assert error(saved(PHOTO.convert("CMYK"), "JPEG", quality=95), COLOUR) < 2


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        (DEEP, "PNG"),
        (DEEP * 16, "TIFF"),
        (DEEP.astype(">u2"), "TIFF"),
        (DEEP.astype(np.int32) - 1000, "TIFF"),
        (DEEP / np.float32(4096), "TIFF"),
        (np.where(GREY == 0, np.nan, DEEP - np.float32(16)), "TIFF"),
    ],
)
def test_deep_grey_is_stretched_to_8_bits(values, kind):
    assert error(saved(Image.fromarray(values), kind), GREY) < 1


def test_a_few_spots_on_an_even_ground_survive_stretching():
    values = np.full((100, 100), 500, np.uint16)
    values[3, 3] = 900
    assert error(saved(Image.fromarray(values)), (values > 500) * 255) == 0


@pytest.mark.parametrize("mode", ["RGBA", "LA", "P"])
def test_what_is_transparent_is_white(mode):
    values = np.dstack([GREY, GREY, GREY, np.where(ROWS < 20, 0, 255).astype(np.uint8)])
    values[:20] = 0
    data = saved(Image.fromarray(values).convert(mode))
    assert error(data, np.where(ROWS < 20, 255, GREY)) < 3


@pytest.mark.parametrize(
    "syntax", [None, pydicom.uid.RLELossless, pydicom.uid.DeflatedExplicitVRLittleEndian]
)
def test_dicom_is_read_with_its_patient(syntax):
    data = dicom(DEEP, syntax=syntax, PatientID="P 17 ")
    assert error(data, GREY) < 1
    assert decode_image(data, 64)[1] == "P 17"


def test_dicom_without_a_preamble_is_read():
    dataset = pydicom.dcmread(io.BytesIO(dicom(DEEP)))
    file = io.BytesIO()
    pydicom.Dataset(dataset).save_as(file, implicit_vr=True, little_endian=True)
    assert b"DICM" not in file.getvalue()
    assert error(file.getvalue(), GREY) < 1


def test_monochrome1_is_inverted():
    assert error(dicom(4095 - DEEP, "MONOCHROME1"), GREY) < 1


def test_the_first_window_is_applied_after_rescaling_and_is_not_stretched():
    tags = {"RescaleSlope": 2, "RescaleIntercept": -1024}
    data = dicom(DEEP, WindowCenter=[7136, 0], WindowWidth=[16320, 10], **tags)
    assert error(data, GREY / 2) < 1


def test_a_window_that_shows_nothing_is_ignored():
    assert error(dicom(DEEP, WindowCenter=-9000, WindowWidth=10), GREY) < 1


def test_of_several_frames_the_middle_one_is_taken():
    assert error(dicom(np.stack([COLOUR * 0, COLOUR, COLOUR * 0]), "RGB"), COLOUR) == 0


@pytest.mark.parametrize(
    ("name", "reason"),
    [("JPGExtended", "is a JPEG of 12 bits"), ("MR_small_jpeg_ls_lossless", "install python-gdcm")],
)
def test_a_compression_that_pillow_lacks_is_not_called_damage(name, reason):
    data = (Path(pydicom.__file__).parent / f"data/test_files/{name}.dcm").read_bytes()
    if any(map(find_spec, ("gdcm", "pylibjpeg", "jpeg_ls"))):
        pytest.skip("needs an installation without further decoders")
    with pytest.raises(BrokenImageError, match=reason):
        decode_image(data, 64)


def tiff(values, order="<", is_packed=False):
    """A TIFF file of 16 bits a band, which Pillow cannot write."""
    height, width, bands = values.shape
    data = values.astype(f"{order}u2").tobytes()
    data = zlib.compress(data) if is_packed else data
    start = 8 + 2 * bands
    tags = {256: width, 257: height, 258: 8, 259: 8 if is_packed else 1, 262: 2, 273: start}
    tags |= {277: bands, 278: height, 279: len(data)}
    entries = b"".join(
        struct.pack(f"{order}HHII", tag, 3 if tag == 258 else 4, bands if tag == 258 else 1, value)
        for tag, value in tags.items()
    )
    head = struct.pack(f"{order}HI{bands}H", 42, start + len(data), *[16] * bands)
    count = struct.pack(f"{order}H", len(tags))
    return (b"II" if order == "<" else b"MM") + head + data + count + entries + bytes(4)


def deep_png(values):
    height, width, bands = values.shape
    header = struct.pack(">IIBB3x", width, height, 16, {2: 4, 3: 2, 4: 6}[bands])
    rows = b"".join(b"\0" + row.astype(">u2").tobytes() for row in values)
    chunks = (b"IHDR" + header, b"IDAT" + zlib.compress(rows), b"IEND")
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(one) - 4) + one + struct.pack(">I", zlib.crc32(one)) for one in chunks
    )


@pytest.mark.parametrize("bits", [8, 10, 12, 14, 16])
@pytest.mark.parametrize(
    "write",
    [
        tiff,
        lambda values: tiff(values, ">"),
        lambda values: tiff(values, is_packed=True),
        lambda values: tiff(values, ">", is_packed=True),
        deep_png,
        lambda values: deep_png(np.dstack([values, np.full(GREY.shape, 65535)])),
        lambda values: b"P6 64 48 65535\n" + values.astype(">u2").tobytes(),
        lambda values: dicom(values, "RGB", BitsStored=16, HighBit=15),
    ],
)
def test_colour_in_16_bits_is_shown_by_the_bits_that_it_uses(write, bits):
    assert error(write(COLOUR.astype(np.uint16) << bits - 8), COLOUR) < 1


def test_deep_grey_with_opacity_is_shown_by_the_bits_that_it_uses():
    assert error(deep_png(np.dstack([DEEP, np.full(GREY.shape, 65535)])), GREY) == 0


def test_a_dark_image_of_8_bits_stays_dark():
    for kind in ("PNG", "TIFF", "PPM", "JPEG2000"):
        assert error(saved(Image.fromarray(COLOUR // 8), kind), COLOUR // 8) == 0


def test_deep_grey_whose_least_value_is_white_is_inverted():
    data = saved(Image.fromarray(DEEP), "TIFF")
    black_is_zero = struct.pack("<HHIH", 262, 3, 1, 1)
    assert error(data.replace(black_is_zero, black_is_zero[:-2] + bytes(2)), 255 - GREY) < 1


def test_white_strokes_on_transparency_are_laid_on_black():
    strokes = np.where(COLUMNS % 8, 0, 255).astype(np.uint8)
    assert error(saved(Image.fromarray(np.dstack([strokes * 0 + 255, strokes]))), strokes) == 0


def item(**tags):
    found = pydicom.Dataset()
    found.update(tags)
    return found


@pytest.mark.parametrize("is_shared", [True, False])
def test_an_enhanced_file_is_shown_like_the_classic_one(is_shared):
    rescale = {"RescaleSlope": 2, "RescaleIntercept": -1024}
    window = {"WindowCenter": 2000, "WindowWidth": 900}
    group = item(
        PixelValueTransformationSequence=[item(**rescale)], FrameVOILUTSequence=[item(**window)]
    )
    other = item(FrameVOILUTSequence=[item(WindowCenter=0, WindowWidth=5000)])
    groups = [group] if is_shared else [other, group, other]
    keyword = f"{'Shared' if is_shared else 'PerFrame'}FunctionalGroupsSequence"
    classic = np.asarray(decode_image(dicom(DEEP, **rescale, **window), 64)[0])
    assert error(dicom(np.stack([DEEP] * 3), **{keyword: groups}), classic) == 0


def test_a_sigmoid_window_and_an_inverse_presentation_are_applied():
    data = dicom(DEEP, WindowCenter=2000, WindowWidth=1000, VOILUTFunction="SIGMOID")
    assert error(data, 255 / (1 + np.exp(-4 * (DEEP - 2000.0) / 1000))) < 0.5
    assert error(dicom(4095 - DEEP, PresentationLUTShape="INVERSE"), GREY) < 1


def test_a_cache_keeps_what_release_0_4_saw_apart_from_what_is_shown_now(tmp_path):
    files = [saved(PHOTO), saved(PHOTO, "JPEG"), dicom(DEEP), tiff(COLOUR.astype(np.uint16) * 16)]
    embedder = StandIn().embedder(cache=tmp_path)
    old = embedder.images(files, is_as_0_4=True)
    new = embedder.images(files)
    assert (old.outdated, new.fresh, embedder.images(files).fresh) == (1, 4, 0)
    np.testing.assert_allclose(new.vectors, old.vectors[[0, 1, 2, 0]], atol=1e-6)
    assert (new.digests == old.digests).all()
    assert (embedder.images(files, is_as_0_4=True).vectors == old.vectors).all()


REPORT = dicom(DEEP, SOPClassUID=pydicom.uid.XRayRadiationDoseSRStorage).partition(b"\x28\0\2\0")[0]


def png_that_claims(side):
    small = saved(Image.new("1", (1, 1)))
    header = b"IHDR" + struct.pack(">II", side, side) + small[24:29]
    return small[:12] + header + struct.pack(">I", zlib.crc32(header)) + small[33:]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "is empty"),
        (saved(PHOTO, "JPEG")[:-200], "is cut off or damaged"),
        (saved(PHOTO)[:-60], "is cut off or damaged"),
        (dicom(DEEP)[:-1000], "is cut off or damaged"),
        (b"<html>Not found</html>", "is no image of a known format"),
        (saved(PHOTO, "EPS"), "is no image of a known format"),
        (png_that_claims(11_000), "has 11,000 x 11,000 pixels, at most 100 megapixels"),
        (png_that_claims(50_000), "has more than 100 megapixels"),
        (dicom(DEEP, Rows=60_000, Columns=60_000), "has 60,000 x 60,000 pixels"),
        (dicom(DEEP).partition(b"\xe0\x7f\x10\0")[0], "is cut off or damaged"),
        (REPORT, "is a DICOM file without an image"),
        (tiff(np.zeros((4, 4, 7), np.uint16)), "is a TIFF whose bands or numbers cannot be shown"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_file_is_refused_with_its_reason(data, reason):
    with pytest.raises(BrokenImageError, match=reason):
        decode_image(data, 64)


def test_a_deflated_dicom_is_measured_before_it_is_unpacked(monkeypatch):
    monkeypatch.setattr("p2pfl.products.media.images.dicom.FILE_BYTES_MAX", 5000)
    with pytest.raises(BrokenImageError, match="unpacks to more than 5 kB"):
        decode_image(dicom(DEEP * 0, syntax=pydicom.uid.DeflatedExplicitVRLittleEndian), 64)


def test_a_file_with_changed_bytes_is_read_or_refused_and_nothing_is_logged(caplog):
    rng = np.random.default_rng(0)
    outcomes = set()
    for intact in (dicom(DEEP), *(saved(PHOTO, kind) for kind in ("JPEG", "PNG", "WEBP"))):
        for _ in range(60):
            data = bytearray(intact)
            data[rng.integers(min(len(data), 600))] ^= 1 << rng.integers(8)
            try:
                outcomes.add(decode_image(bytes(data), 64)[0].mode)
            except BrokenImageError:
                outcomes.add("refused")
    assert outcomes == {"RGB", "refused"}
    assert not caplog.records
