"""What a report learns from the spec in a model's file, and from what secure sums put there."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Literal

from p2pfl import __version__
from p2pfl.core.parameters import Layout
from p2pfl.core.results.seal import model_digest
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.storage.model_file import SavedModel
from p2pfl.lan.storage.provenance_text import MODEL_ID, time_text
from p2pfl.media import HASHED
from p2pfl.products import SPEC_FACT, SUMS_FACT
from p2pfl.report.content import Embedded, Report, Run, Subject
from p2pfl.report.estimates import Estimate
from p2pfl.report.pooling import Overall
from p2pfl.report.sites import Site
from p2pfl.report.verification import Verification
from p2pfl.tables.model.network import Network
from p2pfl.tables.report.pooling import pool
from p2pfl.tables.spec.spec import ClassLabel
from p2pfl.tables.spec.spec_file import spec_of_model
from p2pfl.tables.sums.trained import Scores, Training, covering_id
from p2pfl.tables.task.samples import is_sample


class TableModel:
    """A saved model that has a spec; raises as `spec_of_model`."""

    def __init__(self, saved: SavedModel, path: Path) -> None:
        spec = spec_of_model(saved.about, path)
        assert spec is not None
        self.spec, self.layout = spec, Network(spec).layout

    def pool(self, sites: Sequence[Site]) -> Overall:
        """All sites' figures together."""
        return pool(sites, self.spec)

    def subject(self) -> Subject:
        """What the model predicts, and from what."""
        spec, label = self.spec, self.spec.label
        subject = Subject(
            "quantity", label.name, columns=tuple(spec.kinds), is_made_up=is_sample(spec)
        )
        embedded = (
            Embedded(one.name, one.kind, pin.name, pin.digest, pin.digest != HASHED.digest)
            for one in spec.columns
            if (pin := one.backbone)
        )
        weights = self.layout.size
        subject = replace(subject, embedded=tuple(embedded), hidden=spec.hidden, weights=weights)
        if not isinstance(label, ClassLabel):
            return subject
        kind: Literal["two classes", "classes"] = (
            "two classes" if len(label.classes) == 2 else "classes"
        )
        return replace(subject, kind=kind, classes=label.classes, negative=label.negative)


def report_of_sums(saved: SavedModel, path: Path, now: float) -> Report:
    """As `make_report`, for a model from `p2pfl train`."""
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
