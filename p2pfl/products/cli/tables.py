"""The commands for tables: `p2pfl spec` and `p2pfl predict`."""

from __future__ import annotations

import json
import os
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.config_options import (
    EMBEDDING_OPTIONS,
    FORMAT_OPTIONS,
    READING_OPTIONS,
    config_options,
)
from p2pfl.cli.models import (
    check_trained,
    choice_notes,
    describe_model,
    model_option,
    saved_node_argument,
)
from p2pfl.cli.new_files import check_new, overwrite_option, write_new
from p2pfl.cli.options import UserPath, json_option, quiet_option
from p2pfl.cli.output import echo
from p2pfl.config import TableConfig
from p2pfl.config.configuring import from_mapping
from p2pfl.errors import ConfigError, WireError
from p2pfl.support import shell
from p2pfl.support.text import one_line
from p2pfl.support.units import count_text, list_text

if TYPE_CHECKING:
    from p2pfl.products.tables.spec.spec import Spec

_SHOWN_CLASSES = 6
_SHOWN_FILES = 10


@click.command(
    epilog="""\b
Examples:
  p2pfl predict state new.csv --out predictions.csv
  p2pfl predict state scans/ --out predictions.csv
  p2pfl predict heart.safetensors new.xlsx --out predictions.csv
"""
)
@saved_node_argument("source", "MODEL")
@click.argument("table", type=UserPath(path_type=Path))
@click.option(
    "--out", type=UserPath(path_type=Path), help="A .csv or .tsv file. Default: standard output."
)
@click.option(
    "--threshold",
    multiple=True,
    metavar="CLASS=P",
    help="Name a class from this probability on, and not only where it is the likeliest.",
)
@model_option
@config_options(*FORMAT_OPTIONS, *EMBEDDING_OPTIONS)
@overwrite_option
@json_option
@quiet_option
def predict(
    source: Path,
    table: Path,
    model: str | None,
    out: Path | None,
    threshold: tuple[str, ...],
    overwrite: bool,
    as_json: bool,
    quiet: bool,
    **options: Any,
) -> None:
    """Write the rows of TABLE with a column `prediction`, and the probability of each class.

    MODEL is the name or state directory of a node on a table, or a file from `p2pfl export`.
    TABLE has the columns that it was trained on, in any order; it needs no label. For a model of
    images it may be a folder or one image.
    """
    import numpy as np

    from p2pfl.products.tables.model.predictions_file import predicted_names, predictions_csv
    from p2pfl.products.tables.model.predictor import embedders_for, predictor_of
    from p2pfl.products.tables.model.site import read_options
    from p2pfl.products.tables.model.thresholds import (
        chosen_classes,
        parse_thresholds,
    )
    from p2pfl.products.tables.task.resuming import EMBEDDINGS
    from p2pfl.saved_models import read_model

    if out is None and as_json:
        raise ConfigError("--json describes a written file; add --out FILE")
    if out is not None:
        if out.suffix.lower() not in (".csv", ".tsv"):
            raise ConfigError(f"--out {out}: predictions are written as .csv or .tsv")
        check_new(out, overwrite=overwrite, inputs=(table,))
    saved = read_model(source, model)
    if saved.chosen is not None:
        check_trained(source, saved.chosen, model)
    config = _table_config(options)
    if config.embedding_cache is None and os.access(source / EMBEDDINGS, os.W_OK):
        config = config.model_copy(update={"embedding_cache": str(source / EMBEDDINGS)})
    predictor = predictor_of(saved, source, embedders_for(source, config, quiet=quiet))
    classes = predictor.spec.classes
    thresholds = parse_thresholds(threshold, classes)
    rows, cells = predictor.read(table, read_options(config))
    outputs = predictor.outputs(rows)
    chosen = chosen_classes(outputs, thresholds) if classes else None
    separator = "\t" if out is not None and out.suffix.lower() == ".tsv" else cells.separator
    data = predictions_csv(cells, classes, outputs, separator, chosen)
    notes = [*rows.notes, *rows.warnings, *predictor.cautions(rows)]
    known = outputs[~np.isin(rows.row_numbers, list(rows.unreadable))]
    if absent := _absent_classes_note(saved.about, classes):
        notes.append(absent)
    if unreadable := list(rows.unreadable.values()):
        count = count_text(len(unreadable), "row")
        echo(f"warning: no prediction for {count}: {list_text(unreadable, _SHOWN_FILES)}", err=True)
    if saved.chosen is not None:
        notes += choice_notes(source, saved.chosen, model)
    for note in () if quiet else notes:
        echo(f"note: {note}", err=True)
    if out is None:
        _print_table(data)
        return
    write_new(out, data)
    names = () if chosen is None else predicted_names(classes, outputs, chosen)
    counts = Counter(filter(None, names))
    if as_json:
        facts = {"file": str(out), "rows": rows.rows, "label": predictor.label, "classes": counts}
        echo(json.dumps(facts))
    elif not quiet:
        found = ", ".join(f"{name} {count:,}" for name, count in counts.most_common(_SHOWN_CLASSES))
        if len(counts) > _SHOWN_CLASSES:
            found += ", ..."
        if not classes and len(known):
            found = f"from {known.min():.6g} to {known.max():.6g}"
        echo(f"wrote {out}: {predictor.label} for {len(known):,} rows ({found})")
        if saved.chosen is not None:
            echo(describe_model(saved.chosen))


