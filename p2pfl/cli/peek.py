"""`p2pfl peek TASK`: what a neighbour could read of this device's training data."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.completion import tasks
from p2pfl.cli.new_files import check_new, overwrite_option
from p2pfl.cli.options import FloatRange, UserPath, json_option
from p2pfl.cli.output import echo, progress_note
from p2pfl.errors import ConfigError, TaskError

if TYPE_CHECKING:
    from p2pfl.learning.private.inversion import Reading
    from p2pfl.scenario.sim_engine.peek import Peek

_ATTACK = "gradient inversion at the first dense layer (Phong et al. 2018; Fowl et al. 2022)"
_NEIGHBOURS = {"curious": "a neighbour that only listens", "trap": "one that plants trap weights"}
_NOTHING = "this attack reads nothing from this model; others may"
_LOW_RANK = (
    "no privacy, a neighbour that gets low rank: {recognised} of {records} records recognised in "
    "{steps} steps, about {by_chance} by chance; with epsilon it gets none"
)
_NO_LOW_RANK = (
    "low rank is not tried: that attack needs held-out records, and a large first dense layer"
)
_IMAGES, _ROWS, _COLUMNS = 10, 3, 6


@click.command(
    epilog="""\b
Examples:
  p2pfl peek digits
  p2pfl peek my_task.py --epsilon 8 --out read.png
"""
)
@click.argument("task", shell_complete=tasks)
@click.option(
    "--epsilon",
    type=FloatRange(0.1, 10),
    default=3.0,
    show_default=True,
    help="The differential privacy to compare with.",
)
@click.option(
    "--out",
    type=UserPath(dir_okay=False, path_type=Path),
    default="peek.png",
    show_default=True,
    help="The picture, if the records are images. It shows some of them.",
)
@overwrite_option
@json_option
def peek(task: str, epsilon: float, out: Path, overwrite: bool, as_json: bool) -> None:
    """Show what a neighbour could read of the training data of TASK, without and with --epsilon.

    Two attacks run in the simulator, against a slow device that sends its model after every step.
    A third looks for its records in the directions that an exchange of low rank shows.
    Nothing leaves this device, and no privacy budget is spent.
    """
    from p2pfl.learning.task import find_task
    from p2pfl.scenario.sim_engine.peek import Peek

    def say(text: str) -> None:
        echo(text, err=as_json)

    attacked, readings, results = Peek(find_task(task, allow_code=True)), {}, list[Any]()
    if _picture_shape(attacked):
        check_new(out, overwrite=overwrite)
    say(f"attack: {_ATTACK}")
    for level in (None, epsilon) if attacked.target else ():
        for name, neighbour in _NEIGHBOURS.items():
            title = f"{f'epsilon {level:g}' if level else 'no privacy'}, {neighbour}"
            try:
                with progress_note(title, quiet=as_json):
                    reading, steps = attacked.attack(name, level)
            except TaskError as error:
                if level is None:
                    raise
                say(f"epsilon {level:g} cannot be tried: {error}")
                break
            found = {"read": reading.read, "records": len(reading.records), "steps": steps}
            say("{}: {read} of {records} records read in {steps} steps".format(title, **found))
            results.append({"neighbour": name, "epsilon": level, **found})
            readings[title] = reading
    if any(result["read"] for result in results):
        say(_show(attacked, readings, out))
    else:
        say(_NOTHING if results else f"no dense layer receives the records, so {_NOTHING}")
    with progress_note("low rank", quiet=as_json):
        spanned = attacked.recognise()
    low_rank = spanned and spanned._asdict()
    say(_LOW_RANK.format(**low_rank) if low_rank else _NO_LOW_RANK)
    say(f"only epsilon is protection, also against other attacks: --epsilon {epsilon:g}")
    if as_json:
        echo(json.dumps({"attack": _ATTACK, "results": results, "low_rank": low_rank}))


def _picture_shape(attacked: Peek) -> tuple[int, ...] | None:
    """Return the shape of the records if they are images."""
    from p2pfl.scenario.sim_engine.peek import image_shape

    if attacked.target is None or attacked.columns:
        return None
    return image_shape(attacked.target.shape)


def _show(attacked: Peek, readings: Mapping[str, Reading], out: Path) -> str:
    """Draw images and name the file, or else format a table."""
    from p2pfl.scenario.sim_engine.peek import draw, side_by_side

    lines = []
    if shape := _picture_shape(attacked):
        try:
            draw(side_by_side(readings, _IMAGES), shape, out)
        except ImportError:
            lines.append("pip install matplotlib to see these as images")
        except OSError as error:
            raise ConfigError(f"--out {out}: {error.strerror}") from None
        else:
            return f"your records, and the closest that each attack came: {out}"
    rows = side_by_side(readings, _ROWS)
    width = max(map(len, rows))
    lines.append(" " * width + "".join(f"{name[:9]:>10}" for name in attacked.columns[:_COLUMNS]))
    for records in zip(*rows.values(), strict=True):
        for title, record in zip(rows, records, strict=True):
            lines.append(title.ljust(width) + "".join(f"{x:z10.3f}" for x in record[:_COLUMNS]))
        lines.append("")
    return "\n".join(lines)
