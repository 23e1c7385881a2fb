"""What the report says of a model from `p2pfl train`, which has no receipts and no site's score."""

from __future__ import annotations

from collections.abc import Iterator
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.lan.credentials.keys import group_digits
from p2pfl.report import results, wording
from p2pfl.report.content import Report
from p2pfl.report.markup import Content, note, paragraph, section, table, tag
from p2pfl.report.notation import error, names, percent
from p2pfl.report.wording import Alert
from p2pfl.support.units import count_text
from p2pfl.tables.sums.trained import NoisedScore, Training, Z

_NAMES_MAX = 40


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
            f"{names(report.subject.columns, _NAMES_MAX)}."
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
