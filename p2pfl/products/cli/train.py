"""`p2pfl train`: a model from the summed gradients of all sites of a roster."""

from __future__ import annotations

import io
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pfl.cli.models import state_dir_argument
from p2pfl.cli.new_files import check_new, overwrite_option, write_new
from p2pfl.cli.options import FloatRange, UserPath, json_option
from p2pfl.cli.output import echo
from p2pfl.errors import ConfigError
from p2pfl.products.cli import answers
from p2pfl.support import shell
from p2pfl.support.text import json_text

if TYPE_CHECKING:
    from p2pfl.products.sums.rules.question import Question


@click.command(
    epilog="""\b
Examples:
  p2pfl train north --out model.safetensors
  p2pfl train north --epsilon 1 --out model.safetensors
  p2pfl train south --question 4 --out model.safetensors
"""
)
@state_dir_argument
@click.option(
    "--epsilon",
    type=FloatRange(0.1, 10),
    help="Add noise, which the sites share, for this differential privacy of each row.",
)
@click.option(
    "--steps",
    type=click.IntRange(1, 500),
    help="The sums of gradients. Default: up to 100, and with --epsilon 30.",
)
@answers.question_option
@click.option("--out", type=UserPath(path_type=Path), help="Also write it as .safetensors.")
@overwrite_option
@json_option
@answers.quiet_option
def train(
    state_dir: Path,
    epsilon: float | None,
    steps: int | None,
    number: int | None,
    out: Path | None,
    overwrite: bool,
    as_json: bool,
    quiet: bool,
) -> None:
    """Train a model on the rows of all sites of a roster, by secure sums.

    It is an additive model of all columns of the spec, scored on the held-out rows of all sites
    together. Every site has to approve, and gets it for `p2pfl predict`, `serve` and `report`.
    Ctrl-C leaves the question open.
    """
    from p2pfl.products.roster.questions_folder import summed_model
    from p2pfl.products.tables.sums.sheet import wrapped
    from p2pfl.products.tables.sums.trained import Training, training_lines
    from p2pfl.storage import checkpoint_file

    if out is not None:
        if out.suffix.lower() != ".safetensors":
            raise ConfigError(f"--out {out}: the model is written as .safetensors")
        check_new(out, overwrite=overwrite)
    if number is None:
        values = answers.asked(state_dir, _question(state_dir, epsilon, steps), quiet=quiet)
    elif epsilon is None and steps is None:
        values = answers.earlier(state_dir, number, "train")
    else:
        raise ConfigError("--question asks nothing; leave out --epsilon and --steps")
    training = answers.parsed(Training, values)
    if out is not None:
        saved = summed_model(values)
        file = io.BytesIO()
        checkpoint_file.write(file, saved.arrays, {"format": "pt", **saved.about})
        check_new(out, overwrite=overwrite)  # days may have passed
        write_new(out, file.getvalue())
    if as_json:
        echo(json_text(training.model_dump(mode="json") | {"file": out and str(out)}))
        return
    for line in training_lines(training):
        echo(wrapped(line))
    if out is not None:
        echo(f"wrote {out}; `p2pfl report {shell.quote(str(out))}` describes it")
    elif number is None:
        echo(f"`p2pfl predict`, `serve` and `report` take it from {state_dir}")


def _question(state_dir: Path, epsilon: float | None, steps: int | None) -> Question:
    from p2pfl.products.cli.asking import privacy_of
    from p2pfl.products.tables.sums.arguments import Train
    from p2pfl.products.tables.sums.training import EXACT_STEPS, PRIVATE_STEPS

    budget = privacy_of(state_dir)
    if epsilon is None:
        if budget is not None:
            raise ConfigError(
                f"this node answers only with noise; give --epsilon, of {budget[0]:g} at most"
            )
        return Train(steps=steps or EXACT_STEPS).question()
    arguments = Train(steps=steps or PRIVATE_STEPS, epsilon=epsilon)
    if budget is not None:
        arguments = arguments.model_copy(update={"delta": budget[1]})
    return arguments.question()
