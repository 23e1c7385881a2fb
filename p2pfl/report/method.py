"""What the report says of how the model was trained, and how far test records were kept apart."""

from __future__ import annotations

from collections.abc import Iterator
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.report.content import Report
from p2pfl.report.figures import UNSURE_SHARE_MAX
from p2pfl.report.markup import Content, note, paragraph, section, table
from p2pfl.report.notation import COLUMN_NAMES_MAX, names, percent
from p2pfl.report.sites import Site


def kind_of_model(report: Report) -> Element | None:
    """Return the section; None for a task file, whose model is not known here."""
    subject = report.subject
    if not subject.label:
        return None
    regression = "logistic regression" if subject.classes else "linear regression"
    kind = f"A {regression}, in which each column adds its own points."
    if len(subject.embedded) == len(subject.columns):
        kind = f"A {regression} on the numbers into which each image or text is turned."
    if subject.hidden:
        layers = names([str(units) for units in subject.hidden])
        kind = (
            f"A {regression} together with a small neural network (hidden layers of {layers} "
            "units), so that it can also learn how columns act together."
        )
    if len(subject.embedded) < len(subject.columns):
        kind += " The effect of a number need not be a straight line."
    how = "with a penalty on large weights"
    if any(site.is_private for site in report.sites):
        how = "with noise for privacy"
    training = (
        f"The sites trained its {subject.weights:,} weights by stochastic gradient descent, {how}."
    )
    if report.run.is_calibrated:
        training += (
            " Its probabilities were then calibrated. Their mean was fitted to the training "
            "records, and their spread to the test records."
        )
    if len(subject.classes) > 1:
        training += " It answers with the class that it finds most likely."
    reads = f"It reads {names(subject.columns, COLUMN_NAMES_MAX)}."
    return section("What kind of model is it?", paragraph(f"{kind} {reads}"), paragraph(training))


def shares(report: Report) -> Element | None:
    """Return the section on the sites' shares; None for a single site."""
    if (weighting := report.weighting) is None:
        return None
    rows: list[list[Content]] = [[name, percent(one)] for name, one in weighting.shares.items()]
    remark = (
        "These are the shares that were intended when the sites signed. A site that was much "
        "slower than the others, or often away, may have counted less."
    )
    return section(
        "How much did each site count?",
        paragraph(weighting.text),
        table(["Site", "Intended share"], rows) if rows else None,
        note(remark) if rows else None,
    )


def doubtful_sites(report: Report) -> list[str]:
    """Name the sites at which enough test records may have been trained on to move a score."""
    return [name for name, share in _unsure_shares(report).items() if share > UNSURE_SHARE_MAX]


def replaced_sites(report: Report) -> list[str]:
    """Name the sites whose test records were drawn after another node of theirs had trained."""
    drawing = [site.name for site in _drawing(report)]
    return [name for name in report.descent.replaced if name in drawing]


def is_kept_apart(report: Report) -> bool:
    """Whether the sites know that they have never trained on their test records."""
    if report.training is not None:  # secure sums train each model from nothing
        return True
    return report.descent.is_all_by_signers and all(
        site.figures and site.figures.unsure_share == 0 and not site.figures.is_history_partial
        for site in _drawing(report)
    )


def _drawing(report: Report) -> list[Site]:
    """The sites that have scored on records which were set aside from their table."""
    scored = [site for site in report.sites if site.test_rows and not site.has_public_test]
    return scored if report.subject.label else []


def hold_out_limits(report: Report) -> Iterator[str]:
    """Say what is not known of whether a test record was ever trained on."""
    if not (report.subject.label and report.overall.test_rows):
        return
    shares = _unsure_shares(report)
    if few := [name for name, share in shares.items() if 0 < share <= UNSURE_SHARE_MAX]:
        yield (
            f"At {names(few)}, the file was edited during training, and a few test records "
            f"({UNSURE_SHARE_MAX:.0%} at most) may be changed versions of training records."
        )
    untracked = [
        site.name
        for site in report.sites
        if site.figures and site.test_rows
        if site.figures.unsure_share is None or site.figures.is_history_partial
    ]
    if untracked:
        yield (
            f"At {names(untracked)}, it is not fully known which records were trained on: the list "
            "was lost, or p2pfl 0.4 did not keep one. If the file or the share of test records has "
            "changed, the scores may be too good."
        )
    if gone := report.descent.gone:
        yield (
            f"Which records {names(gone)} trained on is not known here. If a site now has them "
            "under another name, as on a new computer, its scores may be too good."
        )
    yield (
        "A site knows only what its own node has trained on. If a test record also reached the "
        "model through another site, or through an earlier node of that site, the scores are too "
        "good."
    )


def _unsure_shares(report: Report) -> dict[str, float]:
    return {site.name: site.figures.unsure_share or 0.0 for site in report.sites if site.figures}
