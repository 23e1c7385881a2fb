"""Invitations to small made-up studies."""

import tomli_w

from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.products.study import invite_to, parse_study

MARKUP = "<img src=x onerror=alert(1)>"
TABLES = {
    "name": "wards",
    "purpose": f"Who falls ill? {MARKUP}",
    "contact": MARKUP,
    "sites": ["north", "south"],
    "label": {"name": "state", "kind": "category", "classes": ["well", "ill"]},
    "columns": [{"name": "age", "kind": "number"}, {"name": "ward", "kind": "category"}],
}
SUMS = TABLES | {
    "sites": ["north", "south", "west"],
    "method": "sums",
    "questions": ["regress age --per age=10"],
    "columns": [
        {"name": "age", "kind": "number", "range": [18, 90]},
        {"name": "ward", "kind": "category", "levels": ["east", "west"]},
    ],
}


def invitation(values=TABLES, hosts=(), **changes):
    """The text of the file."""
    study = parse_study(tomli_w.dumps(values | changes))
    return invite_to(study, SwarmKey.new(), hosts).text
