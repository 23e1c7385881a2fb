"""Runs an ONNX file in onnxruntime, and compares it with what `predict` gives for the same rows."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.products.tables.columns.table import Dates, Numbers, name_key
from p2pfl.products.tables.kinds.date import DateSpec
from p2pfl.products.tables.kinds.number import NumberSpec
from p2pfl.products.tables.onnx.model import PREDICTION, PROBABILITIES, UNKNOWN, Conversion
from p2pfl.products.tables.spec.spec import NumberLabel

TOLERANCE = 1e-5
"""Of a probability; of a quantity, in its standard deviations."""

_MADE_UP_ROWS = 1000
_CELLS_AT_ONCE = 1 << 16
"""Bounds the memory of a run."""
_DAYS = -25_000, 80_000
"""Made-up dates lie between these days since 1970, which are in 1901 and 2189."""


@dataclass(frozen=True)
class Comparison:
    """How an ONNX file differs from `predict`, in the unit of `TOLERANCE`.

    Attributes:
        gap: the largest difference among the rows whose values the file lists.
        unlisted_rows, unlisted_gap: the number of the other rows, and their largest difference.
    """

    rows: int
    gap: float
    unlisted_rows: int
    unlisted_gap: float


class Checker:
    """Compares the file of a conversion with its predictor.

    Both comparisons raise `ConfigError` if they differ by more than `TOLERANCE`.
    """

    def __init__(self, conversion: Conversion, file: bytes) -> None:
        self._conversion = conversion
        self._predictor = conversion.predictor
        self._session = open_session(file)

    def on_made_up_rows(self) -> Comparison:
        """Compare them on rows with every listed text, every knot, far values and missing ones."""
        rng = np.random.default_rng(0)
        values: dict[str, NDArray[Any]] = {}
        for column in self._predictor.spec.columns:
            if isinstance(column, DateSpec):
                values[column.name] = _iso(_numbers(column, rng).clip(*_DAYS))
            elif isinstance(column, NumberSpec):
                values[column.name] = np.r_[
                    _numbers(column, rng), self._conversion.codes[column.name]
                ]
            else:
                values[column.name] = np.array(
                    list(self._conversion.spellings[column.name]), object
                )
        count = max(_MADE_UP_ROWS, *map(len, values.values()))
        feed = {name: rng.permutation(np.resize(one, count)) for name, one in values.items()}
        table, _ = self._predictor.read({name: one.tolist() for name, one in feed.items()})
        # the reader numbers rows from 1, and skips those in which nothing has a value
        feed = {name: one[table.row_numbers - 1] for name, one in feed.items()}
        return self._compare(feed, self._predictor.outputs(table))

    def on_table(self, path: Path) -> Comparison:
        """Compare them on a table, whose categories the file gets as they are written there.

        Raises:
            TaskError: the table cannot be read.
        """
        table, cells = self._predictor.read(path)
        written = dict(zip(map(name_key, cells.header), cells.columns, strict=True))
        feed: dict[str, NDArray[Any]] = {}
        for key, spec in self._predictor.spec.features.items():
            column = table.features.get(key) or spec.empty(table.rows)
            if isinstance(column, Numbers | Dates):
                feed[spec.name] = _iso(column.values) if spec.kind == "date" else column.values
            else:
                feed[spec.name] = np.array(list(written.get(key, [""] * table.rows)), object)
        return self._compare(feed, self._predictor.outputs(table))

    def _compare(self, feed: Mapping[str, NDArray[Any]], wanted: NDArray[np.float64]) -> Comparison:
        got = self._run(feed, len(wanted))
        label = self._predictor.spec.label
        if isinstance(label, NumberLabel):
            gaps = np.abs(got[PREDICTION] - wanted) / label.deviation
        else:
            gaps = np.abs(got[PROBABILITIES] - wanted).max(axis=1)
        is_unlisted = got.get(UNKNOWN, np.zeros(len(gaps))) > 0
        gap = float(gaps[~is_unlisted].max(initial=0))
        if not gap <= TOLERANCE:
            raise ConfigError(
                f"nothing was written: the ONNX file would differ from `p2pfl predict` by "
                f"{gap:.2g}, and {TOLERANCE:g} is allowed; `p2pfl serve` answers other programs "
                "with this model"
            )
        unlisted = gaps[is_unlisted]
        return Comparison(len(gaps), gap, len(unlisted), float(unlisted.max(initial=0)))

    def _run(self, feed: Mapping[str, NDArray[Any]], rows: int) -> dict[str, NDArray[Any]]:
        step = max(_CELLS_AT_ONCE // len(feed), 1)
        batches: Sequence[Sequence[NDArray[Any]]] = [
            self._session.run(None, {name: one[at : at + step] for name, one in feed.items()})
            for at in range(0, rows, step)
        ]
        names = [output.name for output in self._session.get_outputs()]
        return dict(zip(names, map(np.concatenate, zip(*batches, strict=True)), strict=True))


def open_session(file: bytes) -> Any:
    """Load an ONNX file into onnxruntime, which then sends nothing anywhere."""
    # Its official builds report their use to Microsoft, unless this is set before the import.
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    import onnxruntime

    onnxruntime.disable_telemetry_events()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return onnxruntime.InferenceSession(file, options, ["CPUExecutionProvider"])


def _numbers(spec: NumberSpec, rng: np.random.Generator) -> NDArray[np.float64]:
    near = spec.mean + spec.deviation * rng.normal(0, 1.5, _MADE_UP_ROWS // 2)
    far = spec.mean + spec.deviation * np.array([-20.0, 20.0])
    return np.concatenate([spec.knots, near, far, np.full(_MADE_UP_ROWS // 50, np.nan)])


def _iso(days: NDArray[np.float64]) -> NDArray[Any]:
    """Days since 1970 as the texts that the file takes."""
    milliseconds = np.round(np.nan_to_num(days) * 86_400_000).astype("datetime64[ms]")
    return np.where(np.isnan(days), "", np.datetime_as_string(milliseconds)).astype(object)
