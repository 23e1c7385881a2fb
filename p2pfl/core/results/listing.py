"""The models that a node has stored: their names, which is the result, and which to delete."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from os import PathLike
from typing import NamedTuple

from p2pfl.core.generations import generation_of, steps_of
from p2pfl.core.results.provenance import (
    BEST,
    LATEST,
    MEAN,
    REPLACED,
    SEALED,
    SHARED,
    TEACHER,
    UNKNOWN,
    ModelChoice,
    Provenance,
    choose,
    name_of_run,
)
from p2pfl.core.results.seal import short_id

MODELS_MAX = 24
REPLACED_MAX = 8
_SEALED_ID = re.compile("(run-[0-9]+-)?[0-9a-f]{12}")


@dataclass(frozen=True, slots=True)
class Listed:
    """A model on the disk, known by its header.

    Attributes:
        id: six hex digits, or twelve for a seal and the swarm's best; `LATEST` for the checkpoint.
        reason: why it was written: `LATEST`, `SEALED`, `SHARED`, `BEST`, `TEACHER`, `REPLACED` or
            `HISTORY`.
        layout: the digest of its model.
    """

    id: str
    path: PathLike[str]
    reason: str
    provenance: Provenance
    layout: str
    nbytes: int


class Unsealed(NamedTuple):
    """The models that a running node has in memory, and writes only now and then."""

    latest: Provenance
    shared: Provenance | None = None
    best: Provenance | None = None


@dataclass(frozen=True, slots=True)
class Listing:
    """All models of a state directory, newest first.

    Attributes:
        damaged: what is wrong with each file whose header cannot be read, by the id in its name.
    """

    models: Sequence[Listed]
    damaged: Mapping[str, str] = field(default_factory=dict)

    @property
    def latest(self) -> Listed | None:
        """The checkpoint; if a crash came before the first, the newest kept model."""
        others = [model for model in self.models if model.reason != BEST]
        checkpoints = [model for model in others if model.reason == LATEST]
        return next(iter(checkpoints or others or self.models), None)

    @property
    def shared(self) -> Listed | None:
        """The last model of the whole swarm; never one that was picked for its score."""
        unpicked = (one for one in self.fitting() if one.reason not in (BEST, SEALED, TEACHER))
        return next((model for model in unpicked if model.provenance.is_shared), None)

    @property
    def sealed(self) -> Listed | None:
        """The model of the highest seal, whatever its layout: a node stores them in that order."""
        return next((model for model in self.models if model.reason == SEALED), None)

    @property
    def best(self) -> Listed | None:
        """The best on the node's test data, since its training last began anew."""
        picked = (model for model in self.fitting() if model.reason == BEST)
        return next((model for model in picked if not model.provenance.is_former_best), None)

    @property
    def default(self) -> str:
        """The name of the swarm's result."""
        return self.choose().name

    def choose(self, running: Unsealed | None = None, *, sealed: bool = True) -> ModelChoice:
        """Say which model is the result: for exports, statuses, loops and the next seal alike.

        Args:
            running: newer than their files. Seals need no such argument, as they are written first.
            sealed: False passes over seals.
        """
        latest, shared, best = running or self._unsealed()
        seal = self.sealed.provenance if sealed and self.sealed else None
        if seal is not None and latest.is_of_gossip_loop and latest.at > seal.at:
            seal = None
        choice = choose(latest, shared, best, seal)
        if seal is not None and (standing := self._standing_result(seal, latest, choice.name)):
            return ModelChoice(name_of_run(standing.run), "the newest run has not ended", standing)
        return choice

    def damaged_result(self) -> str:
        """Say what is wrong with a sealed model that may be the result of a run; else nothing.

        In a swarm without an end, the next seal makes up for a lost one.
        """
        chosen = self.choose().provenance
        is_settled = chosen.sealed is not None and not chosen.sealed.is_interim
        if is_settled and chosen.run >= self._unsealed().latest.run:
            return ""
        return next((text for name, text in self.damaged.items() if _SEALED_ID.fullmatch(name)), "")

    def _unsealed(self) -> Unsealed:
        kept = (one.provenance if one else None for one in (self.shared, self.best))
        return Unsealed(self.latest.provenance if self.latest else UNKNOWN, *kept)

    def results(self) -> dict[str, Listed]:
        """The result of each run by its name: its newest seal, unless that run is still to end."""
        results: dict[str, Listed] = {}
        for model in self.models:
            sealed = model.provenance.sealed
            if model.reason != SEALED or sealed is None:
                continue
            if not (
                sealed.is_interim
                and self.sealed
                and model.provenance.run == self.sealed.provenance.run
            ):
                results.setdefault(name_of_run(model.provenance.run), model)
        return results

    def _standing_result(
        self, newest: Provenance, latest: Provenance, choice: str
    ) -> Provenance | None:
        """The result of an earlier run, for as long as the newest run has none of its own."""
        if newest.sealed is None or not newest.sealed.is_interim:
            return None
        for model in self.results().values():
            provenance = model.provenance
            is_restored = generation_of(provenance.age) < generation_of(latest.age)
            if provenance.sealed is not None and provenance.sealed.is_final and not is_restored:
                is_resumed = provenance.run == newest.run and choice == SEALED
                return None if is_resumed else provenance
        return None

    def named(self) -> dict[str, Listed]:
        """The models that have a name."""
        found = {LATEST: self.latest, SEALED: self.sealed, SHARED: self.shared, BEST: self.best}
        if self.latest is not None and self.latest.provenance.has_mean:
            found[MEAN] = self.latest
        named = {name: model for name, model in found.items() if model is not None}
        return named | self.results()

    def find(self, choice: str) -> Listed | None:
        """The model of this name or id; the mean of a node that is alone is its own model."""
        found = {MEAN: self.latest, **self.named(), **{model.id: model for model in self.models}}
        return found.get(choice.lower())

    def fitting(self) -> list[Listed]:
        """The models with the latest's layout; a table's can change as members agree on it."""
        latest = self.latest
        return [model for model in self.models if latest and model.layout == latest.layout]


