"""Small studies of the made-up patients, and their sites."""

import tomli_w

from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.products.study import check, invite_to, parse_study
from tests.products.tables.made_up import patients, write

LABEL = {"name": "state", "kind": "category", "classes": ["well", "ill"]}
COLUMNS = [{"name": "age", "kind": "number"}, {"name": "ward", "kind": "category"}]
RANGES = [COLUMNS[0] | {"range": [20, 80]}, COLUMNS[1] | {"levels": ["east", "west"]}]
LOOPBACK = {"bind": "127.0.0.1", "mdns": False}


def text_of(**changes):
    """The text of a study; a change to None leaves that key out."""
    values = {"name": "wards", "purpose": "Who falls ill?", "sites": ["north", "south"]}
    values |= {"label": LABEL, "columns": COLUMNS} | changes
    return tomli_w.dumps({key: value for key, value in values.items() if value is not None})


def invitation_to(hosts=(), **changes):
    return invite_to(parse_study(text_of(**changes)), SwarmKey.new(), hosts)


def task_keys(code, **changes):
    """The keys that turn `text_of` into a study with a task file."""
    return {"label": None, "columns": None, "task": "t.py", "task_file": {"text": code}} | changes


def checked(folder, invitation, name="north", rows=None, **own):
    """Check a site on loopback, whose table and state directory lie in `folder`."""
    table = write(folder / f"{name}.csv", rows or patients(200, len(name)))
    own = LOOPBACK | {"name": name, "state_dir": str(folder / name)} | own
    return check(invitation, table, own)


def said(site, heading):
    """The sentences under one heading of a site's screen."""
    parts = (part for part in site.screen.parts if part.heading == heading)
    return " ".join(sentence for part in parts for sentence in part.sentences)
