"""What the report says of a model from `p2pfl train`, which has no receipts and no site's score."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl import __version__
from p2pfl.core.parameters import Layout
from p2pfl.core.results.seal import model_digest
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.keys import group_digits
from p2pfl.product_loader import SPEC_FACT, SUMS_FACT
from p2pfl.products.tables.report.content import TableModel
from p2pfl.products.tables.sums.trained import NoisedScore, Scores, Training, covering_id
from p2pfl.report import results, wording
from p2pfl.report.content import Report, Run
from p2pfl.report.estimates import Estimate, Z
from p2pfl.report.markup import Content, note, paragraph, section, table, tag
from p2pfl.report.notation import COLUMN_NAMES_MAX, error, names, percent
from p2pfl.report.pooling import Overall
from p2pfl.report.sites import Site
from p2pfl.report.verification import Verification
from p2pfl.report.wording import Alert
from p2pfl.storage.model_file import SavedModel
from p2pfl.storage.provenance_text import MODEL_ID, time_text
from p2pfl.support.units import count_text


def make_report(saved: SavedModel, path: Path, now: float) -> Report:
    """As `content.make_report`."""
    table = TableModel(saved, path) if SPEC_FACT in saved.about else None
    try:
        training = Training.model_validate_json(saved.about[SUMS_FACT])
    except ValueError:
        training = None
    if table is None or training is None:
        raise StateError(
            f"what {path} says of its training is damaged, or from a newer p2pfl; upgrade, or get "
            "the model again from one of the sites"
        )
    verification = _verify_digest(saved, table.layout, training)
    if verification.status == "failed":
        training = training.model_copy(update={"scores": None, "noised_score": None})
    sites = [_all_together(training.scores)] if training.scores else []
    overall = table.pool(sites)
    if noised := training.noised_score:
        name = "accuracy" if noised.cap is None else "capped_mae"
        scores = {name: Estimate(noised.value, *noised.interval)}
        overall = Overall(noised.rows, scores, baseline=noised.baseline)
    return Report(
        model_id=training.model_id,
        made_at=time_text(now),
        made_by=f"p2pfl {__version__}",
        verification=verification,
        subject=table.subject(),
        run=Run("", 0, "secure sums", len(training.sites), False, "", table.layout.digest),
        sites=tuple(sites),
        missing=(),
        overall=overall,
        training=training,
    )


def _verify_digest(saved: SavedModel, layout: Layout, training: Training) -> Verification:
    """Check a model of `p2pfl train`, which has no seal, against its own digest and id."""
    stated = training.digest
    try:
        digest = model_digest(layout.digest, layout.flatten(saved.arrays)).hex()
    except ConfigError as error:
        problem = f"the file's weights cannot be checked: {error}"
        return Verification("failed", (problem,), stated, "", 0)
    if digest != stated or saved.about.get(MODEL_ID, training.model_id) != training.model_id:
        problem = "the weights or the columns in the file are not those that were trained"
        return Verification("failed", (problem,), stated, digest, 0)
    if not training.has_id_of_weights and training.model_id != covering_id(saved.about[SUMS_FACT]):
        problem = "the figures in the file are not those that the sites computed for this model"
        return Verification("failed", (problem,), stated, digest, 0)
    return Verification("unsigned", (), stated, digest, 0)


def _all_together(scores: Scores) -> Site:
    """The totals of secure sums, in the form of one site's receipt."""
    errors = scores.figures.errors
    stated = {"accuracy": scores.accuracy, "rmse": errors.rmse if errors else None}
    return Site(
        id="",
        name="all sites together",
        signature="none",
        was_absent=False,
        rows=0,
        test_rows=scores.rows,
        loss=None,
        scores={name: value for name, value in stated.items() if value is not None},
        facts={},
        figures=scores.figures,
        has_unreadable_figures=False,
    )


def alerts(report: Report) -> Iterator[Alert]:
    """As `wording.alerts`."""
    training = _training(report)
    if report.verification.status == "failed":
        yield from wording.alerts(report)
        return
    if report.subject.is_made_up:
        yield wording.MADE_UP
    covered = "The id covers the weights and every figure here."
    if training.has_id_of_weights:
        covered = (
            "A site ran p2pfl 0.4, so the id covers only the weights: compare the figures too."
        )
    yield Alert(
        "Nothing is signed",
        "Anybody could have changed this file. Every site has its own copy: ask one whether its "
        f"model is {report.model_id}, too. {covered}",
    )
    if training.is_drowned:
        yield Alert("Too few records", "The noise that protects them drowns what they could teach.")
    elif not (training.privacy or training.has_converged):
        yield Alert("Training was cut short", "With more steps, the model may become better.")


