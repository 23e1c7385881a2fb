"""What the paths in a table of images give away, and what they say of patients."""

import pytest

from p2pfl.config import TableConfig
from p2pfl.products.tables.cells.editions import OF_0_5
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.model.split import Split
from tests.products.tables.made_up import write
from tests.products.tables.media.made_up import MARK, png, put, site

IMAGES = {"label": "colour", "kind": ("file=image",)}


def listed(folder, path, persons=3, images=12, **columns):
    """A table of images; the path and the cells are patterns."""
    rows = []
    for at in range(persons * images):
        person, colour = at // images, ("red", "green")[at % 2]
        values = {"who": MARK + chr(97 + person), "n": 700 + person, "at": at, "flag": at // 5 % 2}
        put(folder / path.format(**values), png(colour, at))
        cells = {name: cell.format(**values) for name, cell in ({"file": path} | columns).items()}
        rows.append(cells | {"colour": colour})
    return write(folder / "list.csv", rows)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "columns"),
    [
        ("scans/{who}/{at}.png", {"x": "scans/{who}"}),
        ("{who}/ct/{at}.png", {"x": "export\\{who}\\"}),
        ("Eva_{who}{at}.png", {"x": "{who}, EVA"}),
        ("{who}/{at}.png", {"x": "{who}", "file": "{at}.png"}),
        ("k00{n}/{at}.png", {"x": "{n}"}),
    ],
)
@pytest.mark.parametrize("options", [IMAGES, {"label": "colour"}])
def test_a_column_that_repeats_a_part_of_the_paths_stays_here(tmp_path, path, columns, options):
    one = site(listed(tmp_path, path, **columns), **options)
    assert list(one.table.features) == ["file"]
    assert MARK not in one.summary.model_dump_json()
    assert "'x' repeats a part of the images' paths, so it stays here" in str(one.table.notes)


def test_a_value_that_is_in_the_paths_by_chance_keeps_its_column(tmp_path):
    assert "x" in site(listed(tmp_path, "part_1/{at}.png", x="{flag}"), **IMAGES).table.features


def test_the_user_and_a_run_of_release_0_5_keep_such_a_column_with_a_warning(tmp_path):
    table = listed(tmp_path, "{who}/{at}.png", x="{who}")
    asked = site(table, label="colour", kind=("file=image", "x=category"))
    for one in (asked, Site(table, TableConfig(**IMAGES), earlier=Split(edition=OF_0_5))):
        assert "x" in one.table.features
        assert "if they name persons, give --ignore x" in str(one.table.warnings)


@pytest.mark.parametrize("path", ["all/patient{n}/study{flag}/{at}.png", "sub-{n}_{at}.png"])
def test_a_patient_whom_the_paths_name_is_held_out_whole(tmp_path, path):
    one = site(listed(tmp_path, path, persons=20, images=3), **IMAGES)
    assert set(one.history.is_held_out.reshape(20, 3).sum(axis=1)) == {0, 3}
    assert not one.split_warnings


@pytest.mark.parametrize("path", ["{who}/{at}.png", "{n}_{at}.png", "case{at}.png"])
def test_without_known_patients_the_score_is_doubted_until_the_user_decides(tmp_path, path):
    table = listed(tmp_path, path)
    assert "the score may be too high" in str(site(table, **IMAGES).table.warnings)
    assert not site(table, group="", **IMAGES).split_warnings
