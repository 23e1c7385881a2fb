from __future__ import annotations

import sys
from html.parser import HTMLParser

from p2pfl.products.media import Mistake, write_mistakes
from tests.products.media.tiny import noise_png

MARKUP = '</li><script>alert("&")</script>'


def parsed(path):
    tags, texts = [], []
    parser = HTMLParser()
    parser.handle_starttag = lambda tag, attributes: tags.append((tag, dict(attributes)))
    parser.handle_data = texts.append
    parser.feed(path.read_text(encoding="utf-8"))
    return tags, texts


def test_names_and_texts_stay_text(tmp_path):
    write_mistakes(
        tmp_path / "out.html", [Mistake(MARKUP, MARKUP, MARKUP, 0.97, text=MARKUP)], among=9
    )
    tags, texts = parsed(tmp_path / "out.html")
    assert "script" not in dict(tags)
    assert texts.count(MARKUP) == 4
    assert " (97%)" in texts
    assert sys.platform == "win32" or (tmp_path / "out.html").stat().st_mode & 0o777 == 0o600


def test_images_are_inside_and_one_that_is_gone_is_named(tmp_path):
    (tmp_path / "a.png").write_bytes(noise_png(0))
    mistakes = [Mistake(name, "x", "y", 0.5, image=tmp_path / name) for name in ("a.png", "b.png")]
    write_mistakes(tmp_path / "out.html", mistakes, among=2)
    tags, texts = parsed(tmp_path / "out.html")
    assert dict(tags)["img"]["src"].startswith("data:image/jpeg;base64,/9j/")
    assert "The file does not exist." in texts
