"""Made-up images and texts, in whose names and words `MARK` is planted."""

import io

import numpy as np
import pytest

from p2pfl.config import TableConfig
from p2pfl.products.tables.model.site import Site
from tests.products.media.tiny import saved

MARK = "zqmark"
COLOURS = {"red": (200, 40, 40), "green": (40, 200, 40), "blue": (40, 40, 200), "grey": (30,) * 3}
WORDS = {
    "billing": "invoice refund charged payment",
    "login": "password locked account reset",
    "delivery": "parcel courier address delayed",
}
HASHED = {"label": "team", "text_model": "hashed"}


def png(colour, seed):
    pillow = pytest.importorskip("PIL.Image")
    noise = np.random.default_rng([seed, *COLOURS[colour]]).normal(0, 60, (8, 8, 3))
    return saved(pillow.fromarray((COLOURS[colour] + noise).clip(0, 255).astype(np.uint8)))


def dicom(patient, seed):
    pydicom = pytest.importorskip("pydicom")
    dataset = pydicom.Dataset()
    dataset.SOPClassUID = pydicom.uid.SecondaryCaptureImageStorage
    dataset.SOPInstanceUID = "1.2.3"
    dataset.PatientID = patient
    pixels = np.random.default_rng(seed).integers(0, 255, (8, 8), np.uint8)
    dataset.set_pixel_data(pixels, "MONOCHROME2", 8)
    file = io.BytesIO()
    dataset.save_as(file, enforce_file_format=True)
    return file.getvalue()


def put(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


def scans(folder, colours=("red", "green"), seeds=range(20), place="{colour}/{mark}-{seed}.png"):
    for colour in colours:
        for seed in seeds:
            name = place.format(colour=colour, seed=seed, mark=MARK, patient=seed // 3)
            put(folder / name, png(colour, seed))
    return folder


def tickets(count, seed=0, teams=("billing", "login")):
    rng = np.random.default_rng(seed)
    rows = []
    for at in range(count):
        team = teams[at % len(teams)]
        words = " ".join(rng.choice(WORDS[team].split(), 3))
        rows.append({"body": f"hello my {words} from {MARK}{seed}x{at}", "team": team})
    return rows


def site(source, pinned=None, is_private=False, **options):
    return Site(source, TableConfig(**options), pinned=pinned, is_private=is_private)
