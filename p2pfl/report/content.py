"""All that a report says, as data; `--json` prints it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from p2pfl import __version__
from p2pfl.core.parameters.parameters import OPAQUE
from p2pfl.core.results.provenance import decode_seal
from p2pfl.core.results.seal import SIGNED_AT, STEPS, Seal
from p2pfl.errors import ConfigError, StateError, WireError
from p2pfl.lan.storage.model_file import LOOP_STARTS, SavedModel
from p2pfl.lan.storage.provenance_text import SEAL, time_text
from p2pfl.report.descent import Descent, descent_of
from p2pfl.report.estimates import Estimate
from p2pfl.report.pooling import Overall, pool
from p2pfl.report.shares import Weighting, weighting_of
from p2pfl.report.sites import Missing, Site, all_together, read_sites
from p2pfl.report.study import author_words, digest_of
from p2pfl.report.verification import Verification, verify, verify_digest
from p2pfl.support.wall_clock import likeliest
from p2pfl.tables.model.network import Network
from p2pfl.tables.spec.spec import ClassLabel, Spec
from p2pfl.tables.spec.spec_file import spec_of_model
from p2pfl.tables.sums import trained
from p2pfl.tables.sums.trained import Training
from p2pfl.tables.task.samples import is_sample

FORMAT = "p2pfl-report-1"


@dataclass(frozen=True)
class Embedded:
    """A column of images or texts, and the name and digest of the backbone that reads it."""

    column: str
    kind: str
    backbone: str
    digest: str


@dataclass(frozen=True)
class Subject:
    """What the model predicts, and from what; a task file has no label.

    Attributes:
        negative: the values of the label that form the class `negative`, if that was asked for.
        is_made_up: the tables are those of `p2pfl samples`.
        embedded: the columns of images or texts.
        hidden, weights: the units of the model's hidden layers, and the number of its weights.
    """

    kind: Literal["two classes", "classes", "quantity", "task"]
    label: str = ""
    classes: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    negative: tuple[str, ...] = ()
    is_made_up: bool = False
    embedded: tuple[Embedded, ...] = ()
    hidden: tuple[int, ...] = ()
    weights: int = 0


@dataclass(frozen=True)
class Run:
    """The run that has sealed the model.

    Attributes:
        ending: why it ended with this model; empty if it goes on.
        members: the sites that it was to have; 0 if it was to have no end.
        is_chosen_by_score: of several models, the one with the lowest test loss was taken.
        sealed_at: ISO 8601; empty if the clock was far off.
        study: the digest of the study that the sites have approved; empty without one.
        shortfall: why the end is partial; empty if it is complete, or if there is none yet.
        is_calibrated: a factor on the logits was fitted to the test rows.
        purpose, contact: as the study gives them; an exported model has only its digest.
    """

    swarm: str
    number: int
    ending: str
    members: int
    is_chosen_by_score: bool
    sealed_at: str
    layout: str
    study: str = ""
    shortfall: str = ""
    is_calibrated: bool = False
    purpose: str = ""
    contact: str = ""


@dataclass(frozen=True)
class Report:
    """A report. If the verification has failed, it has no figures: they may be of anything.

    Attributes:
        training: of a model from `p2pfl train`; `sites` then has at most one entry, for them all.
    """

    model_id: str
    made_at: str
    made_by: str
    verification: Verification
    subject: Subject
    run: Run
    sites: tuple[Site, ...]
    missing: tuple[Missing, ...]
    overall: Overall
    training: Training | None = None
    descent: Descent = field(default_factory=Descent)
    weighting: Weighting | None = None

    def as_json(self) -> dict[str, Any]:
        """Plain values only."""
        values = asdict(self)
        for entry, site in zip(values["sites"], self.sites, strict=True):
            entry["figures"] = site.figures and site.figures.model_dump(mode="json")
        values["training"] = self.training and self.training.model_dump(mode="json")
        return {"format": FORMAT, **values}


def make_report(saved: SavedModel, path: Path, now: float) -> Report:
    """The report on a model that was read from `path`, at `now` in Unix seconds.

    Raises:
        ConfigError: the model has no seal, or is that of a member without data.
        StateError: its seal or its spec cannot be read.
    """
    if trained.KEY in saved.about:
        return _of_sums(saved, path, now)
    seal = _seal_of(saved, path)
    spec = spec_of_model(saved.about, path)
    verification = verify(saved, seal, spec)
    sites, missing = read_sites(seal)
    if verification.status == "failed":
        sites = [replace(one, test_rows=0, loss=None, scores={}, figures=None) for one in sites]
    overall = pool(sites, spec)
    if len(sites) + len(missing) == 1:
        overall = replace(overall, comparison=None)  # there is nobody to work together with
    return Report(
        model_id=seal.model_id,
        made_at=time_text(now),
        made_by=f"p2pfl {__version__}",
        verification=verification,
        subject=_table(spec) if spec else _task(saved.about),
        run=_run(seal, path, now),
        sites=tuple(sites),
        missing=tuple(missing),
        overall=overall,
        weighting=None if verification.status == "failed" else weighting_of(sites, missing),
        descent=descent_of(seal, spec.classes if spec and verification.status != "failed" else ()),
    )


def _of_sums(saved: SavedModel, path: Path, now: float) -> Report:
    spec = spec_of_model(saved.about, path)
    try:
        training = Training.model_validate_json(saved.about[trained.KEY])
    except ValueError:
        training = None
    if spec is None or training is None:
        raise StateError(
            f"what {path} says of its training is damaged, or from a newer p2pfl; upgrade, or get "
            "the model again from one of the sites"
        )
    verification = verify_digest(saved, spec, training)
    if verification.status == "failed":
        training = training.model_copy(update={"scores": None, "noised_score": None})
    sites = [all_together(training.scores)] if training.scores else []
    overall = pool(sites, spec)
    if noised := training.noised_score:
        name = "accuracy" if noised.cap is None else "capped_mae"
        scores = {name: Estimate(noised.value, *noised.interval)}
        overall = Overall(noised.rows, scores, baseline=noised.baseline)
    layout = Network(spec).layout.digest
    return Report(
        model_id=training.model_id,
        made_at=time_text(now),
        made_by=f"p2pfl {__version__}",
        verification=verification,
        subject=_table(spec),
        run=Run("", 0, "secure sums", len(training.sites), False, "", layout),
        sites=tuple(sites),
        missing=(),
        overall=overall,
        training=training,
    )


def _seal_of(saved: SavedModel, path: Path) -> Seal:
    if OPAQUE in saved.arrays:
        raise ConfigError(
            f"{path} belongs to a member without data, which does not know what the model "
            "predicts; make the report at a site that trains, or from a file that one has exported"
        )
    if SEAL not in saved.about:
        then = "try again" if saved.chosen else "export the model again"
        if LOOP_STARTS in (saved.chosen.saved.learner if saved.chosen else saved.arrays):
            how = "a loop seals when its run ends: train in `swarm.epochs(...)`, or in lockstep"
        else:
            how = "run `p2pfl node` of 0.4 or later with --members N at all N sites until they end"
        raise ConfigError(
            f"the model of {path} is not sealed, so there is nothing to report; {how}, then {then}"
        )
    try:
        return decode_seal(saved.about[SEAL])
    except WireError as error:
        raise StateError(
            f"the seal in {path} is damaged or was changed ({error}); do not rely on this model, "
            "and get it again from one of the sites"
        ) from None


def _table(spec: Spec) -> Subject:
    label = spec.label
    subject = Subject("quantity", label.name, columns=tuple(spec.kinds), is_made_up=is_sample(spec))
    embedded = (
        Embedded(one.name, one.kind, one.backbone.name, one.backbone.digest)
        for one in spec.columns
        if one.backbone
    )
    weights = Network(spec).layout.size
    subject = replace(subject, embedded=tuple(embedded), hidden=spec.hidden, weights=weights)
    if not isinstance(label, ClassLabel):
        return subject
    kind: Literal["two classes", "classes"] = (
        "two classes" if len(label.classes) == 2 else "classes"
    )
    return replace(subject, kind=kind, classes=label.classes, negative=label.negative)


def _task(about: Mapping[str, str]) -> Subject:
    classes, columns = (about.get(key, "").split(", ") for key in ("classes", "columns"))
    return Subject("task", "", tuple(filter(None, classes)), tuple(filter(None, columns)))


def _sealed_at(seal: Seal, now: float) -> str:
    """The time of a seal by the clocks of all who signed it, since the proposer's may be wrong."""
    stated = (receipt.fact(SIGNED_AT) for receipt in seal.receipts)
    at = likeliest((float(one) if one.isdecimal() else seal.candidate.at for one in stated), now)
    try:
        return "" if at is None else time_text(at)
    except (OverflowError, OSError, ValueError):
        return ""


def _run(seal: Seal, path: Path, now: float) -> Run:
    candidate = seal.candidate
    purpose, contact = author_words(digest_of(seal), path)
    offers = [receipt.fact("calibration") for receipt in seal.receipts]
    is_by_epochs = any(receipt.fact(STEPS) for receipt in seal.receipts)  # it keeps its last model
    return Run(
        swarm=candidate.swarm,
        number=candidate.run,
        ending=candidate.ending,
        members=candidate.members,
        is_chosen_by_score=bool(candidate.members) and seal.loss is not None and not is_by_epochs,
        sealed_at=_sealed_at(seal, now),
        layout=candidate.layout,
        study=digest_of(seal),
        shortfall=seal.shortfall if seal.is_final else "",
        is_calibrated=all(offers) and "test rows" in offers,
        purpose=purpose,
        contact=contact,
    )
