"""What privacy requires of a task's data: public names, ids, and records that stand alone."""

from __future__ import annotations

import inspect
import logging
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from numbers import Integral
from typing import TYPE_CHECKING, Any

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from p2pfl.errors import TaskError
from p2pfl.learning.data.data import Data, Schema, count, is_pair, subset
from p2pfl.learning.task_type import Task
from p2pfl.learning.user_code import user_errors
from p2pfl.learning.validation import IGNORED, Arrays, describe, on_host
from p2pfl.support.text import nfc

if TYPE_CHECKING:
    from p2pfl.core.privacy.budget import Hashes, Rows

log = logging.getLogger(__name__)

_UNLISTED_CLASSES = "class names that come from the records reveal them; list them: classes = [...]"


def revealing_names(task: Task, schema: Schema, preprocessing: Any) -> str:
    """Why the names that peers compare would reveal records; empty if the task states them."""
    if schema.classes and not _is_listed(task.classes):
        return _UNLISTED_CLASSES
    is_numbered = schema.columns == tuple(map(str, range(len(schema.columns))))
    if not (is_numbered or _is_listed(task.columns)):
        return (
            "peers see the names of columns, and those of pandas.get_dummies are values of "
            'records; write out all that may be public: columns = ["age", "drug_aspirin", ...]'
        )
    return _computed_name(task, schema) or revealing_values((), preprocessing)


def revealing_values(classes: Any, preprocessing: Any) -> str:
    """Why these would reveal records; empty if they hold no arrays, which were computed."""
    if hasattr(classes, "tolist"):
        return _UNLISTED_CLASSES
    if not _holds_arrays(preprocessing):
        return ""
    return (
        "peers see preprocessing, and figures computed from the records reveal them; scale by "
        "public figures, and write them as text or plain numbers"
    )


def _computed_name(task: Task, schema: Schema) -> str:
    """Why a listed name may be the data's: no Python file in the task's folder spells it out."""
    if task.path is None or not os.path.isfile(task.path):  # a notebook has no file
        return ""
    source = ""
    for file in {task.path, *task.path.parent.glob("*.py")}:
        with suppress(OSError):
            source += file.read_text(encoding="utf-8", errors="replace")
    for key, names in (("classes", schema.classes), ("columns", schema.columns)):
        if unwritten := [name for name in names if not (name.isdigit() or name in source)]:
            return (
                f"peers see {key} without noise, and '{unwritten[0]}' is not written in the file, "
                f"so it may come from the records; write out all that may be public: {key} = [...]"
            )
    return ""


def with_listed_columns(task: Task, given: Any, *, is_start: bool) -> Any:
    """A table with just the task's `columns`, whichever values its records happen to have."""
    if not (_is_listed(task.columns) and is_pair(given) and hasattr(given[0], "reindex")):
        return given
    table, y = given
    listed = list(task.columns)
    if not set(listed) & set(table.columns):
        raise TaskError(f"{task.name}: the table has none of the names in columns = [...]")
    if is_start and (missing := [name for name in listed if name not in table.columns]):
        log.warning("privacy: the table lacks the listed columns %s; they count as 0", missing)
    if is_start and (others := [name for name in table.columns if name not in listed]):
        log.warning("privacy: the columns %s are not listed in columns, and are not used", others)
    return table.reindex(columns=listed, fill_value=0), y


def record_ids(task: Task, given: Any) -> Hashes | None:
    """(n,) hashes of the ids of the records that `train_data()` gave; None if the task has none.

    Raises:
        TaskError: `record_ids` raised, or what it gives does not identify records.
    """
    function: Any = task.record_ids
    if function is None:
        return None
    where = f"{task.name}: record_ids()"
    if not callable(function):
        raise TaskError(f"{task.name}: record_ids is {describe(function)}, expected a function")
    with user_errors("record_ids()", task.path):
        ids = function(given) if inspect.signature(function).parameters else function()
        if isinstance(ids, range) or type(ids).__name__ == "RangeIndex":
            raise TaskError(
                f"{where} gives row numbers, which change as records come and go; give an id that "
                "stays with each record, such as its case number"
            )
        if isinstance(ids, str | set | Mapping) or not isinstance(ids, Iterable):
            raise TaskError(f"{where} gives {describe(ids)}, expected a list of one id per record")
        texts = [_id_text(one, where) for one in (ids.tolist() if hasattr(ids, "tolist") else ids)]
    return np.frombuffer(b"".join(blake3(text.encode()).digest(8) for text in texts), "<u8")


