"""How each release has read users' files, in one table.

A run keeps the edition with which it began, since its model has learnt from the columns, pixels and
rows that those rules gave it. Readers ask for a rule by its name, and never compare editions.
"""

from __future__ import annotations

from enum import Enum, auto


class Rule(Enum):
    """A rule of reading that earlier releases lacked."""

    TYPED_COLUMNS = auto()
    """Persons, durations, codes and versions are told from plain numbers, dates and categories."""
    GROUPED_HOLDOUT = auto()
    """Related rows are held out together. Before, each row was drawn by itself."""
    MESSAGES = auto()
    """A column such as `subject` that holds sentences is text. Before, it named persons."""
    FOLDER_LEVELS = auto()
    """The level of the patients is looked for. Before, it was the first one below the class."""
    IMAGES_AS_SHOWN = auto()
    """Deep colour, enhanced DICOM, transparency and a backbone's own preprocessing are honoured.

    `p2pfl.products.media` knows nothing of runs, and calls the lack of this rule `is_as_0_4`.
    """
    HTML_AS_SHOWN = auto()
    """Only what a browser shows is read. Before, tags were words."""
    UNSPACED_TEXT = auto()
    """Words are counted in scripts without spaces too. Before, such a sentence was one word."""
    PATH_PARTS = auto()
    """A column that repeats a part of the images' paths is left out. Before, it was a feature."""
    PATIENTS_IN_PATHS = auto()
    """The paths in a table name patients, as those in a folder do."""
    PERSONAL_COLUMNS = auto()
    """A column such as `address` or `id` is left out. Before, it was a feature if it repeated."""


OF_0_3, OF_0_4, OF_0_5, OF_0_6, OF_0_18 = 1, 2, 3, 4, 5
"""The edition of each release, as state directories store it."""
EDITION = OF_0_18

_SINCE = {
    Rule.TYPED_COLUMNS: OF_0_4,
    Rule.GROUPED_HOLDOUT: OF_0_4,
    Rule.MESSAGES: OF_0_5,
    Rule.FOLDER_LEVELS: OF_0_5,
    Rule.IMAGES_AS_SHOWN: OF_0_5,
    Rule.HTML_AS_SHOWN: OF_0_5,
    Rule.UNSPACED_TEXT: OF_0_6,
    Rule.PATH_PARTS: OF_0_6,
    Rule.PATIENTS_IN_PATHS: OF_0_6,
    Rule.PERSONAL_COLUMNS: OF_0_18,
}


def has_rule(edition: int, rule: Rule) -> bool:
    """Whether a run of this edition reads by a rule."""
    return edition >= _SINCE[rule]
