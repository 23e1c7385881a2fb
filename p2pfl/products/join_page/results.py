"""A study's result as the page sums it up, and the files that a person can save. All blocks."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from p2pfl.build.next_run import finished_run
from p2pfl.core.results.provenance import decode_seal
from p2pfl.errors import ConfigError, P2pflError
from p2pfl.products.join_page.commands import errors_in, remarks_in, run_command
from p2pfl.products.join_page.uploads import Upload
from p2pfl.products.roster.answers_page import Answer, answers_page
from p2pfl.products.roster.questions_folder import QuestionsFolder
from p2pfl.products.study import Study
from p2pfl.report import wording
from p2pfl.report.content import make_report
from p2pfl.report.notation import names
from p2pfl.report.page import alerts
from p2pfl.saved_models import read_model
from p2pfl.storage.provenance_text import SEAL
from p2pfl.support.units import count_text

REPORT, MODEL, ONNX = "report.html", "model.safetensors", "model.onnx"


@dataclass(frozen=True)
class Result:
    """The first lines of a report.

    Attributes:
        figures: the name, the value and a remark of each.
        files: those that can be saved.
    """

    title: str
    words: str
    files: Sequence[str]
    figures: Sequence[tuple[str, str, str]] = ()
    alerts: Sequence[str] = ()
    is_partial: bool = False


@dataclass(frozen=True)
class Download:
    """A file for the browser, with what its command had to say."""

    name: str
    data: bytes
    notes: Sequence[str] = ()


def result_of_training(state_dir: Path, study: Study) -> Result | None:
    """The model with which the run has ended; None if it has not."""
    try:
        saved = read_model(state_dir, saves_first=False)
        report = make_report(saved, state_dir, time.time())
    except P2pflError:
        return None
    seal = decode_seal(saved.about[SEAL])
    run = finished_run(state_dir, None)
    if not seal.is_final or (seal.is_complete and run is None):  # or the next run has begun
        return None
    trainers = names(sorted(seal.trainers.values()))
    words = f"The result is a model that predicts {report.subject.label}, trained by {trainers}."
    if run is not None:
        words += f" It is that of run {run.number}, which ended on {run.day}."
    if absent := [site for site in study.sites if site not in seal.trainers.values()]:
        words += f" It has learnt nothing from {names(absent)}."
    return Result(
        title="The study has ended" + (" without all sites" if seal.is_partial else ""),
        words=f"{words} The report says how far it can be trusted.",
        files=(REPORT, *_model_files()),
        figures=wording.headline(report),
        alerts=[f"{alert.title}. {alert.text}" for alert in alerts(report)],
        is_partial=seal.is_partial,
    )


def result_of_sums(questions: Sequence[Mapping[str, Any]]) -> Result | None:
    """The answers so far; None without any.

    Args:
        questions: as `question_list.listing` has them.
    """
    answered = [one for one in questions if one["state"] == "result"]
    if not answered:
        return None
    has_model = any(one["program"] == "train" for one in answered)
    verb = "is" if len(answered) == 1 else "are"
    return Result(
        title=f"{count_text(len(answered), 'question')} {verb} answered",
        words="The report has every result so far. All sites get the same figures.",
        files=(REPORT, *(_model_files() if has_model else ())),
        alerts=[one["dating"] for one in answered[-1:] if one["is_outdated"]],
    )


def shown_answer(answer: Answer | None) -> dict[str, Any]:
    """The table of an answered question with its header first, and the sentences below it."""
    if answer is None or not answer.record.has_result:
        return {"table": [], "sentences": []}
    shown: dict[str, Any] = {"dating": answer.dating}
    if (sheet := answer.sheet) is None:
        return shown | {"table": [], "sentences": answer.lines}
    return shown | {"table": [sheet.header, *sheet.rows], "sentences": [sheet.title, *sheet.notes]}


def saved_file(state_dir: Path, study: Study, file: str) -> Download:
    """Make one of a result's `files`, under a name that begins with the study's.

    Raises:
        ConfigError: it cannot be made.
    """
    name = f"{study.name}-{file}"
    if file == REPORT and study.method == "sums":
        return Download(name, answers_page(QuestionsFolder(state_dir)).encode())
    command: list[str | Path] = ["report", state_dir, "--out", name]
    if file != REPORT:
        command = ["export", state_dir, name]
    with TemporaryDirectory() as folder:
        return _made_by(command, Path(folder), name)


def predictions(state_dir: Path, table: Upload, options: Mapping[str, Any]) -> Download:
    """Predict for a table of new cases.

    Args:
        options: keys of `table` that say how it is written.

    Raises:
        ConfigError: it does not fit the model.
    """
    name = f"{table.name.partition('.')[0]}-predictions.csv"
    flags = [
        f"--{key}={one}"
        for key, value in options.items()
        for one in (value if isinstance(value, list) else [value])
    ]
    with table.on_disk() as path:
        return _made_by(["predict", state_dir, path.name, "--out", name, *flags], path.parent, name)


def _made_by(command: Sequence[str | Path], folder: Path, name: str) -> Download:
    said = run_command(command, folder)
    errors = errors_in(said)
    if not (folder / name).is_file():
        raise ConfigError(errors[0] if errors else f"{name} was not made: {said[-300:]}")
    return Download(name, (folder / name).read_bytes(), [*errors, *remarks_in(said)])


def _model_files() -> tuple[str, ...]:
    return (MODEL, ONNX) if find_spec("onnx") and find_spec("onnxruntime") else (MODEL,)
