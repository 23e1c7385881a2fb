"""`p2pfl stats` for a task: whether joining has helped this device. Also scores `export --mine`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.cli.models import check_trained
from p2pfl.cli.output import progress_note, table_lines
from p2pfl.errors import ConfigError
from p2pfl.product_loader import may_be_table
from p2pfl.storage import state_files
from p2pfl.support.text import one_line
from p2pfl.support.units import count_text

if TYPE_CHECKING:
    from p2pfl.learning.task.device_data import DeviceData
    from p2pfl.ports import Checkpoint
    from p2pfl.storage.checkpoint_file import CheckpointFile

_NAMES = {"alone": "training alone", "swarm": "the swarm's model", "mine": "a personal model"}
_VERDICTS = {
    "better": "{} is better than {}",
    "worse": "{} is worse than {}",
    "no better": "{} is no better than {}",
    "unclear": "the test samples cannot tell {} from {}",
    "too few rows": "the test samples are too few to tell {} from {}",
}


def has_task(state_dir: Path) -> bool:
    """Whether the node of a state directory has trained a task, and not a table or a loop."""
    task = state_files.read_task(state_dir).get("task")
    return isinstance(task, str) and not may_be_table(task)


def device_data(
    state_dir: Path, found: CheckpointFile, task: str | None, *, allow_code: bool
) -> DeviceData:
    """Load a node's task and data as the node does; `task` replaces the one that it has stored."""
    from p2pfl.build import load_task, task_config
    from p2pfl.learning.data.scaling import Scaling
    from p2pfl.learning.task import prepare
    from p2pfl.learning.task.device_data import DeviceData
    from p2pfl.learning.task.loading import own_part

    config = task_config(state_dir, task)
    loaded, shard = load_task(config, allow_code=allow_code or task is not None)
    loaded = replace(loaded, scaling_in_use=Scaling.of_model(found.about))
    parts = prepare(loaded, config.swarm, config.threads)
    return DeviceData(parts, own_part(parts.task, parts.train, shard), shard)


def comparison(
    state_dir: Path, task: str | None, model: str | None, steps: int | None, *, allow_code: bool
) -> dict[str, Any]:
    """Train and compare here; a task that exists only in a running program is asked there."""
    from p2pfl.learning.comparison.device import compare, finished
    from p2pfl.learning.task.task_loader import is_in_memory
    from p2pfl.prediction.following import ServedChoice
    from p2pfl.storage.checkpoint_file import CHOSEN_AS
    from p2pfl.storage.identity import is_in_use
    from p2pfl.storage.kept_models import choose_model

    stored = state_files.load_task(state_dir)["task"]
    if task is None and is_in_memory(str(stored)) and is_in_use(state_dir):
        if model is not None:
            raise ConfigError("a program compares the model that it serves; --model needs --task")
        request = state_dir / state_files.COMPARE_REQUEST
        with progress_note("the node's program trains alone and fine-tunes, for comparison"):
            try:
                return state_files.answer_of(request, str(steps or 0), "give --task FILE")
            finally:
                request.unlink(missing_ok=True)
    state_files.request_export(state_dir, model)
    found = choose_model(state_dir, ServedChoice(state_dir, model)())
    check_trained(state_dir, found, model)
    with showing_progress() as show:
        data = device_data(state_dir, found, task, allow_code=allow_code)
        work = compare(data, found.saved, found.about["layout"], steps)
        return {"model": found.about[CHOSEN_AS], **finished(work, show)}


