"""`p2pfl export NODE model.onnx` writes a table's model for other runtimes."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.cli.models import check_trained, choice_notes, describe_model
from p2pfl.cli.new_files import check_new, write_new
from p2pfl.cli.options import require_packages
from p2pfl.cli.output import echo
from p2pfl.errors import ConfigError, TaskError
from p2pfl.product_loader import SPEC_FACT
from p2pfl.support import shell
from p2pfl.support.units import count_text, list_text

if TYPE_CHECKING:
    from p2pfl.products.tables.model.predictor import Predictor
    from p2pfl.products.tables.onnx.check import Checker, Comparison


def export_onnx(
    source: Path,
    out: Path,
    *,
    model: str | None,
    levels: tuple[Path, ...],
    overwrite: bool,
    as_json: bool,
    quiet: bool,
) -> None:
    """Convert a model, compare the file with `predict`, and only then write it.

    Args:
        source: a state directory or an exported model.
        levels: tables with values of categories that the file is to list.

    Raises:
        ConfigError: ONNX cannot express the model, or the file cannot be written.
    """
    require_packages("an .onnx file", "onnx", "onnxruntime")
    from p2pfl.products.tables.model.predictor import predictor_of
    from p2pfl.products.tables.onnx.check import Checker
    from p2pfl.products.tables.onnx.model import AS_IN_TABLE, Conversion
    from p2pfl.saved_models import read_model
    from p2pfl.storage.export import export_metadata

    check_new(out, overwrite=overwrite)
    saved = read_model(source, model)
    if SPEC_FACT not in saved.about:
        raise ConfigError(
            f"{source} was not trained on a table; export it as .safetensors, load that into the "
            "task's module, and give this to torch.onnx.export"
        )
    if saved.chosen is not None:
        check_trained(source, saved.chosen, model)
    predictor = predictor_of(saved, source)
    further = _further_values(predictor, levels)
    conversion = Conversion(predictor, further)
    file = conversion.file(export_metadata(saved.chosen) if saved.chosen else saved.about)
    checker = Checker(conversion, file)
    made_up = checker.on_made_up_rows()
    notes = [f"the unit of '{name}' is {unit}" for name, unit in conversion.converted.items()]
    notes += _notes_on_levels(predictor, further)
    unit = "" if predictor.spec.classes else " standard deviations"
    own = _on_own_rows(checker, source, unit, notes)
    write_new(out, file)
    if saved.chosen is not None:
        notes += choice_notes(source, saved.chosen, model)
    spec = predictor.spec
    if as_json:
        checks = {"made_up_rows": asdict(made_up), "own_rows": own and asdict(own)}
        facts = {"file": str(out), "label": predictor.label, "classes": spec.classes}
        inputs = {"columns": spec.kinds, "units": conversion.units}
        echo(json.dumps(facts | inputs | {"checks": checks, "notes": notes}))
        return
    if not quiet:
        echo(
            f"wrote {out}: predicts {predictor.label} from {count_text(len(spec.kinds), 'column')}"
        )
        if saved.chosen is not None:
            echo(describe_model(saved.chosen))
        rows, gap = f"{made_up.rows:,} made-up rows", made_up.gap
        if own is not None:
            rows += f" and {own.rows - own.unlisted_rows:,} of this site's"
            gap = max(gap, own.gap)
        echo(f"onnxruntime and `p2pfl predict` differ by at most {gap:.1e}{unit} on {rows}")
        if AS_IN_TABLE in conversion.units.values():
            echo(f"its numbers are {AS_IN_TABLE}")
    for note in notes:
        echo(f"note: {note}", err=True)


def _further_values(predictor: Predictor, tables: tuple[Path, ...]) -> dict[str, list[str]]:
    """The different cells of the model's categories in some tables, by the key of the column."""
    from p2pfl.products.tables.columns.table import name_key
    from p2pfl.products.tables.reading.reading import read_for_prediction

    categories = {
        key: one for key, one in predictor.spec.features.items() if one.kind == "category"
    }
    values: dict[str, list[str]] = {}
    for table in tables:
        _, cells = read_for_prediction(table, {}, predictor.options)
        found = dict(zip(map(name_key, cells.header), cells.columns, strict=True))
        if not found.keys() & categories:
            names = list_text([one.name for one in categories.values()]) or "it has none"
            raise ConfigError(
                f"--levels {table} has no column that is a category of this model ({names}); name "
                "the columns in its first row, or leave it out"
            )
        for key in found.keys() & categories:
            values[key] = sorted({*values.get(key, ()), *found[key]})
    return values


def _notes_on_levels(predictor: Predictor, further: dict[str, list[str]]) -> list[str]:
    notes = []
    for key, column in predictor.spec.features.items():
        count = sum(bool(text) and not column.has_level(text) for text in further.get(key, ()))
        if count:
            notes.append(
                f"the file lists {count_text(count, 'value')} of '{column.name}' from --levels, "
                "which whoever gets it can read, and which no epsilon covers"
            )
        if column.kind == "category" and column.bucket_count:
            notes.append(
                f"a value of '{column.name}' that the file does not list loses its effect; the "
                "output unknown_levels shows such rows"
            )
    return notes


def _on_own_rows(checker: Checker, source: Path, unit: str, notes: list[str]) -> Comparison | None:
    """Compare on the table that the node has trained on, if it is still there; adds to `notes`."""
    from p2pfl.storage.state_files import read_task

    task = read_task(source).get("source", {}).get("path") if source.is_dir() else None
    if not isinstance(task, str) or not Path(task).is_file():
        return None
    try:
        found = checker.on_table(Path(task))
    except TaskError as error:
        notes.append(f"this site's rows were not compared: {error}")
        return None
    if found.unlisted_rows:
        notes.append(
            f"{found.unlisted_rows:,} of this site's {found.rows:,} rows have a rare value or "
            "spelling that the file does not list, and differ from `p2pfl predict` by up to "
            f"{found.unlisted_gap:.2g}{unit}; --levels {shell.quote(task)} lists those too"
        )
    return found
