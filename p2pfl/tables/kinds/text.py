"""Columns of free text; see `embedding.py`."""

from __future__ import annotations

from typing import ClassVar, Literal

from p2pfl.tables.cells.conversion import Converter, Field
from p2pfl.tables.cells.identifiers import FREE_TEXT
from p2pfl.tables.columns.table import Kind
from p2pfl.tables.kinds.embedding import Embeddings, EmbeddingSpec, EmbeddingSummary, embedder_of
from p2pfl.tables.kinds.protocol import ColumnKind
from p2pfl.tables.readers.grid import quoted


class Texts(Embeddings):
    """A column of texts; its sources are strings."""

    kind: ClassVar[Kind] = "text"


class TextSummary(EmbeddingSummary):
    """A column of texts."""

    kind: Literal["text"] = "text"


class TextSpec(EmbeddingSpec):
    """A column of texts."""

    column_type: ClassVar = Texts
    summary_type: ClassVar = TextSummary
    kind: Literal["text"] = "text"


def _convert(column: Field, converter: Converter) -> Texts:
    embedder = embedder_of(column, converter, "text")
    texts, codes = column.distinct
    given = [None if column.missing.means_none(text) else text for text in texts]
    embedded = embedder.texts(given, f"texts of {quoted(column.name)}")
    if embedded.cut:
        converter.notes.append(
            f"texts in {quoted(column.name)} of which the backbone reads only the beginning: "
            f"{embedded.cut:,}"
        )
    return Texts(column.name, embedder.backbone, texts, embedded, codes)


KIND = ColumnKind(
    plural="texts",
    convert=_convert,
    summary=TextSummary,
    spec=TextSpec,
    claims=lambda column, reason: reason == FREE_TEXT,
    takes_any_cell=True,
)
