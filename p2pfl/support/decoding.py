"""Decodes text in the encodings and line ends that editors and spreadsheets write.

A byte-order mark decides. Without one the text is UTF-16 if every other byte is zero, else UTF-8
if it is valid as such, else the Latin code page that spells its words best, or for other scripts
what charset-normalizer finds.
"""

from __future__ import annotations

import codecs
import io
import logging
import re
from collections.abc import Iterator
from typing import Protocol

from p2pfl.errors import ConfigError

log = logging.getLogger(__name__)

CHUNK_BYTES = 2**18
"""Small enough for the cells of a chunk to stay in the processor's cache."""

_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8",
}
_OTHER_SCRIPTS = ["cp1251", "cp1253", "cp1255", "cp1256", "cp932", "gb18030", "cp949", "cp950"]
"""What Windows saves where the script is not Latin."""

_LATIN = ["cp1252", "mac-roman", "cp1250", "cp850"]
"""Western Windows, Excel on a Mac, Central European Windows, DOS; the first wins a tie."""

_WITHIN_WORD = re.compile(r"(?<=[^\W\d_])([^\x00-\x7f\xa0\xad’‘´–—…·×°])(?=([^\W\d_]))")
_BEYOND_ASCII = re.compile(rb"[\x80-\xff]+")
_CONTROLS = re.compile(r"[\x01-\x08\x0e-\x19]")
_FENCE = re.compile(r"\A(\s*+)```\w*+[ \t]*+(\n.*\n)```\s*+\Z", re.DOTALL)


class Readable(Protocol):
    """A binary file, packed or not."""

    def read(self, size: int, /) -> bytes:
        """Return the next `size` bytes, fewer only at the end."""


class TextReader:
    """Iterates over a file in chunks of whole lines, each line ending in a line feed.

    Byte-order marks are dropped wherever they stand, as in files that were joined.

    Args:
        file: open for binary reading.
        limit_bytes: of the whole file.
        line_limit: characters that a line may have.
        encoding: overrides the guess, but not a byte-order mark.

    Attributes:
        encoding: None for as long as all was ASCII.
    """

    def __init__(
        self, file: Readable, limit_bytes: int, line_limit: int, encoding: str | None = None
    ) -> None:
        self._file = file
        self._limit_bytes = limit_bytes
        self._line_limit = line_limit
        self._decoder: codecs.IncrementalDecoder | None = None
        self._lines = 0
        self.encoding = None if encoding is None else _known(encoding)

    def __iter__(self) -> Iterator[str]:
        """Yield the chunks.

        Raises:
            ConfigError: the file is not text, mixes encodings, or is beyond a limit.
        """
        newlines = io.IncrementalNewlineDecoder(None, translate=True)
        unfinished: list[str] = []
        for data in self._blocks():
            text = newlines.decode(self._decode(data), final=not data).replace("\ufeff", "")
            lines, newline, rest = text.rpartition("\n")
            if newline:
                self._lines += text.count("\n")
                yield "".join([*unfinished, lines, newline])
                unfinished.clear()
            unfinished.append(rest)
            if sum(map(len, unfinished)) > self._line_limit:
                raise ConfigError(
                    f"line {self._lines + 1} has more than {self._line_limit:,} characters"
                )
        if last := "".join(unfinished):
            yield last + "\n"

    def _blocks(self) -> Iterator[bytes]:
        """Yield the file's bytes, and at its end an empty block."""
        size = 0
        while data := self._file.read(CHUNK_BYTES):
            if not size:
                self.encoding = _marked(data) or self.encoding or _wide(data)
            size += len(data)
            if size > self._limit_bytes:
                raise ConfigError(f"it has more than {self._limit_bytes:,} bytes")
            yield data
        yield b""

    def _decode(self, data: bytes) -> str:
        if self.encoding is None and not data.isascii():
            self.encoding = _guess(data)
        if self.encoding is None:
            return data.decode("ascii")
        self._decoder = self._decoder or codecs.getincrementaldecoder(self.encoding)()
        try:
            return self._decoder.decode(data, final=not data)
        except UnicodeError as error:
            before = data[: getattr(error, "start", 0)]
            line = self._lines + before.count(b"\n") + 1
            raise ConfigError(
                f"line {line} is not text in the encoding {self.encoding}; save the file as UTF-8"
            ) from None


def decode_text(data: bytes, *, warns: bool = True) -> str:
    """Decode a whole file that a person typed or pasted; a Markdown fence around it is blanked.

    Args:
        warns: log which code page was guessed, if any.

    Raises:
        ConfigError: it is not text, or mixes encodings.
    """
    reader = TextReader(io.BytesIO(data), len(data), len(data))
    text = "".join(reader)
    if is_binary(text):
        raise ConfigError("it is not text; save it as plain text")
    if text.startswith("{\\rtf"):
        raise ConfigError("it is rich text (RTF); save it as plain text")
    if warns and not (reader.encoding or "utf").startswith("utf"):
        log.warning(
            "a file that is not UTF-8 was read as %s; if its letters look wrong, save it as UTF-8",
            reader.encoding,
        )
    return _FENCE.sub(r"\1\2", text)


def is_binary(text: str) -> bool:
    """Whether the beginning of a text has more control characters than a slip would leave."""
    beginning = text[:4096]
    return len(_CONTROLS.findall(beginning)) > 1 + len(beginning) // 100


def _known(encoding: str) -> str:
    try:
        "a".encode(encoding)
    except LookupError, ValueError:
        raise ConfigError(
            f"there is no encoding '{encoding}'; examples are utf-8, cp1250, cp1251 and shift_jis"
        ) from None
    return codecs.lookup(encoding).name


def _marked(data: bytes) -> str | None:
    return next((name for mark, name in _MARKS.items() if data.startswith(mark)), None)


def _wide(data: bytes) -> str | None:
    """Recognise UTF-16 without a mark by the zeros of its ASCII characters."""
    if len(data) % 2:
        return None
    even = data[0:4096:2].count(0)
    odd = data[1:4096:2].count(0)
    if max(even, odd) < min(len(data), 4096) / 8 or min(even, odd) > max(even, odd) / 8:
        return None
    return "utf-16-le" if odd > even else "utf-16-be"


def _guess(data: bytes) -> str:
    """Choose the encoding of the first block that is not ASCII."""
    as_utf8 = codecs.getincrementaldecoder("utf-8")("replace").decode(data)
    invalid = as_utf8.count("\ufffd") - data.count("\ufffd".encode())
    beyond_ascii = len(as_utf8) - len(as_utf8.encode("ascii", "ignore"))
    if invalid <= beyond_ascii / 4:
        return "utf-8"
    runs = _BEYOND_ASCII.findall(data)
    if sum(map(len, runs)) >= 2 * len(runs) and sum(map(len, runs)) >= 8:
        # accents stand alone in Western words; whole words beyond ASCII are of another script
        from charset_normalizer import from_bytes

        lines = [line for line in data.splitlines()[:-1] or [data] if not line.isascii()]
        sample = b"\n".join(lines[:200])
        if best := from_bytes(sample, cp_isolation=[*_OTHER_SCRIPTS, "cp1252"]).best():
            return best.encoding
    return min(_LATIN, key=lambda encoding: _oddities(data.decode(encoding, "replace")))


def _oddities(text: str) -> int:
    """Count what a wrong Latin code page leaves: a symbol or a capital within a word."""
    count = text.count("\ufffd")
    for found in _WITHIN_WORD.finditer(text):
        char, following = found.groups()
        count += not char.isalpha() or (char.isupper() and following.islower())
    return count
