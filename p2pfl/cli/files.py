"""`p2pfl init` writes a task template; `p2pfl export` saves a trained model."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.export_source import export_source
from p2pfl.cli.models import (
    check_trained,
    choice_notes,
    describe_model,
    model_option,
)
from p2pfl.cli.options import UserPath, allow_code, json_option, missing_packages, quiet_option
from p2pfl.cli.output import echo, progress_note
from p2pfl.cli.product_parts import products
from p2pfl.core.generations import steps_of
from p2pfl.errors import ConfigError
from p2pfl.product_loader import SPEC_FACT
from p2pfl.support.text import printable

if TYPE_CHECKING:
    from p2pfl.ports import Checkpoint
    from p2pfl.storage.checkpoint_file import CheckpointFile

_LARGE_BYTES = 100_000_000
"""A checkpoint of this size takes seconds to read and write."""


@click.command(
    epilog="""\b
Example:
  p2pfl init my_task.py
  p2pfl node my_task.py
  pytest test_my_task.py
"""
)
@click.argument("path", type=UserPath(dir_okay=False, path_type=Path))
@click.option("--numpy", "kind", flag_value="numpy", help="A model in numpy; never needs torch.")
@click.option("--torch", "kind", flag_value="torch", default=True, help="A torch module (default).")
@click.option("--overwrite", is_flag=True, help="Replace the file if it exists.")
@json_option
@quiet_option
def init(path: Path, kind: str, overwrite: bool, as_json: bool, quiet: bool) -> None:
    """Write a task file to start from: a model and its data.

    A pytest file is written next to it unless one exists. It trains the task on simulated nodes
    while some of them fail.
    """
    from p2pfl.learning.task.template import write_template, write_test

    write_template(path, kind, overwrite=overwrite)
    test = write_test(path)
    if as_json:
        echo(json.dumps({"file": str(path), "kind": kind, "test": test and str(test)}))
    elif not quiet:
        written = f"{path} and {test}" if test else f"{path}"
        echo(f"wrote {written}; put your model and data in, then: p2pfl node {path}")
        if kind == "torch" and (missing := missing_packages("torch")):
            echo(f"it needs {missing}, or write it again with --numpy --overwrite")


@click.command(
    epilog="""\b
Examples:
  p2pfl export laptop model.safetensors
  p2pfl export north model.onnx
  p2pfl export runs/demo/n1 model.npz
  p2pfl export runs/demo/n1 best.npz --model best
  p2pfl export runs/demo/n1 mine.npz --mine
  p2pfl export state adapter --pretrained --task lora.py
