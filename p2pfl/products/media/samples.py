"""Images and texts for a first try: three sites, none of which has all the classes."""

from __future__ import annotations

import csv
import io
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

SITES = ("north", "south", "west")
NEW_IMAGES = "new"
NEW_TICKETS = "new-tickets.csv"
TICKET_LABEL = "team"

_DIGITS = ((0, 1, 2, 3), (4, 5, 6), (7, 8, 9))
_IMAGES_PER_DIGIT = 40
_NEW_PER_CLASS = 2
_SIDE = 64

_TICKETS_PER_TEAM = 80
_TEAMS_PER_SITE = 3
_TROUBLES = {
    "billing": (
        ("the invoice", "my last bill", "the monthly fee", "the receipt", "the direct debit"),
        ("was charged twice", "shows the wrong amount", "is higher than agreed", "lacks the tax"),
    ),
    "delivery": (
        ("my parcel", "the shipment", "the package", "the pallet", "my order"),
        ("has not arrived", "went to another address", "is stuck at the depot", "came a week late"),
    ),
    "accounts": (
        ("my password", "the login", "the sign-in code", "my user name", "the reset link"),
        ("is not accepted", "has expired", "locks me out", "was changed by somebody else"),
    ),
    "repairs": (
        ("the screen", "the battery", "the hinge", "the power supply", "the fan"),
        ("is cracked", "gets very hot", "makes a rattling noise", "broke after two days"),
    ),
    "software": (
        ("the app", "the latest update", "the installer", "the export", "the search"),
        ("crashes at once", "freezes halfway", "shows an error message", "is terribly slow"),
    ),
    "sales": (
        ("a quote", "a discount", "a larger plan", "a trial", "an offer for fifty seats"),
        ("would interest us", "is what we are looking for", "would help us decide", "is welcome"),
    ),
}
_OPENINGS = ("Hello,", "Good morning,", "Dear team,", "Sorry to write again, but", "As I said,")
_REMARKS = (
    "I have been a customer for {} years.",
    "My customer number ends in {}.",
    "You can call me on extension {}.",
    "I first wrote {} days ago.",
)
_CLOSINGS = ("Thank you.", "Please get back to me.", "Can you help?", "It is urgent.", "Regards.")


def sample_images(pixels: NDArray[Any], digits: NDArray[Any]) -> dict[str, bytes]:
    """PNG files by path: a folder for each site with a folder for each digit, and new images.

    Args:
        pixels: (n, 64) handwritten digits of 8 x 8, from 0 for paper to 1 for ink.
        digits: (n,) what they show.
    """
    files = {}
    for site, own in zip(SITES, _DIGITS, strict=True):
        for digit in own:
            rows = np.flatnonzero(digits == digit)
            for row in rows[:_IMAGES_PER_DIGIT]:
                files[f"{site}/{digit}/{row:04}.png"] = _png(pixels[row])
            for row in rows[-_NEW_PER_CLASS:]:
                files[f"{NEW_IMAGES}/{row:04}.png"] = _png(pixels[row])
    return files


def sample_tickets() -> dict[str, bytes]:
    """CSV files by name: made-up support tickets of each site, and new ones without a team."""
    rng = np.random.default_rng(1)
    teams = list(_TROUBLES)
    files = {}
    for at, site in enumerate(SITES):
        own = np.roll(teams, -at * len(teams) // len(SITES))[:_TEAMS_PER_SITE]
        rows = [
            (_ticket(team, rng), team) for team in rng.permutation(own.repeat(_TICKETS_PER_TEAM))
        ]
        files[f"{site}.csv"] = _csv([("text", TICKET_LABEL), *rows])
    new = [(_ticket(team, rng),) for team in teams * _NEW_PER_CLASS]
    return files | {NEW_TICKETS: _csv([("text",), *new])}


def _png(pixels: NDArray[Any]) -> bytes:
    from PIL import Image

    image = Image.fromarray(
        np.pad(255 - 255 * pixels.reshape(8, 8), 1, constant_values=255).astype(np.uint8)
    )
    file = io.BytesIO()
    image.resize((_SIDE, _SIDE), Image.Resampling.BICUBIC).save(file, "PNG")
    return file.getvalue()


def _ticket(team: str, rng: np.random.Generator) -> str:
    parts = (_OPENINGS, *_TROUBLES[team], _REMARKS, _CLOSINGS)
    opening, subject, trouble, remark, closing = (rng.choice(choices) for choices in parts)
    return f"{opening} {subject} {trouble}. {remark.format(rng.integers(2, 30))} {closing}"


def _csv(rows: Sequence[Sequence[str]]) -> bytes:
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(rows)
    return text.getvalue().encode()
