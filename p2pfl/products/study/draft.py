"""Writes a first study from one site's data or from a task file, for its author to edit.

The draft holds names, kinds and classes, but no figure of the data. A task file is not run.
"""

from __future__ import annotations

import ast
import os
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomli_w

from p2pfl.config import TableConfig
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.invitation import read_study_file
from p2pfl.product_loader import is_folder, may_be_table
from p2pfl.products import media
from p2pfl.products.study.study import ID_LINE, NAME_MAX, is_mark
from p2pfl.products.tables.cells.identifiers import names_identifier
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.reading.description import outline
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec import ClassLabel

_HEADER = """\
# A study, which every site reads and approves. Edit it, then: p2pfl invite {file}
{id} (keep this line in an amendment; change the id for another study)
"""
_HINTS_FOR_TABLES = """\
# Further keys, if you need them:
# subgroups = ["sex"]    the report gives scores for each group
# minutes = 60           the run ends after this time at the latest
# epsilon = 3            differential privacy
# method = "sums"        odds ratios and statistics by secure sums, in place of gossip
# questions = ["regress age sex", "stats"]    with "sums": what sites approve with the study
# With epsilon or "sums", each column needs a rough range or its levels, from general knowledge:
#     { name = "age", kind = "number", range = [18, 95] },
#     { name = "seen", kind = "date", range = ["2020-01-01", "2026-12-31"] },
#     { name = "sex", kind = "category", levels = ["female", "male"] },

# Add the classes that only other sites have. Of two, the second is the positive one.
"""


@dataclass(frozen=True)
class Draft:
    """A study before its author has edited it.

    Attributes:
        name, purpose: stand in for those that the author does not give.
        body: the TOML that follows the sites.
        notes: on how the data were read, for the author's terminal.
    """

    name: str
    purpose: str
    body: str
    notes: tuple[str, ...] = ()

    def text(self, file: str, sites: Sequence[str], **words: str | None) -> str:
        """Return the study's text; `words` may give its name, purpose and contact."""
        values: dict[str, Any] = {"name": self.name, "purpose": self.purpose, "contact": ""}
        values |= {key: value for key, value in words.items() if value is not None}
        header = _HEADER.format(file=file, id=ID_LINE + secrets.token_hex(4))
        return f"{header}{_lines(values | {'sites': sites})}{self.body}"


def draft_for_data(source: Path, config: TableConfig) -> Draft:
    """Draft a study from a table or a folder, read as a node would read it.

    Raises:
        ConfigError: it cannot be read, or has no label.
    """
    if not may_be_table(source):
        raise ConfigError(f"{source} is no table (csv, tsv, xlsx, parquet), folder or task file")
    if config.label is None and not is_folder(source):
        raise ConfigError("name the column to predict with --label COLUMN")
    site = Site(source, config)
    summary = site.summary
    label = fit_spec([summary]).label
    described: dict[str, Any] = {"name": label.name, "kind": label.kind}
    if isinstance(label, ClassLabel):
        described["classes"] = label.classes
        if label.negative:
            described["negative"] = label.negative
    columns = [
        {"name": one.name, "kind": one.kind, **_backbone(one.backbone)} for one in summary.columns
    ]
    reading: dict[str, Any] = {"missing": config.missing} if config.missing else {}
    group = site.split.group
    # Under a study, a site finds the ids of its patients by itself only if their name tells.
    if group and (config.group or not (is_folder(source) or names_identifier(group))):
        reading["group"] = group
    body = _lines(reading)
    body += f"\n{_HINTS_FOR_TABLES}{_lines({'label': described})}"
    body += (
        "# Only these columns are used, and each site needs them all. Delete what is not needed.\n"
    )
    body += "columns = [\n" + "".join(f"    {_literal(one)},\n" for one in columns) + "]\n"
    notes = (*outline(site.table), *site.table.warnings)
    return Draft(_as_name(label.name), f"Predict {label.name}.", body, notes)


def draft_for_task(task: Path, out: Path) -> Draft:
    """Draft a study that will be saved as `out` and brings a task file.

    Raises:
        ConfigError: the file cannot be read.
    """
    values = {"task": Path(os.path.relpath(task, out.parent)).as_posix()}
    if data := _data_file(read_study_file(task, "task")):
        values["data"] = data
    hint = '# With data = "NAME", the task finds each site\'s data beside itself under that name.\n'
    return Draft(_as_name(task.stem), f"Train the model of {task.name}.", hint + _lines(values))


def _data_file(code: str) -> str | None:
    """Return the `DATA_FILE` of a task from `p2pfl init`."""
    with suppress(SyntaxError, ValueError, RecursionError):
        for statement in ast.parse(code).body:
            match statement:
                case (
                    ast.AnnAssign(target=ast.Name("DATA_FILE"), value=ast.Constant(str(name)))
                    | ast.Assign(targets=[ast.Name("DATA_FILE")], value=ast.Constant(str(name)))
                ):
                    return name
    return None


def _backbone(backbone: media.Backbone | None) -> dict[str, Any]:
    if backbone is None:
        return {}
    if backbone == media.known(backbone.kind, backbone.name):
        return {"model": backbone.name}
    return {"model": backbone.name, "digest": backbone.digest, "dimensions": backbone.width}


def _as_name(text: str) -> str:
    words = "".join(one if one.isalnum() or one == "_" or is_mark(one) else " " for one in text)
    return "-".join(words.lower().split())[:NAME_MAX] or "study"


def _lines(values: Mapping[str, Any]) -> str:
    return "".join(f"{key} = {_literal(value)}\n" for key, value in values.items())


def _literal(value: Any) -> str:
    """Write a value on one line, which `tomli_w` does not do for lists and tables."""
    if isinstance(value, Mapping):
        return "{ " + ", ".join(f"{key} = {_literal(one)}" for key, one in value.items()) + " }"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_literal, value))}]"
    return tomli_w.dumps({"value": value}).removeprefix("value = ").removesuffix("\n")
