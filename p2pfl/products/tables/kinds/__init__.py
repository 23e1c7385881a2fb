"""The kinds of column. Each has one file, which implements `protocol.py`, and one line here."""

from p2pfl.products.tables.kinds import category, date, image, number, text
from p2pfl.products.tables.kinds.protocol import ColumnKind

KINDS: dict[str, ColumnKind] = {
    "number": number.KIND,
    "category": category.KIND,
    "date": date.KIND,
    "image": image.KIND,
    "text": text.KIND,
}
"""By the name that `--kind`, summaries and specs use."""
