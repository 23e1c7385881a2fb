"""The results of a study with secure sums, as tables for a terminal and as one HTML page."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass, replace
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl import __version__
from p2pfl.errors import ConfigError, StateError
from p2pfl.products.roster.questions_folder import QuestionsFolder
from p2pfl.products.sums.rules import calls, wording
from p2pfl.products.sums.rules.archive import Record
from p2pfl.products.sums.rules.question import Result
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.sums.cautions import OUTSIDE
from p2pfl.products.tables.sums.fit import Fit
from p2pfl.products.tables.sums.fit_sheet import fit_sheet
from p2pfl.products.tables.sums.listed import Listed, parse_listed
from p2pfl.products.tables.sums.sheet import Sheet
from p2pfl.products.tables.sums.statistics import Statistics
from p2pfl.products.tables.sums.statistics_sheet import statistics_sheet
from p2pfl.products.tables.sums.trained import Training, training_lines
from p2pfl.report.markup import note, paragraph, section, table, tag
from p2pfl.report.notation import day
from p2pfl.report.page import document
from p2pfl.storage.provenance_text import time_text

_NOISED = (
    "Every total had the noise of differential privacy. That covers neither further records of the "
    "same person, nor other uses of the records."
)
_HOW_TO_USE = (
    "`p2pfl report`, `predict` and `serve` take this site's state directory, for its newest model."
)


@dataclass(frozen=True)
class Answer:
    """A question that has ended.

    Attributes:
        is_listed: the study lists it, and it is of the latest run.
        sheet: its table, if it has one.
        lines: what is said in place of a table: of a model, or why there is no result.
        is_outdated: this site's rows have changed since.
        is_superseded: it is of an earlier run of the listed questions.
    """

    record: Record
    is_listed: bool
    sheet: Sheet | None = None
    lines: tuple[str, ...] = ()
    is_outdated: bool = False
    is_superseded: bool = False

    @property
    def dating(self) -> str:
        """What must be read with its result, so that it is not taken for that of newer rows."""
        if not self.record.has_result:
            return ""
        text = wording.dating(self.record, is_outdated=self.is_outdated)
        return f"{text} The question has been asked again." if self.is_superseded else text


def read_answers(folder: QuestionsFolder) -> list[Answer]:
    """Return the ended questions of a node's present roster and study, oldest first.

    Raises:
        StateError: the node's status cannot be read.
    """
    status = folder.status()
    listed: dict[int, Listed] = {}
    if status.listed:
        spec = Spec.model_validate_json(status.spec)
        questions = parse_listed(status.listed_lines, spec, status.study_epsilon)
        for run in (*status.earlier_listed, status.listed):
            listed |= zip(run, questions, strict=False)
    found = []
    for number in folder.archive.numbers():
        with suppress(StateError):  # `p2pfl questions` tells of a damaged file
            record = folder.archive.record(number)
            is_present = record.request.roster.hex() == status.roster
            if record.end and is_present and not calls.is_call(record.request):
                result = folder.archive.result(number) if record.has_result else None
                answer = Answer(
                    record,
                    is_listed=number in status.listed,
                    is_outdated=number in status.outdated,
                    is_superseded=number in listed and number not in status.listed,
                )
                found.append(_with_result(answer, result, listed.get(number)))
    return found


def answers_page(folder: QuestionsFolder) -> str:
    """Return the whole document, or raise as `read_answers`."""
    status = folder.status()
    answers = read_answers(folder)
    title = f"Results of the study {status.study_name}" if status.study_name else "Results"
    about = f"Study {status.study} · by secure sums" if status.study else "By secure sums"
    parts: list[Element | None] = [tag("header", tag("h1", title), tag("p", about, class_="about"))]
    if left := len(status.listed_lines) - sum(one.is_listed for one in answers):
        text = f"{left} of the {len(status.listed_lines)} questions of the study are still open."
        parts.append(tag("p", tag("strong", "Not complete. "), text, class_="alert"))
    parts += map(_section, sorted(answers, key=lambda one: one.is_superseded))
    parts.append(
        section(
            "How the data were protected",
            paragraph(
                "The records stayed at their sites. Every site sent its part of each sum masked, "
                "so that only the total of all sites could be read (secure aggregation)."
            ),
            paragraph("Sites that join forces can read the total of the rest."),
            paragraph(wording.EXACT if status.epsilon is None else _NOISED),
            paragraph(
                "Nothing here is signed, and nobody can check a site's part of a total. Every site "
                "has computed these results for itself, so compare them with another site's."
            ),
            note("This protocol has had no outside review."),
        )
    )
    parts.append(tag("footer", f"Made by p2pfl {__version__}, {day(time_text(time.time()))}."))
    return document(title, parts)


def _with_result(answer: Answer, result: Result | None, listed: Listed | None) -> Answer:
    record = answer.record
    if result is None:
        return replace(answer, lines=(f"It {wording.standing(record, None)}.",))
    if record.request.program == "train":
        lines = training_lines(Training.model_validate(result.values))
        return replace(answer, lines=(*lines, _HOW_TO_USE))
    if record.request.program == "stats":
        return replace(answer, sheet=statistics_sheet(Statistics.model_validate(result.values)))
    fit = Fit.model_validate(result.values)
    if listed is not None:
        with suppress(ConfigError):  # no row has the wanted reference; the table names its own
            fit = fit.restated({}, listed.increases)
            fit = fit.restated(listed.references, {})
    return replace(answer, sheet=fit_sheet(fit))


def _section(answer: Answer) -> Element:
    record, sheet = answer.record, answer.sheet
    asked = f"Question {record.number} at this site, asked by {record.asker}."
    dating = []
    if text := answer.dating:
        is_old = answer.is_outdated or answer.is_superseded
        dating.append(tag("p", text, class_="alert") if is_old else note(text))
    if sheet is None:
        title = record.words[0]
        return section(
            title[:1].upper() + title[1:], *dating, *map(paragraph, answer.lines), note(asked)
        )
    rows = [[cell or " " for cell in row] for row in sheet.rows]  # a dash would read as a figure
    alerts = [tag("p", one, class_="alert") for one in sheet.notes if one.startswith(OUTSIDE)]
    notes = [note(one) for one in (*sheet.notes, asked) if not one.startswith(OUTSIDE)]
    return section(sheet.title, *dating, *alerts, table(sheet.header, rows), *notes)
