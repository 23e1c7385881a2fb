"""Writes the worst mistakes of a model as one HTML file, for the site that has the data.

The file holds images and texts, so only its owner can read it. It runs no script and loads nothing.
"""

from __future__ import annotations

import base64
import io
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape
from pathlib import Path

from p2pfl.products.media.images.content import BrokenImageError, read_image_file
from p2pfl.support.units import count_text

_THUMBNAIL_SIDE = 320
_CHARACTERS_MAX = 2000

_HEAD = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy"
  content="default-src 'none'; img-src data:; style-src 'unsafe-inline'">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>The worst mistakes</title>
<style>
:root { color-scheme: light dark; font: 15px/1.45 system-ui, sans-serif; }
body { max-width: 75rem; margin: 2rem auto; padding: 0 1rem; }
ol { display: grid; grid-template-columns: repeat(auto-fill, minmax(16rem, 1fr)); gap: 1rem;
  padding: 0; list-style: none; }
li { border: 1px solid #8886; border-radius: 6px; padding: .8rem; overflow-wrap: anywhere; }
h2 { font-size: 1rem; margin: 0; }
img { display: block; width: 100%; height: 14rem; object-fit: contain; }
dl { display: grid; grid-template-columns: auto 1fr; gap: 0 .8rem; margin: .5rem 0; }
dt { opacity: .7; }
dd, blockquote { margin: 0; }
blockquote { white-space: pre-wrap; border-left: 3px solid #8886; padding-left: .6rem; }
</style>
<h1>The worst mistakes</h1>
"""


@dataclass(frozen=True)
class Mistake:
    """A row that the model gets wrong.

    Attributes:
        name: where the user finds it: a file's name, or `row 12`.
        label: what the data say.
        prediction: what the model says.
        confidence: the probability that it gives to that.
        image: the row's image file.
        text: the row's text.
    """

    name: str
    label: str
    prediction: str
    confidence: float
    image: Path | None = None
    text: str | None = None


def mistakes_page(mistakes: Sequence[Mistake], *, among: int) -> bytes:
    """The page of these mistakes, which come worst first and were found among so many rows."""
    rows = count_text(among, "row")
    summary = f"The model makes no mistake in {rows}."
    if mistakes:
        summary = (
            f"{count_text(len(mistakes), 'mistake')} among {rows}, the worst first. Where the "
            "model is sure, the label is often what is wrong. This file shows your data: keep it "
            "as you keep them."
        )
    page = f"{_HEAD}<p>{summary}</p>\n<ol>\n{''.join(map(_card, mistakes))}</ol>\n</html>\n"
    return page.encode(errors="replace")


def _card(mistake: Mistake) -> str:
    parts = [
        f"<li><h2>{_text(mistake.name)}</h2>",
        f"<dl><dt>label</dt><dd>{_text(mistake.label)}</dd>",
        f"<dt>model</dt><dd>{_text(mistake.prediction)} ({mistake.confidence:.0%})</dd></dl>",
    ]
    if mistake.image is not None:
        parts.append(_thumbnail(mistake.image))
    if mistake.text:
        parts.append(f'<blockquote dir="auto">{_text(mistake.text)}</blockquote>')
    return "".join(parts) + "</li>\n"


def _text(text: str) -> str:
    ending = " [...]" if len(text) > _CHARACTERS_MAX else ""
    return f"<bdi>{escape(text[:_CHARACTERS_MAX])}{ending}</bdi>"


def _thumbnail(path: Path) -> str:
    from p2pfl.products.media.images.decoding import decode_image

    try:
        image, _ = decode_image(read_image_file(path), _THUMBNAIL_SIDE)
    except BrokenImageError as error:
        return f"<p>The file {escape(str(error))}.</p>"
    image.thumbnail((_THUMBNAIL_SIDE, _THUMBNAIL_SIDE))
    image.info.clear()  # a comment may name the patient
    file = io.BytesIO()
    image.save(file, "JPEG", quality=85)
    return f'<img alt="" src="data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}">'
