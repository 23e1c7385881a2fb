import io

import pytest

from p2pfl.errors import ConfigError
from p2pfl.support import decoding as text
from p2pfl.support.decoding import TextReader, decode_text

WESTERN = "name = 'Zürich'\nsize = 'groß'\n"


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"]
)
def test_every_encoding_and_line_end_gives_the_same_text(encoding, end):
    assert decode_text(WESTERN.replace("\n", end).encode(encoding)) == WESTERN


@pytest.mark.parametrize(
    ("words", "encoding"),
    [
        ("возраст;пол;город\n63;женский;Москва\n41;мужской;Санкт-Петербург\n", "cp1251"),
        ("年齢,性別,住所\n63,女性,東京都です\n41,男性,大阪府のまち\n", "cp932"),
        ("年龄,性别,城市\n63,女性,北京市\n41,男性,上海市\n", "gb18030"),
        ("miasto;płeć\nŁódź;żeńska\nWrocław;męska\n", "cp1250"),
        ("Zürich,Genève\n", "mac-roman"),
        ("Zürich,Genève,Köln\n", "cp850"),
        ("Größe (m²),l’été,5 µg,MÜNCHEN,São João,°C\n", "cp1252"),
    ],
)
def test_code_pages_are_recognised(words, encoding):
    assert decode_text(words.encode(encoding)) == words


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "cp1252"])
def test_a_guessed_code_page_is_named(encoding, caplog):
    decode_text(WESTERN.encode(encoding))
    assert (f"was read as {encoding}" in caplog.text) == (encoding == "cp1252")


@pytest.mark.parametrize("size", [4, 5, 6, 7])
def test_a_chunk_may_end_within_a_character_or_a_line_end(monkeypatch, size):
    monkeypatch.setattr(text, "CHUNK_BYTES", size)
    assert decode_text(WESTERN.replace("\n", "\r\n").encode()) == WESTERN


def test_a_file_of_two_encodings_is_refused_with_the_line():
    with pytest.raises(ConfigError, match="line 11 is not text in the encoding utf-8"):
        decode_text(WESTERN.encode() * 5 + "Zürich\n".encode("cp1252"))


def test_a_fence_is_blanked_so_that_lines_keep_their_numbers():
    assert decode_text(b"```toml\na = 1\n```\n") == "\na = 1\n"


def test_an_endless_line_is_refused_before_the_file_is_read():
    file = io.BytesIO(b"x" * 10 * text.CHUNK_BYTES)
    with pytest.raises(ConfigError, match="line 1 has more than 1,000 characters"):
        list(TextReader(file, 2**30, 1000))
    assert file.tell() == text.CHUNK_BYTES