def check_id_count(ids: Hashes | None, records: int) -> None:
    """Require as many ids as records, if there are any.

    Raises:
        TaskError: they are more or fewer.
    """
    if ids is not None and len(ids) != records:
        raise TaskError(f"record_ids() gives {len(ids):,} ids for {records:,} records")


def with_labels(train: Data, ids: Hashes) -> tuple[Data, Hashes]:
    """The records that have a class, and their ids; a learner would drop the others alone.

    Raises:
        TaskError: there are more or fewer ids than records.
    """
    check_id_count(ids, count(train))
    if not isinstance(train, tuple) or train[1].ndim != 1 or train[1].dtype.kind != "i":
        return train, ids
    rows = np.flatnonzero(train[1] != IGNORED)
    return (subset(train, rows), ids[rows]) if 0 < len(rows) < len(ids) else (train, ids)


def valid_records(given: Any, schema: Schema, like: Arrays) -> tuple[Arrays, Rows] | None:
    """The valid records of (x, y) and their rows; None for data in another form.

    One bad record must decide neither whether the others of a reload are trained on, nor their
    types. So those are taken from `like`, the data of the start.
    """
    if not is_pair(given) or len(given[0]) != len(given[1]):
        return None
    x = _numbers(given[0], {})
    y = _numbers(given[1], {name: number for number, name in enumerate(schema.classes)})
    if y.shape[1:] == (1,) and like[1].ndim == 1:
        y = y[:, 0]
    is_valid = _fits(x, like[0].dtype) & _fits(y, like[1].dtype)
    if like[1].dtype.kind == "i":
        is_valid &= _each((y >= 0) | ((y == IGNORED) & (y.ndim > 1)))
    rows = np.flatnonzero(is_valid)
    return (x[rows].astype(like[0].dtype), y[rows].astype(like[1].dtype)), rows


def _numbers(values: Any, classes: Mapping[str, int]) -> NDArray[Any]:
    """An array of numbers, with NaN for each cell that is none."""
    if (array := np.asarray(on_host(values))).dtype.kind in "biuf":
        return array

    def number(cell: Any) -> float:
        try:
            return float(classes[cell] if classes and isinstance(cell, str) else cell)
        except KeyError, TypeError, ValueError, OverflowError:
            return np.nan

    return np.array([number(cell) for cell in np.asarray(values, object).flat]).reshape(array.shape)


def _fits(array: NDArray[Any], dtype: np.dtype[Any]) -> NDArray[np.bool_]:
    """(n,) whether this type holds all values of a row."""
    with np.errstate(all="ignore"):
        converted = array.astype(dtype, copy=False)
    return _each(np.isfinite(converted) if dtype.kind == "f" else converted == array)


def _each(holds: NDArray[np.bool_]) -> NDArray[np.bool_]:
    return np.asarray(holds.all(axis=tuple(range(1, holds.ndim))))


def _id_text(value: Any, where: str) -> str:
    """7, 7.0 and "7" are one id: a table's column changes its type with other rows."""
    if isinstance(value, Integral) or (isinstance(value, float) and value.is_integer()):
        return str(int(value))
    if isinstance(value, str):
        text = nfc(value.strip())
        return str(int(text)) if text.isdecimal() else text
    if value is None or isinstance(value, float):
        return ""
    if repr(value).startswith("<"):  # an address, which differs at every start
        raise TaskError(f"{where} has {describe(value)}, expected texts or whole numbers")
    return str(value)


def _is_listed(names: Any) -> bool:
    return isinstance(names, list | tuple | range | dict)


def _holds_arrays(value: Any) -> bool:
    if isinstance(value, Mapping):
        return any(map(_holds_arrays, value.values()))
    if isinstance(value, list | tuple):
        return any(map(_holds_arrays, value))
    return hasattr(value, "tolist")