def personal_model(
    data: DeviceData, found: CheckpointFile, steps: int | None, *, quiet: bool
) -> tuple[Checkpoint, dict[str, Any]]:
    """Fine-tune a model, which `data.parts.model` holds afterwards; return it with its scores."""
    from p2pfl.learning.comparison.device import cautions, described, fine_tune, finished

    saved, layout = found.saved, found.about["layout"]
    with showing_progress(quiet=quiet) as show:
        personal = finished(
            fine_tune(data, saved, layout, steps=steps, model=data.parts.model), show
        )
        best = personal.run.best
        facts: dict[str, Any] = {"steps": best.steps}
        if steps != 0 and personal.scorer is not None:
            before, after = finished(personal.scores(), show)
            differences = after.against(before)
            facts |= {"test_samples": after.whole.samples, "notes": cautions(data)}
            facts["comparison"] = described(differences)
            facts |= {
                one.figure: {"common": one.reference, "mine": one.value} for one in differences
            }
    personal.run.learner.restore(best.state)
    personal.run.learner.evaluate(best.weights)  # loads them into the model
    return replace(saved, weights=best.weights, learner=best.state), facts


def tuning_text(facts: Mapping[str, Any]) -> str:
    """Say what the fine-tuning of `personal_model` has brought."""
    text = f"fine-tuned for {count_text(facts['steps'], 'step')}"
    if not facts["steps"]:
        text = "fine-tuning brings no gain, so this is the swarm's model"
    if not (figures := facts.get("comparison", {}).get("figures")):
        return f"{text}; there is no score on test samples of this device's own"
    name, first = next(iter(figures.items()))
    text += f": {name} {first['reference']:.3f} -> {first['value']:.3f} on this device's "
    text += count_text(facts["test_samples"], "test sample")
    if not facts["steps"]:
        return text
    return f"{text}\n{_verdict_sentence('mine', 'swarm', facts['comparison'])}"


@contextmanager
def showing_progress(*, quiet: bool = False) -> Iterator[Callable[[str], None]]:
    """Give a function that shows a line of progress; a log gets only what precedes a colon."""
    shown, is_terminal = "", sys.stderr.isatty()

    def show(line: str) -> None:
        nonlocal shown
        if (line := line if is_terminal else line.partition(":")[0]) != shown:
            stack.close()
            stack.enter_context(progress_note(shown := line, quiet=quiet))

    with ExitStack() as stack:
        yield show


def comparison_lines(found: Mapping[str, Any]) -> Iterator[str]:
    """The table of the three models, and a sentence on each pair."""
    yield (
        f"Has joining helped? Scores on this device's {found['test_samples']:,} test samples, "
        "with 95 % intervals"
    )
    models = found["models"]
    names = list(dict.fromkeys(name for one in models.values() for name in one["figures"]))
    rows = [
        {"model": f"swarm ({found['model']})" if key == "swarm" else key}
        | {"steps here": "-" if key == "swarm" else f"{one['steps']:,}"}
        | {one_line(name): _score(name, one["figures"].get(name)) for name in names}
        for key, one in models.items()
    ]
    yield from (f"  {line}" for line in table_lines(rows))
    yield ""
    is_tuned = bool(models["mine"]["steps"])
    for one in found["comparisons"] if is_tuned else found["comparisons"][:1]:
        yield _verdict_sentence(one["model"], one["against"], one)
    if not is_tuned:
        yield "Fine-tuning the swarm's model brings no gain here."
    if found["comparisons"][1]["verdict"] == "better":
        yield '--mine of `p2pfl export` saves a personal model; a program calls node.model("mine").'
    yield from (one_line(f"note: {note}") for note in found["notes"])


def _verdict_sentence(model: str, against: str, found: Mapping[str, Any]) -> str:
    """Say how one model does against another, with the differences."""
    from p2pfl.learning.comparison.paired import Difference

    text = _VERDICTS[found["verdict"]].format(_NAMES[model], _NAMES[against])
    figures = found["figures"].items()
    changes = ", ".join(f"{name} {Difference(name, **one).change_text}" for name, one in figures)
    return f"{text[0].upper()}{text[1:]}{': ' * bool(changes)}{changes}."


def _score(name: str, figure: Mapping[str, Any] | None) -> str:
    if figure is None:
        return "-"
    form = ".3f" if name == "accuracy" else "#.3g"
    value, *ends = (
        f"{one:{form}}".rstrip(".") for one in (figure["value"], *(figure["interval"] or ()))
    )
    return f"{value} ({' to '.join(ends)})" if ends else value
