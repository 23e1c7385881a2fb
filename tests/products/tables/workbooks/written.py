"""Writes small workbooks by hand, so that a test can say exactly what is in them."""

import struct
import zipfile

MAIN = 'xmlns="http://schemas.openxmlformats.org/spreadsheetml/2006/main"'
RELATIONS = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
STYLES = (
    f'<styleSheet {MAIN}><numFmts><numFmt numFmtId="164" formatCode="[h]:mm"/></numFmts>'
    '<cellXfs><xf numFmtId="0"/><xf numFmtId="164"/><xf numFmtId="20"/></cellXfs></styleSheet>'
)


class Xml(str):
    """What follows the place in a cell's tag, as it is."""


def duration(days):
    return Xml(f' s="1"><v>{days}</v>')


def time_of_day(days):
    return Xml(f' s="2"><v>{days}</v>')


def write_parts(path, parts):
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, text in parts.items():
            archive.writestr(name, text)
    return path


def links(*targets, kind="worksheet"):
    listed = "".join(
        f'<Relationship Id="r{at}" Type="{RELATIONS}/{kind}" Target="{target}"/>'
        for at, target in enumerate(targets)
    )
    return f"<Relationships>{listed}</Relationships>"


def xlsx_cell(place, value):
    if isinstance(value, Xml):
        return f'<c r="{place}"{value}</c>'
    if isinstance(value, str):
        return f'<c r="{place}" t="inlineStr"><is><t>{value}</t></is></c>'
    return f'<c r="{place}"><v>{value}</v></c>'


def xlsx_parts(sheets, letters="BCDEFG", folder="xl/", below="worksheets/"):
    """Each sheet is its rows by their number."""
    files = [f"{below}sheet{at}.xml" for at in range(len(sheets))]
    names = "".join(f'<sheet name="{name}" r:id="r{at}"/>' for at, name in enumerate(sheets))
    parts = {
        "_rels/.rels": links(f"{folder}workbook.xml", kind="officeDocument"),
        f"{folder}workbook.xml": f'<workbook {MAIN} xmlns:r="{RELATIONS}"><sheets>{names}</sheets>'
        "</workbook>",
        f"{folder}_rels/workbook.xml.rels": links(*files),
        f"{folder}styles.xml": STYLES,
    }
    for file, rows in zip(files, sheets.values(), strict=True):
        data = ""
        for number, row in rows.items():
            places = [f"{letter}{number}" for letter in letters]
            data += f'<row r="{number}">{"".join(map(xlsx_cell, places, row, strict=False))}</row>'
        parts[folder + file] = f"<worksheet {MAIN}><sheetData>{data}</sheetData></worksheet>"
    return parts


def write_workbook(path, sheets, letters="BCDEFG"):
    return write_parts(path, xlsx_parts(sheets, letters))


def ods_row(*cells, times=1):
    return (
        f'<table:table-row table:number-rows-repeated="{times}">{"".join(cells)}</table:table-row>'
    )


def ods_cell(text=None, times=1):
    tag = f'table:table-cell table:number-columns-repeated="{times}"'
    if text is None:
        return f"<{tag}/>"
    return f'<{tag} office:value-type="string"><text:p>{text}</text:p></table:table-cell>'


def ods_parts(*rows, manifest=""):
    table = f'<table:table table:name="Data">{"".join(rows)}</table:table>'
    return {
        "mimetype": "application/vnd.oasis.opendocument.spreadsheet",
        "META-INF/manifest.xml": f"<manifest:manifest>{manifest}</manifest:manifest>",
        "content.xml": f"<office:spreadsheet>{table}</office:spreadsheet>",
    }


def xlsb_parts(rows):
    """One sheet of texts, whose rows are given by their number (MS-XLSB, section 2.1.4)."""

    def record(kind, body=b""):
        head = bytes([kind]) if kind < 128 else bytes([kind & 127 | 128, kind >> 7])
        return head + bytes([len(body)]) + body

    def wide(text):
        return struct.pack("<I", len(text)) + text.encode("utf-16-le")

    sheet = record(0x81) + record(0x94, bytes(16)) + record(0x91)
    for number, row in rows.items():
        sheet += record(0, struct.pack("<I", number - 1) + bytes(13))
        for column, text in row.items():
            sheet += record(6, struct.pack("<II", column, 0) + wide(text))
    book = record(0x9C, bytes(8) + wide("r0") + wide("Data")) + record(0x90) + record(0x9D)
    return {
        "_rels/.rels": links("xl/workbook.bin", kind="officeDocument"),
        "xl/workbook.bin": book,
        "xl/_rels/workbook.bin.rels": links("worksheets/sheet.bin"),
        "xl/worksheets/sheet.bin": sheet + record(0x92),
    }
