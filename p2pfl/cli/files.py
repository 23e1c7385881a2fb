"""`p2pfl init` writes a task template; `p2pfl export` saves a trained model."""

from __future__ import annotations

import json
from pathlib import Path

import click

from p2pfl.cli.completion import state_dirs
from p2pfl.cli.options import json_option
from p2pfl.cli.output import echo, progress_note
from p2pfl.text import printable

_LARGE_BYTES = 100_000_000
"""A checkpoint of this size takes seconds to read and write."""

_QUIET = click.option("--quiet", is_flag=True, help="Print nothing but errors.")


@click.command(
    epilog="""\b
Example:
  p2pfl init my_task.py
  p2pfl node my_task.py
  pytest test_my_task.py
"""
)
@click.argument("path", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--numpy", "kind", flag_value="numpy", help="A model in numpy; never needs torch.")
@click.option("--torch", "kind", flag_value="torch", default=True, help="A torch module (default).")
@click.option("--overwrite", is_flag=True, help="Replace the file if it exists.")
@json_option
@_QUIET
def init(path: Path, kind: str, overwrite: bool, as_json: bool, quiet: bool) -> None:
    """Write a task file to start from: a model and its data.

    A pytest file is written next to it unless one exists. It trains the task on simulated nodes
    while some of them fail.
    """
    from p2pfl.learning.template import write_template, write_test

    write_template(path, kind, overwrite=overwrite)
    test = write_test(path)
    if as_json:
        echo(json.dumps({"file": str(path), "kind": kind, "test": test and str(test)}))
    elif not quiet:
        written = f"{path} and {test}" if test else f"{path}"
        echo(f"wrote {written}; put your model and data in, then: p2pfl node {path}")


@click.command(
    epilog="""\b
Examples:
  p2pfl export ~/.local/state/p2pfl/kitchen/laptop model.safetensors
  p2pfl export runs/demo/n1 model.npz
"""
)
@click.argument("state_dir", type=click.Path(path_type=Path), shell_complete=state_dirs)
@click.argument("out", type=click.Path(path_type=Path))
@click.option("--overwrite", is_flag=True, help="Replace OUT if it exists.")
@json_option
@_QUIET
def export(state_dir: Path, out: Path, overwrite: bool, as_json: bool, quiet: bool) -> None:
    """Save the trained model of STATE_DIR as OUT (.safetensors or .npz), with parameter names.

    The node may keep running; its latest checkpoint is exported.
    """
    from p2pfl.lan.checkpoint_file import export as save

    with progress_note("exporting the model", quiet=quiet or _size(state_dir) < _LARGE_BYTES):
        found = save(state_dir, out, overwrite=overwrite)
    values, swarm, age = found.saved.weights.size, found.about["swarm"], found.saved.age
    if as_json:
        echo(json.dumps({"file": str(out), "parameters": values, "swarm": swarm, "age": age}))
    elif not quiet:
        echo(f"wrote {out}: {values:,} weights of swarm '{printable(swarm)}', age {age}")


def _size(state_dir: Path) -> int:
    """Return the total bytes of the files in a directory; 0 if it cannot be read."""
    try:
        return sum(path.stat().st_size for path in state_dir.iterdir())
    except OSError:
        return 0