def _absent_classes_note(about: Mapping[str, str], classes: Sequence[str]) -> str:
    """Only a seal tells which classes the sites have."""
    from p2pfl.core.results.provenance import decode_seal
    from p2pfl.report.descent import descent_of
    from p2pfl.storage.provenance_text import SEAL

    try:
        return one_line(descent_of(decode_seal(about.get(SEAL, "")), classes).class_warning)
    except WireError:
        return ""


@click.command(
    epilog="""\b
Examples:
  p2pfl spec patients.csv --label disease --negative 0
  p2pfl node patients.csv --spec spec.toml    at every site
  p2pfl spec state                            what a swarm agreed on
"""
)
@click.argument("sources", metavar="TABLE...", nargs=-1, required=True, type=UserPath())
@click.option(
    "--out",
    type=UserPath(path_type=Path),
    default="spec.toml",
    show_default=True,
    help="The file to write.",
)
@config_options(*READING_OPTIONS)
@click.option(
    "--private",
    is_flag=True,
    help="The small model that --epsilon trains; lets sites without --epsilon mix with those.",
)
@overwrite_option
@json_option
@quiet_option
def spec(
    sources: tuple[str, ...],
    out: Path,
    private: bool,
    overwrite: bool,
    as_json: bool,
    quiet: bool,
    **options: Any,
) -> None:
    """Write a spec: an editable file that says how each column is encoded.

    It is made from one or several tables, or taken from a state directory or an exported model.
    Sites that are given it with --spec use it as it is; --epsilon and the byzantine fault model
    need one. It holds means, quantiles and levels of the tables: read it before you pass it on.
    """
    from p2pfl.products.tables.spec.spec_file import spec_text

    check_new(out, overwrite=overwrite, inputs=tuple(map(Path, sources)))
    config = _table_config(options)
    found, warnings = _spec_of(sources, config, private=private, quiet=quiet or as_json)
    write_new(out, spec_text(found.for_privacy() if private else found).encode(), private=False)
    if as_json:
        facts = {"file": str(out), "label": found.label.name, "columns": found.kinds}
        echo(json.dumps(facts | {"warnings": warnings}))
    elif not quiet:
        for warning in warnings:
            echo(warning)
        echo(f"wrote {out}; read it, then at every site: p2pfl node TABLE --spec {shell.path(out)}")


def _table_config(options: dict[str, Any]) -> TableConfig:
    given = {name: value for name, value in options.items() if value not in (None, ())}
    return from_mapping(given, TableConfig, where="options")


def _spec_of(
    sources: tuple[str, ...], config: TableConfig, *, private: bool, quiet: bool
) -> tuple[Spec, list[str]]:
    """Fit a spec to tables, or take that of a model; also return the warnings of their nodes."""
    from p2pfl.product_loader import is_folder
    from p2pfl.products.loading import load
    from p2pfl.products.tables.analytics.rehearsal import fit_and_check, private_refusals
    from p2pfl.products.tables.model.site import Site
    from p2pfl.products.tables.reading.reading import describe, is_table

    if len(sources) == 1 and not is_table(sources[0]):
        if config != TableConfig():
            raise ConfigError(f"{sources[0]} is no table (csv, tsv, xlsx, parquet)")
        return load(sources[0]).spec, []
    if config.label is None and not all(map(is_folder, sources)):
        raise ConfigError("name the column to predict with --label COLUMN")
    sites = {}
    for source in sources:
        sites[source] = site = Site(Path(source), config)
        for line in () if quiet else describe(site.table):
            echo(line)
    found, warnings = fit_and_check(sites)
    if private:
        warnings += private_refusals(sites, config, found)
    return found, warnings


def _print_table(data: bytes) -> None:
    """A pipe gets the exact bytes, a terminal only what is printable."""
    if sys.stdout.isatty():
        for line in data.decode("utf-8-sig").splitlines():
            echo(line.expandtabs())
    else:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()
