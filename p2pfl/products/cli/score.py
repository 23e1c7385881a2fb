"""`p2pfl score MODEL... FILE`: how well models do on the same labelled rows."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.completion import state_dirs
from p2pfl.cli.config_options import EMBEDDING_OPTIONS, FORMAT_OPTIONS, config_options
from p2pfl.cli.options import UserPath, json_option, quiet_option
from p2pfl.cli.output import echo, table_lines
from p2pfl.config import TableConfig
from p2pfl.config.configuring import from_mapping
from p2pfl.errors import ConfigError

if TYPE_CHECKING:
    from p2pfl.products.tables.columns.table import Table
    from p2pfl.products.tables.model.overlap import Overlap
    from p2pfl.products.tables.report.scoring import Score
    from p2pfl.report.estimates import Estimate

_TITLES = {"auc": "AUC", "log_loss": "log loss", "rmse": "RMSE", "mae": "MAE", "r2": "R²"}
_VERDICTS = {"better": "better", "worse": "worse", "unclear": "no clear difference"}


@click.command(
    epilog="""\b
Examples:
  p2pfl score north march.csv
  p2pfl score north:run-1 north:run-2 march.csv
  p2pfl score old.safetensors north march.csv --json
"""
)
@click.argument("models", metavar="MODEL...", nargs=-1, required=True, shell_complete=state_dirs)
@click.argument("file", type=UserPath(path_type=Path))
@click.option("--label", metavar="COLUMN", help="The true values. Default: as in training.")
@click.option(
    "--group",
    metavar="COLUMN",
    help="Rows with the same value are not independent. Default: an identifier that repeats.",
)
@config_options(*FORMAT_OPTIONS, *EMBEDDING_OPTIONS)
@json_option
@quiet_option
def score(models: tuple[str, ...], file: Path, as_json: bool, quiet: bool, **options: Any) -> None:
    """Score models on the labelled rows of FILE, and compare each further one with the first.

    MODEL is the name or state directory of a node on a table, or a file from `p2pfl export`.
    NODE:NAME takes one of those that `p2pfl models NODE` lists. FILE is a table with the label,
    or a folder with a folder of images for each class.
    """
    from p2pfl.products.tables.model.labelled_rows import apply_models
    from p2pfl.products.tables.model.predictor import embedders_for, predictor_of
    from p2pfl.products.tables.model.site import read_options
    from p2pfl.products.tables.report.scoring import scores_of
    from p2pfl.products.tables.serving.served_model import model_id
    from p2pfl.saved_models import read_model
    from p2pfl.storage.identity import IDENTITY

    if len(set(models)) < len(models):
        raise ConfigError("a model is named twice; NODE:NAME takes another one of the same node")
    if (file / IDENTITY).is_file() or file.suffix.lower() in (".safetensors", ".npz"):
        raise ConfigError(f"{file} is a model; after the models, give a table with the label")
    given = {name: value for name, value in options.items() if value not in (None, ())}
    config = from_mapping(given, TableConfig, where="options")
    paths, predictors, ids = {}, {}, {}
    for name in models:
        paths[name], choice = _path_and_choice(name)
        saved = read_model(paths[name], choice)
        embedders = embedders_for(paths[name], config, quiet=quiet)
        predictors[name] = predictor_of(saved, paths[name], embedders)
        ids[name] = model_id(saved, predictors[name])
    rows = apply_models(predictors, file, read_options(config))
    table = rows.tables[models[0]]
    groups = next(iter(table.groups), None) if config.group != "" else None
    scores = {
        name: scores_of(rows.truth, predicted, rows.classes, groups)
        for name, predicted in rows.predictions.items()
    }
    overlaps = {name: _overlap(paths[name], rows.tables[name]) for name in models}
    warnings, notes = _on_overlaps(overlaps, paths)
    warnings += [*rows.warnings, *table.warnings]
    notes += table.notes
    notes += [note for name in models for note in predictors[name].cautions(rows.tables[name])]
    if groups is not None:
        notes.append(f"the intervals allow for rows that have the same '{groups.name}'")
    if rows.classes and "auc" not in scores[models[0]]:
        notes.append("there is no AUC, since it needs 10 rows of a class and 10 of others")
    notes = list(dict.fromkeys(notes))
    if as_json:
        trained = {name: found and found.matches for name, found in overlaps.items()}
        entries = [
            {"model": name, "id": ids[name], "trained_rows": trained[name]}
            | _figures(scores[name], None if name == models[0] else scores[models[0]])
            for name in models
        ]
        facts = {"file": str(file), "rows": table.rows, "label": predictors[models[0]].label}
        echo(json.dumps(facts | {"models": entries, "warnings": warnings, "notes": notes}))
        return
    echo(f"{table.rows:,} rows of {table.source}; in brackets the 95 % intervals")
    for line in _lines(scores, ids):
        echo(line)
    for note in () if quiet else notes:
        echo(f"note: {note}", err=True)
    for warning in warnings:
        echo(f"warning: {warning}", err=True)


def _path_and_choice(word: str) -> tuple[Path, str | None]:
    """Read MODEL or NODE:NAME; a path that exists may have a colon of its own."""
    from p2pfl.cli.resolve import path_of

    whole = path_of(word)
    node, _, choice = word.rpartition(":")
    is_choice = bool(node and choice) and Path(choice).name == choice
    return (path_of(node), choice) if is_choice and not whole.exists() else (whole, None)


def _overlap(path: Path, table: Table) -> Overlap | None:
    """How many of these rows a node has trained on; None if that is not known."""
    from p2pfl.products.tables.model.memory import load_memory
    from p2pfl.products.tables.model.overlap import overlap

    memory = load_memory(path) if path.is_dir() else None
    if memory is None:
        return None
    found = overlap(memory.history, table)
    return None if memory.history.is_partial and not found.is_clear else found


def _on_overlaps(
    overlaps: Mapping[str, Overlap | None], paths: Mapping[str, Path]
) -> tuple[list[str], list[str]]:
    """Warnings and notes; they name the node, which does not know which model had which rows."""
    warnings, notes = [], []
    for name, found in overlaps.items():
        node = paths[name].absolute().name
        if found is None:
            notes.append(f"it is not known whether {name} has trained on these rows")
        elif found.is_clear:
            warnings.append(
                f"{node} has trained on {found.matches:,} of these {found.rows:,} rows, so a model "
                "that has learnt them scores too well; score rows that are newer than the models"
            )
        elif found.matches:
            notes.append(
                f"{node} has trained on rows that equal {found.matches:,} of these, which may be "
                "chance"
            )
    return list(dict.fromkeys(warnings)), notes


def _figures(own: Mapping[str, Score], first: Mapping[str, Score] | None) -> dict[str, Any]:
    figures: dict[str, Any] = {"scores": {key: asdict(one.estimate) for key, one in own.items()}}
    if first is not None:
        figures["differences"] = {
            key: asdict(one.minus(first[key])) | {"verdict": one.verdict(first[key])}
            for key, one in own.items()
            if key in first
        }
    return figures


def _lines(scores: Mapping[str, Mapping[str, Score]], ids: Mapping[str, str]) -> Iterator[str]:
    """A table with a column for each model, and one of differences for each further model."""
    keys = list(dict.fromkeys(key for own in scores.values() for key in own))
    rows = [{"": "model"} | dict(ids)]
    for key in keys:
        cells = {name: _text(own[key].estimate) for name, own in scores.items() if key in own}
        rows.append({"": _title(key)} | dict.fromkeys(scores, "-") | cells)
    yield ""
    yield from table_lines(rows)
    (first_name, first), *others = scores.items()
    for name, own in others:
        heading = f"{name} minus {first_name}"
        yield ""
        yield from table_lines(
            [
                {
                    "": _title(key),
                    heading: _text(one.minus(first[key]), sign="+"),
                    "verdict": _VERDICTS[one.verdict(first[key])],
                }
                for key, one in own.items()
                if key in first
            ]
        )


def _title(key: str) -> str:
    return _TITLES.get(key) or key.replace("recall:", "recall of ", 1)


def _text(estimate: Estimate, sign: str = "") -> str:
    """Three decimals; fewer of a large figure, and more of a tiny one."""
    figures = [one for one in asdict(estimate).values() if one is not None]
    size = max(map(abs, figures))
    digits = math.floor(math.log10(size)) if size else 0
    decimals = max(3 - digits, 0) if digits >= 0 else min(max(1 - digits, 3), 12)
    value, *ends = (f"{one:{sign},.{decimals}f}" for one in figures)
    return f"{value} ({' to '.join(ends)})"