def summary(report: Report) -> dict[str, str]:
    """As `wording.summary`."""
    training = _training(report)
    sites = sorted(training.sites.values(), key=str.casefold)
    rows = count_text(training.rows, "record")
    if training.privacy:
        rows = f"about {rows}, a count with noise of ±{Z * training.privacy.rows_noise:,.0f}"
    answers = wording.summary(report)
    answers[wording.WHERE] = (
        f"At {len(sites)} sites ({names(sites)}), from {rows}. The records stayed where they were."
    )
    if training.noised_score:
        answers[wording.HOW_GOOD] = _noised_quality(training.noised_score)
    elif not training.scores:
        answers[wording.HOW_GOOD] = f"That is not known: {training.why_unscored}."
    return answers


def _noised_quality(score: NoisedScore) -> str:
    low, high = score.interval
    found = (
        f"It was tested on about {score.rows:,} records that the sites had set aside and never "
        "trained on. "
    )
    if score.cap is not None:
        found += (
            f"Its predictions were off by {error(score.value)} on average (likely {error(low)} to "
            f"{error(high)}), if no error counts as more than {error(score.cap)}."
        )
    elif score.baseline is None:
        found += f"It was right for {percent(score.value)} of them."
    else:
        found += (
            f"It was right for {percent(score.value)} of them; always giving the commoner answer "
            f"would get {percent(score.baseline)}."
        )
    return f"{found} These figures have noise too, which the range includes."


def sections(report: Report) -> Iterator[Element | None]:
    """As `results.sections`."""
    if report.overall.calibration:
        yield from results.of_predictions(report)
    yield section(
        "What kind of model is it?",
        paragraph(
            "An additive one: each column adds its own points, whatever the other columns hold, "
            "and the prediction follows from their sum. It reads "
            f"{names(report.subject.columns, COLUMN_NAMES_MAX)}."
        ),
    )


def limits(report: Report) -> Iterator[str]:
    """As `wording.limits`."""
    yield (
        "How good the model is at any one site, where it may be much worse. Only totals over all "
        "sites were formed. Nor were subgroups, or the importance of columns, measured."
    )
    if _training(report).privacy and report.subject.classes:
        yield (
            "Whether its probabilities can be taken at face value. Training with noise can distort "
            "them, above all those of a rare class."
        )
    yield wording.NOT_TESTED_ELSEWHERE
    yield from wording.embedding_limits(report)
    if report.overall.test_rows:
        yield (
            "Whether each site kept the records of one person together. If some were trained on "
            "and others tested, the scores are too good."
        )
    yield (
        "Whether the sites' figures were right. Nobody can check a site's part of a total, so a "
        "single site could have falsified the model or its scores."
    )


def protection(report: Report) -> Element:
    """The section on what has left the sites."""
    training = _training(report)
    privacy = training.privacy
    if privacy is None:
        guarantee = (
            "No noise was added, so there is no mathematical guarantee. The totals can show single "
            "records to the sites, and this model's file may show something of them to its readers."
        )
        if report.subject.embedded:
            guarantee += " That includes the embedding of a record, and words of a text."
    else:
        guarantee = (
            "The sites shared the noise of differential privacy, which limits what anybody can "
            "learn about a single record; the smaller epsilon is, the stronger is that limit. This "
            f"training has epsilon {privacy.epsilon:g} (delta {privacy.delta:g}) if at most "
            f"{count_text(privacy.colluding, 'other site')} lied or gave noise away, and "
            f"{privacy.epsilon_alone:g} if all did. It covers neither other questions that the "
            "sites have answered, nor the agreed description of the columns, which this file holds."
        )
    return section(
        "How the data were protected",
        paragraph(
            f"The records stayed at their sites. In each of {count_text(training.steps, 'step')}, "
            "every site worked out how the model should change for its own records, and sent that "
            "masked, so that only the total of all sites could be read (secure aggregation). Sites "
            "that join forces can read the total of the rest. Others could read no figure."
        ),
        paragraph(guarantee),
        note("This protocol has had no outside review."),
    )


def checks(report: Report) -> Element:
    """The section on the model's fingerprint."""
    verification = report.verification
    finding = (
        "The fingerprint of the weights in this file was computed anew, and is the one that the "
        "file states. That rules out damage, but not forgery. Each site has computed the model for "
        "itself, so compare its id with theirs."
    )
    if verification.status == "failed":
        finding = (
            "The weights or figures are not those that this file states. Nothing below is certain."
        )
    sites: list[list[Content]] = [
        [name, tag("code", group_digits(site))] for site, name in _training(report).sites.items()
    ]
    facts: list[list[Content]] = [
        ["Fingerprint that the file states", tag("code", group_digits(verification.sealed_digest))],
        ["Fingerprint of its weights", tag("code", group_digits(verification.file_digest))],
    ]
    if study := _training(report).study:
        facts.append(["Digest of the study that the sites approved", tag("code", study)])
    return section(
        "Is this the model that the sites trained?",
        paragraph(finding),
        table(["Site", "Id"], sites, "prose stacks"),
        table(["", ""], facts, "prose facts stacks"),
    )


def _training(report: Report) -> Training:
    assert isinstance(report.training, Training)
    return report.training
