"""Columns of free text; see `embedding.py`."""

from __future__ import annotations

from typing import ClassVar, Literal

import numpy as np

from p2pfl.products.media import Embedded
from p2pfl.products.media.markup import is_html, visible_text
from p2pfl.products.tables.cells.conversion import Converter, Field
from p2pfl.products.tables.cells.editions import Rule
from p2pfl.products.tables.cells.identifiers import FREE_TEXT
from p2pfl.products.tables.columns.table import Kind
from p2pfl.products.tables.kinds.embedding import (
    Embeddings,
    EmbeddingSpec,
    EmbeddingSummary,
    embedder_of,
)
from p2pfl.products.tables.kinds.protocol import ColumnKind
from p2pfl.support.readers.grid import quoted
from p2pfl.support.units import count_text

_COMPARED_MAX = 2000
_EQUAL_COSINE = 0.9999
_ALIKE_SHARE_MAX = 0.1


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
    given = _without_markup(given, column, converter)
    embedded = embedder.texts(given, f"texts of {quoted(column.name)}")
    if embedded.cut:
        converter.notes.append(
            f"texts in {quoted(column.name)} of which the backbone reads only the beginning: "
            f"{embedded.cut:,}"
        )
        _warn_of_equal_beginnings(embedded, column, converter)
    return Texts(column.name, embedder.backbone, texts, embedded, codes)


def _without_markup(
    texts: list[str | None], column: Field, converter: Converter
) -> list[str | None]:
    pages = [at for at, text in enumerate(texts) if text and is_html(text)]
    if not pages:
        return texts
    seen = f"{quoted(column.name)} has HTML in {count_text(len(pages), 'text')}"
    if not converter.options.follows(Rule.HTML_AS_SHOWN):
        converter.warnings.append(
            f"{seen}, and this model reads its tags as words, as release 0.4 did; a model that is "
            "trained in a new --state-dir reads only what a browser shows"
        )
        return texts
    converter.notes.append(f"{seen}; only what a browser shows is read")
    for at in pages:
        texts[at] = visible_text(texts[at] or "")
    return texts


def _warn_of_equal_beginnings(embedded: Embedded, column: Field, converter: Converter) -> None:
    """A letterhead or a disclaimer in front may be all that the backbone reads."""
    _, rows = np.unique(embedded.digests, return_index=True)
    rows = rows[embedded.present[rows]][:_COMPARED_MAX]
    vectors = embedded.vectors[rows]
    alike = int(np.tril(vectors @ vectors.T > _EQUAL_COSINE, -1).any(axis=1).sum())
    if alike > _ALIKE_SHARE_MAX * len(rows):
        converter.warnings.append(
            f"{alike / len(rows):.0%} of the different texts in {quoted(column.name)} are the same "
            "to the backbone, which reads only their beginning; remove what stands before the "
            "message, such as a letterhead"
        )


KIND = ColumnKind(
    plural="texts",
    convert=_convert,
    summary=TextSummary,
    spec=TextSpec,
    claims=lambda column, reason: reason == FREE_TEXT,
    takes_any_cell=True,
)
