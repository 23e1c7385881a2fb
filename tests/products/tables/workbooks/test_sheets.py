import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.tables.columns import limits
from p2pfl.products.tables.workbooks.sheets import read_sheet
from tests.products.tables.workbooks.written import (
    Xml,
    duration,
    ods_cell,
    ods_parts,
    ods_row,
    write_parts,
    xlsx_parts,
)

ROWS = {1: ["age", "ill"], 2: [63, "yes"], 3: [41, "no"]}


@pytest.fixture
def read(tmp_path):
    def read(parts, sheet=None):
        data = write_parts(tmp_path / "book", parts).read_bytes()
        return read_sheet(data, limits.expecting(["ill"]), sheet)

    return read


def test_the_first_sheet_with_the_label_is_read_though_it_has_a_wide_title(read):
    title = {1: ["all", "our", "patients"]}
    rows = {2: ["age", "kg", "ill"]} | {at: [at, 70, "ny"[at % 2]] for at in range(3, 9)}
    grid = read(xlsx_parts({"First": title | rows, "Second": rows}))
    assert "the sheet 'First' was read" in grid.notes[0]


def test_a_far_cell_is_found_wherever_the_sheet_is_stored(read):
    parts = xlsx_parts({"Data": {1: [1], 20_000: [1, 2]}}, ["A", "ZZ"], folder="", below="")
    with pytest.raises(ConfigError, match="'Data' reaches to row 20,000 and column ZZ, the limit"):
        read(parts)


def test_a_far_cell_in_a_sheet_that_is_not_needed_does_no_harm(read):
    far = {1: [1], 900_000: [1, 2]}
    assert read(xlsx_parts({"Data": ROWS, "Far": far}, ["A", "ZZ"])).header[0] == "age"
    parts = xlsx_parts({"Far": far, "Data": ROWS}, ["A", "ZZ"])
    assert read(parts, "Data").header[0] == "age"
    with pytest.raises(ConfigError, match=r"'Far' reaches to .*--sheet takes another"):
        read(parts)


def test_a_far_cell_that_is_only_formatted_does_not_count(read):
    rows = ROWS | {900_000: [Xml(' s="1">'), Xml(' s="1">')]}
    assert len(read(xlsx_parts({"Data": rows}, ["A", "ZZ"])).row_numbers) == 2


def test_the_repeated_rows_and_cells_of_ods_count_only_up_to_the_last_value(read):
    rows = [ods_row(ods_cell("age"), ods_cell("ill")), ods_row(ods_cell("1", times=2), times=3)]
    padding = ods_row(ods_cell(times=1024), times=20_000)
    assert len(read(ods_parts(*rows, padding)).row_numbers) == 3
    stray = ods_row(ods_cell(times=599), ods_cell("x"))
    with pytest.raises(ConfigError, match="reaches to row 20,005 and column WB, the limit"):
        read(ods_parts(*rows, padding, stray))


def test_a_password_is_named(read):
    entry = "<manifest:file-entry><manifest:encryption-data/></manifest:file-entry>"
    with pytest.raises(ConfigError, match="it has a password"):
        read(ods_parts(manifest=entry) | {"content.xml": b"\x8f\x01 not XML"})


def test_a_damaged_part_is_not_called_an_unknown_format(read):
    with pytest.raises(ConfigError, match="cannot be read as a workbook") as raised:
        read(xlsx_parts({"Data": ROWS}) | {"xl/workbook.xml": "<workbook><sheets><sheet "})
    assert "detect file format" not in str(raised.value)


def test_a_number_too_large_for_its_format_is_named(read):
    with pytest.raises(ConfigError, match="row 4 of the sheet 'Data' has a number that is too"):
        read(xlsx_parts({"Data": ROWS | {4: [duration(1e15), "no"]}}))


def test_formulas_without_saved_values_get_a_warning(read):
    formulas = {
        4: [Xml("><f>B2+1</f><v>64</v>"), Xml(' t="str"><f>""</f><v></v>')],
        5: [Xml("><f>B2+2</f><v></v>"), "no"],
        6: [Xml('><f t="shared" si="0"/>'), "no"],
    }
    (warning,) = read(xlsx_parts({"Data": ROWS | formulas})).warnings
    assert "without a saved value count as missing: 2, the first in B5" in warning
