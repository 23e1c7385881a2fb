"""Loads what serves people who write no code, when a node first meets a table or a roster.

The node never imports `p2pfl.products`, not even for types. It tells from an option, or from a
mark or test below, that a product is needed, and only then reads its entry from this module.

`build`, `cli`, `report` and `scenario` state the types of their entries in a protocol `_Products`.
The other entries are typed here. `tests/products/conformance.py` has mypy check all of them.
"""

import os
from collections.abc import Callable, Collection
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfl.core.replication.documents import Document
    from p2pfl.storage.model_file import SavedModel

    is_table: Callable[[str | os.PathLike[str]], bool]
    newest_model: Callable[[Path, str | None], SavedModel]
    reporter: Callable[[str], Callable[[Collection[Document], Collection[str]], bytes]]

SPEC_FACT = "table-spec"
"""The name of a table's spec among the facts of a layout, and in a model file's metadata."""
SUMS_FACT = "sums"
"""The name of what `p2pfl train` says of its model, in the file's metadata."""
TABLE_DOCUMENTS = SUMMARY, OFFER, FINDINGS = "summary", "spec", "findings"
"""The names of the documents in which sites tell each other of their tables."""
TEXT_ENDINGS = (".csv", ".tsv", ".tab", ".txt", ".data", ".dat", ".jsonl", ".ndjson")
TYPED_ENDINGS = (".xlsx", ".xlsm", ".xlsb", ".xltx", ".xltm", ".xls", ".ods", ".parquet", ".pq")
ENDINGS = (*TEXT_ENDINGS, ".json", ".gz", ".zip", *TYPED_ENDINGS)

_ENTRIES = {
    "is_table": "tables.reading.reading:is_table",  # a folder may hold images or texts
    "TableRole": "tables.roles.training:TableRole",  # the task is a table
    "ScaledRole": "tables.roles.training:ScaledRole",  # the task file has `swarm_scaling`
    "RelaySpecs": "tables.roles.relay:RelaySpecs",  # a member without data meets a spec
    "reporter": "tables.analytics.report:reporter",  # somebody asks for `/v1/data`
    "RosterSite": "roster.site:RosterSite",  # the node has a roster
    "newest_model": "roster.questions_folder:newest_model",  # so had the directory that is read
    "node_tables": "tables.scenarios.files:node_tables",  # a scenario on tables, in processes
    "TableLearners": "tables.scenarios.learners:TableLearners",  # the same in the simulator
    "TableModel": "tables.report.content:TableModel",  # a report on a model with `SPEC_FACT`
    "participants": "tables.report.participants:participants",  # its section on the records
    "summed": "tables.report.summed:",  # a report on a model with `SUMS_FACT`
    "table_server": "tables.serving.server:table_server",  # `serve` has a model with `SPEC_FACT`
    "export_onnx": "cli.export_onnx:export_onnx",  # `export` is to write an .onnx file
    "invite_to_study": "cli.study:invite_to_study",  # `invite` is given a study
    "approved_study": "study.approval:approved_study",  # `status` lists the node of a study
    "RosterNews": "cli.roster_news:RosterNews",  # `node` has a roster
}


def has_table_ending(path: str | os.PathLike[str]) -> bool:
    """Whether a file's name says that it is a table."""
    return os.fspath(path).lower().endswith(ENDINGS)


def may_be_table(path: str | os.PathLike[str]) -> bool:
    """Whether a task is a table by its name, or a folder, which may hold images or texts."""
    return has_table_ending(path) or is_folder(path)


def is_folder(source: Any) -> bool:
    """Whether a source is the path of a folder; the bare name of a built-in task is not."""
    from p2pfl.learning.task.built_in_tasks import BUILT_IN

    is_path = isinstance(source, os.PathLike) or (
        isinstance(source, str) and source not in BUILT_IN
    )
    return is_path and os.path.isdir(os.path.expanduser(source))  # noqa: PTH111 (never raises)


def __getattr__(name: str) -> object:
    if name not in _ENTRIES:
        raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
    return resolve_name(f"p2pfl.products.{_ENTRIES[name]}")
