"""What the user says about a table, where the file does not speak for itself."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from p2pfl.config import TableConfig
from p2pfl.products.media import Backbone
from p2pfl.products.tables.cells.editions import EDITION, Rule, has_rule
from p2pfl.products.tables.cells.embedders import Embedders


@dataclass(frozen=True, kw_only=True)
class Trained:
    """What a model knows of its table, for rows to predict that do not speak for themselves.

    Attributes:
        decimal, dates: the spelling of its site; what a file proves goes before them.
        is_decimal_given: the site's user has named that mark, so predictions are written with it.
        sizes: by key, the typical absolute value of a column of numbers.
        units: `Table.units` of its site, as far as they are known.
        has_level: whether the column of a key had a text as a level.
    """

    decimal: Literal[".", ","] | None = None
    dates: Literal["dmy", "mdy", "ymd"] | None = None
    is_decimal_given: bool = True
    sizes: Mapping[str, float] = field(default_factory=dict)
    units: Mapping[str, str] = field(default_factory=dict)
    has_level: Callable[[str, str], bool] = lambda key, text: False


@dataclass(frozen=True, kw_only=True)
class ReadOptions:
    """How to read a table; a field is the command-line option of the same name.

    Attributes:
        label: the column to predict.
        task: whether the label holds classes or a quantity; it wins over `kind`.
        negative: values of the label that form the class `negative`; all others are `positive`.
        ignore: columns to leave out.
        group: the column that says which rows belong together; it is no feature.
        missing: more spellings of "no value": `-9` in every column, `chol=0` in one.
        not_missing: usual spellings of it that are values: `NA` everywhere, or `region=NA`.
        kind: `zip=category` sets a column's kind; the label's too.
        decimal: the decimal mark, for numbers such as 1.234 that can be read in two ways.
        dates: the order of day, month and year, for dates such as 01/02/2024.
        encoding: of a text file that is neither Unicode nor Windows-1252.
        sheet: of a workbook, by name; None takes the one that has the expected columns.
        image_folder: has the files that a table names; None is the table's own folder.
        layout: what each level of a folder is, as in `patient/class`.
        classes: those of the pinned spec or the stored model; their names are no secret.
        is_private: of --epsilon: a cell means the same whatever the other rows hold, so a spelling
            that only they would show must be given.
        edition: of the rules of reading; a resumed run keeps the one with which it began.
        earlier_group: the column by which a resumed run holds rows out, if it is still there.
        earlier_layout: of the folder, when the run began.
        trained: of the model for which the rows are read.
        embedders: of `--image-model` and the like.
        pins: by key, the backbones that a spec prescribes.
        is_for_score: the rows only score a model, so nothing of them is published.
        is_request: the rows come from a stranger, and may name no file.
        check_rows: may refuse so many rows to predict, before any is converted or embedded.
    """

    label: str | None = None
    task: Literal["classification", "regression"] | None = None
    negative: tuple[str, ...] = ()
    ignore: tuple[str, ...] = ()
    group: str | None = None
    missing: tuple[str, ...] = ()
    not_missing: tuple[str, ...] = ()
    kind: tuple[str, ...] = ()
    decimal: Literal[".", ","] | None = None
    dates: Literal["dmy", "mdy", "ymd"] | None = None
    encoding: str | None = None
    sheet: str | None = None
    image_folder: str | None = None
    layout: str | None = None
    classes: tuple[str, ...] = ()
    is_private: bool = False
    edition: int = EDITION
    earlier_group: str | None = None
    earlier_layout: str = ""
    trained: Trained = Trained()
    embedders: Embedders = field(default_factory=lambda: Embedders(TableConfig()), compare=False)
    pins: Mapping[str, Backbone] = field(default_factory=dict)
    is_for_score: bool = False
    is_request: bool = False
    check_rows: Callable[[int], None] = lambda rows: None

    def follows(self, rule: Rule) -> bool:
        """Whether the table is read by a rule that earlier releases lacked."""
        return has_rule(self.edition, rule)
