"""Reads the text files of a folder as the cells of one column."""

from __future__ import annotations

import io
from collections.abc import Sequence

from p2pfl.errors import ConfigError
from p2pfl.products import media
from p2pfl.products.media.sifting import BROKEN_SHARE_MAX
from p2pfl.products.media.text_files import read_text_file
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.support.decoding import TextReader
from p2pfl.support.readers.columns import TextColumn
from p2pfl.support.readers.grid import Expected
from p2pfl.support.units import count_text, list_text


def read_texts(
    files: Sequence[media.ImageFile], expected: Expected, options: ReadOptions, warnings: list[str]
) -> tuple[list[media.ImageFile], TextColumn]:
    """The files that have a row, and their texts; among rows to predict, a bad file has no text.

    Args:
        warnings: receives sentences on bad files, and on encodings that were guessed.

    Raises:
        ConfigError: over a tenth of the files cannot be used, or all together are too large.
    """
    TextReader(io.BytesIO(), 0, 0, options.encoding)  # refuses an unknown encoding
    kept, texts, broken, guessed = [], [], [], []
    size = 0
    for file in files:
        try:
            text, encoding = read_text_file(file.path, options.encoding)
        except ConfigError as error:
            broken.append(f"{file.name} {error}")
            if options.label is not None:
                continue
            text, encoding = "", None
        if not (options.encoding or (encoding or "utf").startswith("utf")):
            guessed.append(f"{file.name} as {encoding}")
        size += len(text)
        if size > expected.bytes_max // 4:
            raise ConfigError(
                f"its texts have more than {expected.bytes_max // 4:,} characters, which is the "
                "limit; give a part of them"
            )
        kept.append(file)
        texts.append(text)
    is_too_many = len(broken) > max(1, BROKEN_SHARE_MAX * len(files)) or not kept
    if is_too_many and options.label is not None:
        raise ConfigError(
            f"{len(broken):,} of {count_text(len(files), 'text')} cannot be used, at most a tenth "
            f"may: {list_text(broken, 3)}; mend or remove them"
        )
    if broken:
        warnings.append(f"found no text in {count_text(len(broken), 'file')}: {list_text(broken)}")
    if guessed:
        warnings.append(
            f"guessed the encoding of {count_text(len(guessed), 'file')}: {list_text(guessed, 3)}; "
            "--encoding names it"
        )
    return kept, TextColumn(texts)
