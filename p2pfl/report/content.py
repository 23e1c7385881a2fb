"""All that a report says, as data; `--json` prints it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, Protocol, cast

from p2pfl import __version__, product_loader
from p2pfl.core.parameters.parameters import OPAQUE, Layout, names_in
from p2pfl.core.results.provenance import decode_seal
from p2pfl.core.results.seal import SIGNED_AT, STEPS, Seal
from p2pfl.epochs.reporting.score_history import Curves, curves_of
from p2pfl.errors import ConfigError, StateError, WireError
from p2pfl.report.descent import Descent, descent_of
from p2pfl.report.pooling import Overall, pool_scores
from p2pfl.report.shares import Weighting, weighting_of
from p2pfl.report.sites import Missing, Site, read_sites
from p2pfl.report.study import author_words, digest_of
from p2pfl.report.verification import Verification, verify
from p2pfl.storage.model_file import LOOP_STARTS, SavedModel
from p2pfl.storage.provenance_text import SEAL, time_text
from p2pfl.support.records import Record
from p2pfl.support.wall_clock import likeliest

FORMAT = "p2pfl-report-1"


@dataclass(frozen=True)
class Embedded:
    """A column of images or texts, and the name and digest of the backbone that reads it."""

    column: str
    kind: str
    backbone: str
    digest: str
    is_pretrained: bool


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
        score_history: is not part of the seal, so only a state directory has it.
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
    training: Record | None = None
    descent: Descent = field(default_factory=Descent)
    weighting: Weighting | None = None
    score_history: Curves | None = None

    def as_json(self) -> dict[str, Any]:
        """Plain values only."""
        values = asdict(self)
        for entry, site in zip(values["sites"], self.sites, strict=True):
            entry["figures"] = site.figures and site.figures.model_dump(mode="json")
        values["training"] = self.training and self.training.model_dump(mode="json")
        return {"format": FORMAT, **values}


class _TableModel(Protocol):
    layout: Layout

    @property
    def pool(self) -> Callable[[Sequence[Site]], Overall]: ...
    def subject(self) -> Subject: ...


class _SummedReport(Protocol):
    def make_report(self, saved: SavedModel, path: Path, now: float) -> Report: ...


class _Products(Protocol):
    """What reads a table's model, and one from secure sums; see `product_loader`."""

    TableModel: Callable[[SavedModel, Path], _TableModel]
    summed: _SummedReport


products = cast(_Products, product_loader)


def make_report(saved: SavedModel, path: Path, now: float) -> Report:
    """The report on a model that was read from `path`, at `now` in Unix seconds.

    Raises:
        ConfigError: the model has no seal, or is that of a member without data.
        StateError: its seal or its spec cannot be read.
    """
    if product_loader.SUMS_FACT in saved.about:
        return products.summed.make_report(saved, path, now)
    seal = _seal_of(saved, path)
    table = products.TableModel(saved, path) if product_loader.SPEC_FACT in saved.about else None
    verification = verify(saved, seal, table.layout if table else None)
    sites, missing = read_sites(seal)
    is_sound = verification.status != "failed"
    if not is_sound:
        sites = [replace(one, test_rows=0, loss=None, scores={}, figures=None) for one in sites]
    overall = table.pool(sites) if table else pool_scores(sites)
    if len(sites) + len(missing) == 1:
        overall = replace(overall, comparison=None)  # there is nobody to work together with
    history = saved.chosen.saved.provenance.score_history if saved.chosen and is_sound else ""
    return Report(
        model_id=seal.model_id,
        made_at=time_text(now),
        made_by=f"p2pfl {__version__}",
        verification=verification,
        subject=table.subject() if table else _task(saved.about),
        run=_run(seal, path, now),
        sites=tuple(sites),
        missing=tuple(missing),
        overall=overall,
        weighting=weighting_of(sites, missing) if is_sound else None,
        descent=descent_of(seal, table.subject().classes if table and is_sound else ()),
        score_history=curves_of(history, seal.candidate.run) if history else None,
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
            how = "a loop seals when its run ends: train in `swarm.epochs(...)`, or in rounds"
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


def _task(about: Mapping[str, str]) -> Subject:
    return Subject("task", "", names_in(about, "classes"), names_in(about, "columns"))


def _sealed_at(seal: Seal, now: float) -> str:
    """The time of a seal by the clocks of all who signed it, since the proposer's may be wrong."""
    stated = (receipt.fact(SIGNED_AT) for receipt in seal.receipts)
    at = likeliest((float(one) if one.isdecimal() else seal.candidate.at for one in stated), now)
    try:
        return "" if at is None else time_text(at)
    except OverflowError, OSError, ValueError:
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