"""
)
@export_source
@click.argument("out", type=UserPath(path_type=Path))
@model_option
@click.option("--mine", is_flag=True, help="Fine-tune it on this device's data first.")
@click.option(
    "--steps",
    type=click.IntRange(1),
    help="Local steps of --mine. Default: as many as do best on this device's test data.",
)
@click.option(
    "--pretrained",
    is_flag=True,
    help="OUT is a folder for from_pretrained of transformers or peft.",
)
@click.option(
    "--task",
    type=UserPath(),
    metavar="FILE",
    help="The node's task file, which --mine and --pretrained run.",
)
@click.option(
    "--levels",
    multiple=True,
    metavar="FILE",
    type=UserPath(path_type=Path),
    help="For .onnx: a table with rare values of categories, to list in OUT. Repeatable.",
)
@allow_code
@click.option("--overwrite", is_flag=True, help="Replace OUT if it exists.")
@json_option
@quiet_option
def export(
    state_dir: Path,
    out: Path,
    model: str | None,
    mine: bool,
    steps: int | None,
    pretrained: bool,
    task: str | None,
    levels: tuple[Path, ...],
    allow_code: bool,
    overwrite: bool,
    as_json: bool,
    quiet: bool,
) -> None:
    """Save a node's trained model as OUT (.safetensors or .npz), with parameter names.

    The file has all that load_state_dict needs: shared, private and frozen values and statistics.
    Its metadata say when the model was trained, by whom, and its score.
    A running node saves first. A member on another device gives only the shared values.

    A table's model can also be saved as .onnx, which holds the encoding of its columns and runs
    without p2pfl.
    """
    if steps is not None and not mine:
        raise ConfigError("--steps is for --mine; add that, or leave it out")
    if out.suffix.lower() == ".onnx":
        if mine or pretrained or task:
            raise ConfigError(
                "an .onnx file is for tables; leave --mine, --pretrained and --task out"
            )
        products.export_onnx(
            state_dir,
            out,
            model=model,
            levels=levels,
            overwrite=overwrite,
            as_json=as_json,
            quiet=quiet,
        )
        return
    if levels:
        raise ConfigError("--levels is for an .onnx file; any other export finds all values itself")
    from p2pfl.ports import BLUEPRINT
    from p2pfl.storage import export as exporting
    from p2pfl.storage import state_files
    from p2pfl.storage.kept_models import choose_model

    tuning: dict[str, Any] = {}

    def check(found: CheckpointFile) -> None:
        if not (mine or found.layout.is_opaque):  # --mine trains it; the other has its own error
            check_trained(state_dir, found, model)

    def run_task(found: CheckpointFile) -> Checkpoint:
        from p2pfl.cli.device_stats import device_data, personal_model

        if SPEC_FACT in found.about:
            raise ConfigError(
                "--mine and --pretrained need a task file; export a table's model plainly"
            )
        data = device_data(state_dir, found, task, allow_code=allow_code)
        if mine and data.parts.task.is_private:
            echo(
                "--mine adds no noise: epsilon does not cover this model, so keep it here", err=True
            )
        saved, scores = personal_model(data, found, steps if mine else 0, quiet=quiet)
        tuning.update(scores)
        if pretrained:
            from p2pfl.learning.task.pretrained import save_pretrained

            save_pretrained(data.parts, out)
        if mine:  # the score was of the model before
            return replace(saved, provenance=replace(found.saved.provenance, score=None))
        return saved

    def rebuild_loop(found: CheckpointFile) -> Checkpoint:
        from p2pfl.core.parameters.parameters import names_in
        from p2pfl.learning.task.pretrained import save_rebuilt

        classes = list(names_in(found.about, "classes"))
        save_rebuilt(found.saved.learner, exporting.whole_model(state_dir, found), classes, out)
        return found.saved

    is_quick = not (mine or pretrained) and _size(state_dir) < _LARGE_BYTES
    with progress_note("exporting the model", quiet=quiet or is_quick or mine):
        state_files.request_export(state_dir, model)
        if not pretrained:
            change = run_task if mine else None
            found = exporting.export(
                state_dir, out, model=model, overwrite=overwrite, check=check, change=change
            )
        elif out.is_file() or (out.exists() and not overwrite):
            raise ConfigError(f"{out} exists; give another name, or --overwrite for a folder")
        else:
            found = choose_model(state_dir, model)
            check(found)
            is_described = BLUEPRINT in found.saved.learner and not (mine or task)
            saved = rebuild_loop(found) if is_described else run_task(found)
            exporting.write_provenance(out, exporting.fine_tuned(found, saved) if mine else found)
    values, swarm, age = found.saved.weights.size, found.about["swarm"], steps_of(found.saved.age)
    facts = {"file": str(out), "parameters": values, "swarm": swarm, "age": age}
    text = f"wrote {out}: {values:,} weights of swarm '{printable(swarm)}', age {age}"
    facts["model"] = found.about["chosen_as"]
    facts["contributors"] = dict(found.saved.provenance.contributors)
    if model or found.saved.provenance.contributors or found.saved.provenance.denied_trainers:
        text += f"\n{describe_model(found)}"
    notes = choice_notes(state_dir, found, model) + tuning.pop("notes", [])
    facts["notes"] = notes
    text += "".join(f"\nnote: {note}" for note in notes)
    if mine:
        from p2pfl.cli.device_stats import tuning_text

        facts |= tuning
        text += f"\n{tuning_text(tuning)}"
    if as_json or not quiet:
        echo(json.dumps(facts) if as_json else text)


def _size(state_dir: Path) -> int:
    """Return the total bytes of the files in a directory; 0 if it cannot be read."""
    try:
        return sum(path.stat().st_size for path in state_dir.iterdir())
    except OSError:
        return 0
