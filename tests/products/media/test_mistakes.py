from __future__ import annotations

from html.parser import HTMLParser

from p2pfl.products.media import Mistake, mistakes_page
from tests.products.media.tiny import noise_png

MARKUP = '</li><script>alert("&")</script>'


def parsed(page):
    tags, texts = [], []
    parser = HTMLParser()
    parser.handle_starttag = lambda tag, attributes: tags.append((tag, dict(attributes)))
    parser.handle_data = texts.append
    parser.feed(page.decode())
    return tags, texts


def test_names_and_texts_stay_text():
    page = mistakes_page([Mistake(MARKUP, MARKUP, MARKUP, 0.97, text=MARKUP)], among=9)
    tags, texts = parsed(page)
    assert "script" not in dict(tags)
    assert texts.count(MARKUP) == 4
    assert " (97%)" in texts


def test_images_are_inside_and_one_that_is_gone_is_named(tmp_path):
    (tmp_path / "a.png").write_bytes(noise_png(0))
    mistakes = [Mistake(name, "x", "y", 0.5, image=tmp_path / name) for name in ("a.png", "b.png")]
    tags, texts = parsed(mistakes_page(mistakes, among=2))
    assert dict(tags)["img"]["src"].startswith("data:image/jpeg;base64,/9j/")
    assert "The file does not exist." in texts
