"""`p2pfl report` writes the report on a sealed model."""

from __future__ import annotations

import time
from pathlib import Path

import click

from p2pfl.cli.models import model_option, saved_node_argument
from p2pfl.cli.new_files import check_new, overwrite_option, write_new
from p2pfl.cli.options import UserPath, json_option, quiet_option
from p2pfl.cli.output import echo
from p2pfl.errors import ConfigError
from p2pfl.support.text import json_text, one_line

_CHECK_FAILED = 1


@click.command(
    epilog="""\b
Examples:
  p2pfl report north --out report.html
  p2pfl report heart.safetensors --json
"""
)
@saved_node_argument("source", "MODEL")
@click.option(
    "--out",
    type=UserPath(path_type=Path),
    help="The .html file to write. Default: report.html, and with --json none.",
)
@model_option
@overwrite_option
@json_option
@quiet_option
def report(
    source: Path, out: Path | None, model: str | None, overwrite: bool, as_json: bool, quiet: bool
) -> None:
    """Write a report on a sealed model, for readers who know no machine learning.

    MODEL is a node's name or state directory, or a file from `p2pfl export`. The weights and every
    signature are checked; if a check fails, the report says so and the exit status is 1. A model
    from `p2pfl train` gets a report too, with the scores of all sites together.
    """
    from p2pfl.core.results.provenance import SEALED
    from p2pfl.report import wording
    from p2pfl.report.content import make_report
    from p2pfl.report.page import alerts, render
    from p2pfl.saved_models import read_model
    from p2pfl.storage.provenance_text import SEAL

    if out is None and not as_json:
        out = Path("report.html")
    if out is not None:
        if out.suffix.lower() not in (".html", ".htm"):
            raise ConfigError(f"--out {out}: a report is .html; a browser prints that to PDF")
        check_new(out, overwrite=overwrite)
    saved = read_model(source, model)
    if model not in (None, SEALED) and SEAL not in saved.about:
        raise ConfigError(f"the model '{model}' is not sealed; leave out --model to get the result")
    made = make_report(saved, source, time.time())
    if out is not None:
        write_new(out, render(made).encode(), private=False)
    has_failed = made.verification.status == "failed"
    if as_json:
        echo(json_text(made.as_json()))
    elif not quiet:
        signed = ", all signatures valid" if made.verification.status == "verified" else ""
        echo(f"wrote {out}: model {made.model_id}{signed}")
        if made.descent.start:
            echo(one_line(f"  Run {made.run.number} began from {made.descent.start}."))
        for name, value, remark in wording.headline(made):
            echo(f"  {name}: {value}{f' ({remark})' if remark else ''}")
        if made.overall.focus and "auc" in made.overall.scores:
            echo("  This AUC pools the sites' records; a node prints the mean of the sites' AUCs.")
    for alert in alerts(made) if has_failed or not (quiet or as_json) else ():
        echo(
            one_line(f"{'p2pfl' if has_failed else 'note'}: {alert.title}. {alert.text}"), err=True
        )
    if has_failed:
        click.get_current_context().exit(_CHECK_FAILED)