def with_newest_score(model: Listed, checkpoint: Listed | None) -> Listed:
    """Give the best model the score that its node has last measured, which a checkpoint holds."""
    baseline = checkpoint.provenance.node_state.baseline if checkpoint else None
    if baseline is None or model.reason != BEST or baseline.at != model.provenance.at:
        return model
    return replace(model, provenance=replace(model.provenance, score=baseline.score))


def model_id(provenance: Provenance) -> str:
    """The id of a kept model."""
    if provenance.sealed is not None:
        return provenance.sealed.model_id
    if provenance.digest:
        return short_id(bytes.fromhex(provenance.digest))
    return blake2b(f"{provenance.at!r} {provenance.age}".encode(), digest_size=3).hexdigest()


def file_stem(provenance: Provenance) -> str:
    """The name of a kept model's file; the swarm's `best` and its seals in all runs have one id."""
    seal = provenance.sealed.seal if provenance.sealed else None
    if seal is not None and seal.is_of_best and provenance.run > 1:
        return f"{name_of_run(provenance.run)}-{seal.model_id}"
    return f"{BEST}-" * bool(provenance.digest) + model_id(provenance)


def surplus(listing: Listing, budget_bytes: float, now: float) -> list[Listed]:
    """Choose the kept models to delete: beaten ones, history, replaced ones, teacher and best.

    The last two sealed ones always stay. So do the last replaced one and the result of every run,
    beyond all bounds.
    """
    sealed = [model for model in listing.models if model.reason == SEALED][:2]
    replaced = [model for model in listing.models if model.reason == REPLACED]
    staying = [*sealed, *replaced[:1], *listing.results().values()]
    kept = Listing([m for m in listing.models if m.reason != LATEST and m not in staying])
    fitting = Listing([model for model in listing.fitting() if model.reason != LATEST])
    teacher = next((model for model in fitting.models if model.reason == TEACHER), None)
    essential = [model for model in (fitting.shared, fitting.best, teacher) if model is not None]
    # by their steps, so that a run of mistaken restores does not push out the first victim
    longest = sorted(replaced[1:], key=lambda model: -steps_of(model.provenance.age))
    essential += [model for model in longest[: REPLACED_MAX - 1] if model not in essential]
    others = [model for model in kept.models if model not in essential and model.reason != TEACHER]
    history = [model for model in others if not _is_beaten(model, fitting.best)]

    def is_too_much() -> bool:
        models = [*sealed, *essential, *history]
        return len(models) > MODELS_MAX or sum(m.nbytes for m in models) > budget_bytes

    while is_too_much() and (history or essential):
        if history:
            history.remove(_least_missed(history, now))
        else:
            essential.pop()
    return [model for model in kept.models if model not in essential and model not in history]


def _is_beaten(model: Listed, best: Listed | None) -> bool:
    """Whether this was the best model, and another now is on the same test data."""
    ours, theirs = model.provenance.score, best.provenance.score if best else None
    is_rival = model.reason == BEST and not model.provenance.is_former_best
    if not (is_rival and ours and theirs and theirs.is_comparable(ours)):
        return False
    return not ours.beats(theirs)  # or it has lost the name to more members, or to a new beginning


def _least_missed(history: Sequence[Listed], now: float) -> Listed:
    """The model, of those newest first, whose loss leaves the smallest gap on a log scale of time.

    So the history thins out with age. Its two ends stay for as long as there are others.
    """
    if len(history) < 3:
        return history[0]
    ago = [math.log1p(max(now - model.provenance.at, 0.0)) for model in history]
    return history[min(range(1, len(ago) - 1), key=lambda at: ago[at + 1] - ago[at - 1])]
